//! The labels of backups, and the name under which a container's backups are stored.

use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use arpanet_core::{NodeAddr, label};
use serde::{Deserialize, Serialize};

use super::calendar::Calendar;
use super::{AnyContainer, ServiceId};
use crate::docker::Labels;
use crate::error::{Error, Result};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const DEFAULT_PAUSE: Duration = Duration::from_secs(10);
/// Each backup is listed on all nodes, so their number has a limit.
const MAX_KEPT: u64 = 400;

fn invalid(name: &str, text: &str, hint: impl Into<String>) -> Error {
    Error::invalid(format!("{text:?} is not a valid value of {name}")).with_hint(hint)
}

/// When backups are made. All values are seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    pub interval: u64,
    /// The time after midnight in UTC.
    time_of_day: Option<u64>,
}

impl Schedule {
    /// Reads `arpanet.backup`. Returns `None` if it requests no backups.
    pub fn of(labels: Labels<'_>) -> Result<Option<Self>> {
        Self::parse(labels.setting(label::BACKUP))
    }

    /// Same as [`of`](Self::of), for the label's value.
    pub fn parse(text: &str) -> Result<Option<Self>> {
        let normal = text.to_lowercase();
        let (interval, time_of_day) = match Vec::from_iter(normal.split_whitespace())[..] {
            [] | ["false" | "off" | "no"] => return Ok(None),
            ["hourly"] => (Some(HOUR), None),
            ["daily"] => (Some(DAY), None),
            ["daily", time] | ["daily", time, "utc"] => {
                let time = parse_time(time);
                (time.map(|_| DAY), time)
            }
            _ => {
                let interval = humantime::parse_duration(&normal).ok();
                (interval.map(|interval| interval.as_secs()), None)
            }
        };
        let hint = "use hourly, daily, daily 03:00 (UTC), or an interval from 1m to 31d";
        let interval = interval.filter(|interval| (MINUTE..=31 * DAY).contains(interval));
        Ok(Some(Self {
            interval: interval.ok_or_else(|| invalid(label::BACKUP, text, hint))?,
            time_of_day,
        }))
    }

    /// Returns when the backup after one is due, in seconds since 1970.
    pub fn next_after(self, last: u64) -> u64 {
        let by_calendar = self.time_of_day.and_then(|time| {
            let daily = format!("{} {} * * *", time % HOUR / MINUTE, time / HOUR);
            Calendar::parse(&daily).ok()?.next_after(last)
        });
        by_calendar.unwrap_or(last + self.interval)
    }
}

fn parse_time(text: &str) -> Option<u64> {
    let (hours, minutes) = text.split_once(':')?;
    let (hours, minutes) = (hours.parse::<u64>().ok()?, minutes.parse::<u64>().ok()?);
    (hours < 24 && minutes < 60).then(|| hours * HOUR + minutes * MINUTE)
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.interval, self.time_of_day) {
            (_, Some(time)) => write!(f, "daily {:02}:{:02}", time / HOUR, time % HOUR / MINUTE),
            (HOUR, _) => f.write_str("hourly"),
            (DAY, _) => f.write_str("daily"),
            (interval, _) => humantime::format_duration(Duration::from_secs(interval)).fmt(f),
        }
    }
}

/// The backups that stay when the others are deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retention {
    /// The number of the latest backups.
    pub last: usize,
    /// The seconds of a period, and the number of the last such periods that keep one backup each.
    pub periods: Vec<(u64, u64)>,
}

impl Retention {
    const DEFAULT: &str = "last=3, hourly=24, daily=7, weekly=4, monthly=6";
    const PERIODS: [(&str, u64); 5] = [
        ("hourly", HOUR),
        ("daily", DAY),
        ("weekly", 7 * DAY),
        ("monthly", 30 * DAY),
        ("yearly", 365 * DAY),
    ];

    fn parse(text: &str) -> Option<Self> {
        let (mut last, mut periods, mut total) = (0, Vec::new(), 0);
        let normal = text.to_lowercase().replace(['=', ':', ','], " ");
        for item in Vec::from_iter(normal.split_whitespace()).chunks(2) {
            let count = item.get(1)?.parse::<u16>().ok()?;
            total += u64::from(count);
            match Self::PERIODS.iter().find(|(name, _)| *name == item[0]) {
                Some((_, seconds)) => periods.push((*seconds, count.into())),
                None if item[0] == "last" => last = count.into(),
                None => return None,
            }
        }
        (1..=MAX_KEPT)
            .contains(&total)
            .then_some(Self { last, periods })
    }
}

/// The backup labels of a container. They also apply to a backup that a user requests. `Debug` output hides the commands.
#[derive(derive_more::Debug, Clone, PartialEq, Eq)]
pub struct BackupPolicy {
    pub schedule: Option<Schedule>,
    pub max_pause: Duration,
    pub retention: Retention,
    #[debug(skip)]
    pub dump: Option<String>,
    #[debug(skip)]
    pub load: Option<String>,
    /// The paths in the container that backups omit.
    pub excluded: Vec<PathBuf>,
}

/// Reads absolute paths with commas or line breaks between them.
fn parse_paths(text: &str) -> Option<Vec<PathBuf>> {
    let items = text.split([',', '\n']).map(str::trim);
    let parse = |item: &str| {
        let path = PathBuf::from_iter(Path::new(item).components());
        let is_plain = !item.contains(['*', '?', '\0'])
            && !item.contains(" /")
            && !item.contains(":/")
            && path.components().all(|part| part != Component::ParentDir);
        (is_plain && path.is_absolute() && path.parent().is_some()).then_some(path)
    };
    items.filter(|item| !item.is_empty()).map(parse).collect()
}

