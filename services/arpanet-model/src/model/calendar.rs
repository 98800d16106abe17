//! Times that recur by the calendar, for the schedules of jobs and of backups. Times are seconds since 1970.

use arpanet_core::Error as CoreError;
use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use crate::error::{Error, Result};

/// The fields of a crontab, with their values.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0 to 59"),
    ("hour", "0 to 23"),
    ("day of the month", "1 to 31"),
    ("month", "1 to 12 or jan to dec"),
    ("day of the week", "0 to 7 or sun to sat"),
];
/// Clocks that differ by less count as right.
const CLOCK_TOLERANCE: u64 = 60 * 60;

/// Whether a time of the past has come from a clock that was ahead.
pub const fn is_ahead(time: u64, now: u64) -> bool {
    time > now + CLOCK_TOLERANCE
}

/// The times of a crontab in one zone.
#[derive(Debug, Clone)]
pub struct Calendar {
    cron: Cron,
    zone: TimeZone,
}

fn parse_fields(fields: &[&str]) -> Option<Cron> {
    // In cron, either day field suffices, unless one of them starts with `*`, as `*/2` does.
    let mut days = fields.iter().skip(2).step_by(2);
    let parser = CronParser::builder()
        .dom_and_dow(days.any(|field| field.starts_with('*')))
        .fixed_time_rule(FixedTimeRule::NoWildcard);
    parser.build().parse(&fields.join(" ")).ok()
}

/// Returns the error for the first wrong field.
fn find_mistake(fields: &[&str]) -> Error {
    if let [name] = fields
        && name.starts_with('@')
    {
        return Error::invalid(format!("{:?} is no schedule", CoreError::sanitize(name)))
            .with_hint("use @hourly, @daily, @weekly, @monthly or @yearly");
    }
    for (index, (field, (name, values))) in fields.iter().zip(FIELDS).enumerate() {
        let mut alone = ["*"; FIELDS.len()];
        alone[index] = field;
        if parse_fields(&alone).is_none() {
            let message = format!("{:?} is not a valid {name}", CoreError::sanitize(field));
            return Error::invalid(message).with_hint(format!(
                "the five fields are minute, hour, day of the month, month and day of the week; the {name} takes {values}, *, lists, ranges and steps such as */2"
            ));
        }
    }
    Error::invalid(format!("a schedule has 5 fields, not {}", fields.len()))
        .with_hint("write them as in a crontab, such as 0 3 * * *, or use a name such as @hourly")
}

impl Calendar {
    /// Reads the five fields of a crontab, or a name such as `@hourly`, in UTC. An error names the wrong field.
    pub fn parse(schedule: &str) -> Result<Self> {
        let fields = Vec::from_iter(schedule.split_whitespace());
        let cron = parse_fields(&fields).filter(|_| fields.len() <= FIELDS.len());
        let calendar = Self {
            cron: cron.ok_or_else(|| find_mistake(&fields))?,
            zone: TimeZone::UTC,
        };
        if calendar.next_after(0).is_none() {
            return Err(Error::invalid("that day of the month never occurs")
                .with_hint("choose a day that the month has"));
        }
        Ok(calendar)
    }

    /// Moves it to a zone of the IANA database. The program contains that database, so that all nodes find the same times.
    pub fn in_zone(self, name: &str) -> Result<Self> {
        let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
        let zone = zone.ok_or_else(|| {
            Error::invalid(format!("{:?} is no time zone", CoreError::sanitize(name)))
                .with_hint("use a name such as Europe/Berlin, America/New_York or UTC")
        })?;
        Ok(Self { zone, ..self })
    }

    /// Returns its first time after this one.
    ///
    /// A fixed time that a change of the clocks repeats counts once. One that it skips moves to the end of the gap.
    pub fn next_after(&self, time: u64) -> Option<u64> {
        let next = self.cron.find_next_occurrence(&self.local(time)?, false);
        next.ok()?.timestamp().as_second().try_into().ok()
    }

    /// Returns the first and the last of its times after `start`, up to and including `end`.
    pub fn between(&self, start: u64, end: u64) -> Option<(u64, u64)> {
        let first = self.next_after(start).filter(|first| *first <= end)?;
        let last = self.cron.find_previous_occurrence(&self.local(end)?, true);
        let last = last.map_or(0, |last| last.timestamp().as_second());
        Some((first, first.max(last.try_into().unwrap_or_default())))
    }

    fn local(&self, time: u64) -> Option<ZonedDateTime> {
        let time = Timestamp::from_second(time.try_into().ok()?).ok()?;
        Some(time.to_zoned_datetime(self.zone.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first times after `start`, in UTC.
    fn times(schedule: &str, zone: &str, start: &str, count: usize) -> Vec<String> {
        let calendar = Calendar::parse(schedule).unwrap().in_zone(zone).unwrap();
        let start = start.parse::<Timestamp>().unwrap().as_second() as u64;
        let all = std::iter::successors(calendar.next_after(start), |time| {
            let next = calendar.next_after(*time)?;
            assert_eq!(calendar.between(start, next - 1).unwrap().1, *time);
            Some(next)
        });
        let format = |time| Timestamp::from_second(time as i64).unwrap().to_string();
        Vec::from_iter(all.take(count).map(|time| format(time)[5..16].to_owned()))
    }

    #[test]
    fn a_fixed_time_occurs_once_on_the_days_on_which_clocks_change() {
        let berlin = |schedule, start| times(schedule, "Europe/Berlin", start, 3);
        assert_eq!(
            berlin("30 2 * * *", "2027-03-27T00:00Z"),
            ["03-27T01:30", "03-28T01:00", "03-29T00:30"]
        );
        assert_eq!(
            berlin("30 2,14 * * *", "2027-10-30T23:00Z"),
            ["10-31T00:30", "10-31T13:30", "11-01T01:30"]
        );
        assert_eq!(
            berlin("@hourly", "2027-10-30T23:00Z"),
            ["10-31T00:00", "10-31T01:00", "10-31T02:00"]
        );
    }

    #[test]
    fn combines_the_two_day_fields_as_cron_does() {
        let days = |schedule| times(schedule, "UTC", "2027-01-01T12:00Z", 2);
        assert_eq!(days("0 0 5 * mon"), ["01-04T00:00", "01-05T00:00"]);
        assert_eq!(days("0 0 */2 * 1"), ["01-11T00:00", "01-25T00:00"]);
        assert_eq!(days("0 0 * * 7"), ["01-03T00:00", "01-10T00:00"]);
    }

    #[test]
    fn names_the_wrong_field() {
        for (schedule, expected) in [
            ("60 3 * * *", "\"60\" is not a valid minute"),
            ("0 24 * * *", "\"24\" is not a valid hour"),
            ("0 3 0 * *", "\"0\" is not a valid day of the month"),
            ("0 3 * 13 *", "\"13\" is not a valid month"),
            ("0 3 * * rake", "\"rake\" is not a valid day of the week"),
            ("*/0 * * * *", "\"*/0\" is not a valid minute"),
            ("0 3 * *", "a schedule has 5 fields, not 4"),
            ("0 0 3 * * *", "a schedule has 5 fields, not 6"),
            ("0 3 30 2 *", "that day of the month never occurs"),
            ("@reboot", "\"@reboot\" is no schedule"),
        ] {
            assert_eq!(Calendar::parse(schedule).unwrap_err().message, expected);
        }
    }
}
