//! Decides when the backup of a service is due, and which node stores it.

use arpanet_core::NodeAddr;
use arpanet_endpoint::data::{self, Subject};

use crate::catalog::{History, Holder, Reason};

const MINUTE: u64 = 60;
/// A new database initializes its volume first, and a dump needs a database that has started.
const FIRST_DELAY: u64 = MINUTE;
/// A program that is paused during its start might miss its health check.
const RESTORE_DELAY: u64 = 5;
const MAX_RETRY_PAUSE: u64 = 60 * MINUTE;
const MAX_LATENESS: u64 = 60 * MINUTE;
/// The repository on a node is given up after this number of failures. A reboot of that node causes fewer.
const MAX_FAILURES: u32 = 4;

/// A service with a container.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Situation<'a> {
    pub(crate) subject: &'a Subject,
    pub(crate) history: &'a History,
    /// Whether a backup could go to another host than that of the data.
    pub(crate) has_other_place: bool,
}

impl Situation<'_> {
    /// Returns when a backup is due, regardless of failures. A missed one stays due, so it follows once after a reboot.
    fn due(self) -> Option<u64> {
        let (subject, holder) = (self.subject, self.history.holder.as_ref()?);
        let schedule = subject.schedule.filter(|_| subject.has_run)?;
        // The backup of a group without a leader becomes overdue.
        let has_data = holder.data.node == subject.holder.node || subject.is_standby();
        if !has_data || holder.data.restoring.is_some() {
            return None;
        }
        let start = holder.lineage.began.max(subject.created);
        let delay = if holder.makes_dumps {
            FIRST_DELAY
        } else {
            RESTORE_DELAY
        };
        Some(match self.history.of_present_data().next() {
            None if holder.lineage.origin.is_empty() => start + FIRST_DELAY,
            None => start + delay,
            Some(latest) => {
                let next = schedule.next_after(latest.snapshot.time);
                let is_local = latest.repository.place.node() == Some(subject.holder.node);
                if is_local && self.has_other_place && !subject.is_group() {
                    next.min(start + delay)
                } else {
                    next
                }
            }
        })
    }

    /// Returns when the next backup starts. After failures, that is after 1, 2, 4 and up to 60 minutes.
    pub(crate) fn next_attempt(self) -> Option<u64> {
        let (due, holder) = (self.due()?, self.history.holder.as_ref()?);
        let pause = (MINUTE << holder.failures.saturating_sub(1).min(6)).min(MAX_RETRY_PAUSE);
        Some(
            holder
                .failure
                .as_ref()
                .map_or(due, |failure| failure.time + pause),
        )
    }

    /// A backup that the loss of another one has made due gets its time, too.
    pub(crate) fn is_overdue(self, now: u64) -> bool {
        let Some(schedule) = self.subject.schedule else {
            return false;
        };
        let latest = self.history.of_present_data().next();
        let regular = latest.map(|it| schedule.next_after(it.snapshot.time));
        let due = self.due().map(|due| regular.unwrap_or(due));
        due.is_some_and(|due| now > due + schedule.interval.min(MAX_LATENESS))
    }
}

/// Returns the reason of a backup that no user has requested.
pub(crate) fn reason(history: &History) -> Reason {
    let is_restored = (history.holder.as_ref()).is_some_and(|it| !it.lineage.origin.is_empty());
    if is_restored && history.of_present_data().next().is_none() {
        return Reason::AfterRestore;
    }
    Reason::Schedule
}

pub(crate) fn keeps_failing(history: &History) -> bool {
    (history.holder.as_ref()).is_some_and(|holder| holder.failures >= MAX_FAILURES)
}

/// Returns the node that has the latest backup, if it also gets the next one. A change of that node costs a full copy.
pub(crate) fn settled_node(history: &History, local: NodeAddr) -> Option<NodeAddr> {
    let node = history.backups.first()?.repository.place.node()?;
    // The other members of a group have its data, too.
    let is_group = (history.holder.as_ref()).is_some_and(|holder| holder.member.is_some());
    ((node != local || is_group) && !keeps_failing(history)).then_some(node)
}

/// Returns the time before which a new database cannot make its dump. The other services of its moment wait for that.
pub(crate) fn first_dump(subject: &Subject, holder: &Holder) -> Option<u64> {
    (holder.makes_dumps).then(|| holder.lineage.began.max(subject.created) + FIRST_DELAY)
}

/// Whether the latest backup has got its time from a clock that was ahead. That must not delay the next one.
pub(crate) fn is_ahead(history: &History, now: u64) -> bool {
    let has_failed = (history.holder.as_ref()).is_some_and(|it| it.failure.is_some());
    let latest = history.of_present_data().next();
    !has_failed && latest.is_some_and(|it| data::is_ahead(it.snapshot.time, now))
}

#[cfg(test)]
mod tests {
    use arpanet_core::backup::BackupError;
    use arpanet_endpoint::data::Schedule;

    use super::*;
    use crate::decisions::selection::tests::{history, node};

    fn hourly(history: &History) -> Subject {
        let holder = history.holder.clone().unwrap().data;
        let mut subject = Subject::new("shop/db", holder);
        (subject.schedule, subject.has_run) = (Schedule::parse("hourly").unwrap(), true);
        subject
    }

    fn next_attempt(history: &History, has_other_place: bool) -> Option<u64> {
        let subject = &hourly(history);
        Situation {
            subject,
            history,
            has_other_place,
        }
        .next_attempt()
    }

    #[test]
    fn a_backup_is_due_at_once_if_no_other_host_has_the_present_data() {
        for (backups, present, expected) in [
            ("1000a", ("a", ""), 4_600),
            ("", ("a", ""), 80),
            ("10a", ("b", ""), 80),
            ("10a 11a!", ("b", "10"), 25),
        ] {
            let history = history(backups, Some(present));
            assert_eq!(next_attempt(&history, true), Some(expected), "{backups}");
        }
        // The data has moved to the node with its backups.
        let mut history = history("1000a", Some(("a", "")));
        history.holder.as_mut().unwrap().data.node = node(2);
        assert_eq!(
            [true, false].map(|it| next_attempt(&history, it)),
            [Some(25), Some(4_600)]
        );
        let (subject, history) = (&hourly(&history), &history);
        let situation = Situation {
            subject,
            history,
            has_other_place: true,
        };
        assert_eq!(
            [8_200, 8_201].map(|now| situation.is_overdue(now)),
            [false, true]
        );
    }

    #[test]
    fn a_backup_from_a_clock_that_was_ahead_makes_the_next_one_due() {
        let mut history = history("9000a", Some(("a", "")));
        assert_eq!(
            [100, 8_000].map(|now| is_ahead(&history, now)),
            [true, false]
        );
        // The pause after a failure still holds.
        let failure = BackupError::new(90, String::new(), String::new());
        history.holder.as_mut().unwrap().failure = Some(failure);
        assert!(!is_ahead(&history, 100));
    }

    #[test]
    fn failures_slow_the_attempts_down_and_then_change_the_node() {
        let mut history = history("1000a", Some(("a", "")));
        assert_eq!(settled_node(&history, node(2)), None);
        for (failures, next, place) in [
            (1, 5_060, Some(node(2))),
            (3, 5_240, Some(node(2))),
            (4, 5_480, None),
            (99, 8_600, None),
        ] {
            let holder = history.holder.as_mut().unwrap();
            holder.failure = Some(BackupError::new(5_000, String::new(), String::new()));
            holder.failures = failures;
            assert_eq!(next_attempt(&history, true), Some(next));
            assert_eq!(settled_node(&history, node(1)), place);
        }
    }
}