impl BackupPolicy {
    /// Whether backups omit the whole mount with this target.
    pub fn excludes(&self, target: &str) -> bool {
        (self.excluded.iter()).any(|path| Path::new(target).starts_with(path))
    }

    /// Iterates over the omitted paths inside the mount with this target, relative to that.
    pub fn excluded_below<'a>(&'a self, target: &'a str) -> impl Iterator<Item = &'a Path> {
        let paths = self.excluded.iter();
        paths.filter_map(move |path| path.strip_prefix(target).ok())
    }

    /// Fails for the first invalid label.
    pub fn of(labels: Labels<'_>) -> Result<Self> {
        let max_pause = match labels.setting(label::BACKUP_PAUSE) {
            "" => DEFAULT_PAUSE,
            text => label::parse_duration(text).map_err(|_| {
                invalid(
                    label::BACKUP_PAUSE,
                    text,
                    "use a duration from 100ms to 60m, such as 30s",
                )
            })?,
        };
        let keep = Some(labels.setting(label::BACKUP_KEEP)).filter(|text| !text.is_empty());
        let keep = keep.unwrap_or(Retention::DEFAULT);
        let hint = format!(
            "use 1 to {MAX_KEPT} backups in all, as in {}",
            Retention::DEFAULT
        );
        // Quotes at the ends belong to a command.
        let command = |name| labels.is_set(name).then(|| labels.get(name).to_owned());
        let excluded = labels.setting(label::BACKUP_EXCLUDE);
        let excluded = parse_paths(excluded).ok_or_else(|| {
            let hint =
                "use absolute paths in the container without patterns, and commas between them";
            invalid(label::BACKUP_EXCLUDE, excluded, hint)
        })?;
        Ok(Self {
            excluded,
            schedule: Schedule::of(labels)?,
            max_pause,
            retention: Retention::parse(keep)
                .ok_or_else(|| invalid(label::BACKUP_KEEP, keep, hint))?,
            dump: command(label::BACKUP_DUMP),
            load: command(label::BACKUP_LOAD),
        })
    }
}

/// Returns the name of a container's backups: `shop/db` for a service, and `shop/db@2` for its second replica.
///
/// Outside of a project, it is the container's name. A single command of a service has none.
pub fn backup_name(container: &dyn AnyContainer) -> Option<String> {
    match (container.unit(), container.number()) {
        _ if container.labels().is_command() => None,
        (service @ ServiceId::InProject { .. }, number @ 2..) => {
            Some(format!("{service}@{number}"))
        }
        (unit, _) => Some(unit.to_string()),
    }
}

/// The node on which backed-up data was last in use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataHolder {
    pub node: NodeAddr,
    /// See [`EngineInfo::joined`](super::EngineInfo::joined). It differs for a later node with the same address.
    pub joined: i64,
    /// The named volumes among that data.
    pub volumes: Vec<String>,
    /// The label `arpanet.node` of its container, or an empty text.
    pub constraint: String,
    /// Whether a command has removed or declined that data.
    #[serde(default)]
    pub is_gone: bool,
    /// While a restore replaces the data, the keys of the containers that mount it.
    #[serde(default)]
    pub restoring: Option<Vec<String>>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn policy(name: &str, value: &str) -> Result<BackupPolicy> {
        BackupPolicy::of(Labels(&json!({name: value})))
    }

    #[test]
    fn reads_schedules_as_people_type_them() {
        let schedule = |text| policy(label::BACKUP, text).map(|own| own.schedule);
        for (text, normal, next) in [
            ("Hourly", "hourly", 5 * HOUR),
            ("'daily'", "daily", 28 * HOUR),
            ("daily  3:00 UTC", "daily 03:00", 27 * HOUR),
            ("daily 04:00", "daily 04:00", 28 * HOUR),
            ("daily 04:01", "daily 04:01", 4 * HOUR + MINUTE),
            ("15 min", "15m", 4 * HOUR + 15 * MINUTE),
        ] {
            let schedule = schedule(text).unwrap().unwrap();
            assert_eq!(
                (&*schedule.to_string(), schedule.next_after(4 * HOUR)),
                (normal, next)
            );
        }
        assert_eq!(schedule("off"), Ok(None));
        for text in [
            "true",
            "15",
            "59s",
            "32d",
            "daily 24:00",
            "daily 3",
            "0 3 * * *",
        ] {
            assert!(schedule(text).is_err(), "{text}");
        }
    }

    #[test]
    fn reads_exclusions_and_refuses_patterns() {
        let paths = |text| policy(label::BACKUP_EXCLUDE, text).map(|own| own.excluded);
        let expected = ["/data/cache", "/data/my tmp", "/logs"].map(PathBuf::from);
        let text = "/data//cache/, /data/./my tmp\r\n/logs\n";
        assert_eq!(paths(text), Ok(expected.into()));
        for text in [
            "cache",
            "/",
            "/data/*.tmp",
            "/data/../etc",
            "/a /b",
            "/a:/b",
        ] {
            assert!(paths(text).is_err(), "{text}");
        }
    }

    #[test]
    fn refuses_a_retention_that_keeps_nothing_or_too_much() {
        let retention = |text| policy(label::BACKUP_KEEP, text).map(|own| own.retention);
        let expected = Retention {
            last: 2,
            periods: vec![(DAY, 30)],
        };
        assert_eq!(retention("Daily: 30 last = 2,"), Ok(expected));
        for text in ["last=0", "7", "daily=401", "daily", "days=7", "daily=-1"] {
            assert!(retention(text).is_err(), "{text}");
        }
    }
}
