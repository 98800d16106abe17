//! The state of a job on which a majority of nodes agrees, and its changes. Times are seconds since 1970.
//!
//! A change can be applied twice, because its writer does not know whether a failed write has arrived.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;
use arpanet_core::job::{JobOutcome, JobRun, JobStatus, MissedRuns};
use serde::{Deserialize, Serialize};

use super::calendar::{Calendar, is_ahead};
use super::job::Timetable;

/// A run that is delayed for longer is reported as missed.
const MAX_LATENESS: u64 = 5 * 60;
const OVERLAP: &str = "its previous run had not ended";

/// Nodes, with the ids of their ledgers. A node that loses its ledger gets another id. An unknown one is 0.
pub type Voters = BTreeMap<NodeAddr, u64>;

/// A job as one node knows it from the desired state of its service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownJob {
    pub timetable: Timetable,
    /// See [`DesiredState::removed_at`](super::DesiredState::removed_at).
    pub removed_at: u64,
    pub is_stopped: bool,
    /// When the node has first seen these values.
    pub since: u64,
}

impl KnownJob {
    /// Whether both differ at most in their time.
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.timetable, self.removed_at, self.is_stopped)
            == (&other.timetable, other.removed_at, other.is_stopped)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobRecord {
    /// The members at its last write. A majority of them has stored that.
    pub voters: Voters,
    /// `None` while its service is stopped, or lacks the job.
    timetable: Option<Timetable>,
    removed_at: u64,
    /// No scheduled time up to this one gets a further run.
    pub settled: u64,
    /// Why the container of the due run could not be created, or else empty.
    pub obstacle: String,
    /// The nodes on which a restore or a deploy keeps runs from starting.
    pub paused_by: BTreeSet<NodeAddr>,
    pub claim: Option<Claim>,
    pub last: Option<JobRun>,
    last_success: Option<u64>,
    missed: Option<MissedRuns>,
}

/// The right of one container to run. Only its own node starts it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub run: JobRun,
    /// Whether a caller waits for its output. Such a run needs no scheduled time.
    pub is_requested: bool,
    /// In seconds.
    pub timeout: Option<u64>,
    /// Identifies the one process of the agent that may start the container.
    pub starter: Option<u64>,
    /// Whether the agent has stopped. Nothing ends the container then, so the claim does not expire.
    pub is_unattended: bool,
}

impl JobRecord {
    fn calendar(&self) -> Option<Calendar> {
        self.timetable.as_ref()?.calendar().ok()
    }

    /// Returns the first scheduled time that is not settled.
    pub fn next(&self) -> Option<u64> {
        self.calendar()?.next_after(self.settled)
    }

    pub fn is_due(&self, now: u64) -> bool {
        self.next().is_some_and(|next| next <= now)
    }

    /// Returns the claim if it belongs to the container with this name.
    pub fn claim_of(&mut self, container: &str) -> Option<&mut Claim> {
        (self.claim.as_mut()).filter(|claim| claim.run.container == container)
    }

    /// Takes the present definition of the job. A new schedule counts from the time of its deploy, so it has no earlier run to make up for.
    pub fn adopt(&mut self, known: Option<&KnownJob>, now: u64) {
        if known.is_none_or(|known| known.removed_at != self.removed_at) {
            (self.timetable, self.last, self.last_success, self.missed) = Default::default();
            self.removed_at = known.map_or(0, |known| known.removed_at);
        }
        let active = known.filter(|known| !known.is_stopped);
        if self.timetable.as_ref() != active.map(|known| &known.timetable) {
            let since = known.map_or(now, |known| known.since.min(now));
            // A run that is late has been reported, and that must last.
            let cause = self.take_obstacle();
            self.skip_until(since.saturating_sub(MAX_LATENESS), &cause);
            self.timetable = active.map(|known| known.timetable.clone());
            self.settled = self.settled.max(if active.is_some() { since } else { now });
        }
    }

    fn take_obstacle(&mut self) -> String {
        match std::mem::take(&mut self.obstacle) {
            obstacle if obstacle.is_empty() => "the cluster could not start it".to_owned(),
            obstacle => obstacle,
        }
    }

    /// Gives up the scheduled times until `end`, and reports them as missed.
    pub fn skip_until(&mut self, end: u64, cause: &str) {
        let times = self
            .calendar()
            .and_then(|own| own.between(self.settled, end));
        if let Some((first, last)) = times {
            self.missed = Some(MissedRuns::new(first, last, cause.to_owned(), true));
        }
        self.settled = self.settled.max(end);
    }

    /// Grants a claim unless a run is open, or the job is paused. Its run stands for the last time that is due.
    pub fn grant(&mut self, mut claim: Claim, now: u64) {
        let has_run =
            (self.last.as_ref()).is_some_and(|last| last.container == claim.run.container);
        if has_run || self.claim.is_some() || !self.paused_by.is_empty() {
            return;
        }
        if let Some((_, last)) = self
            .calendar()
            .and_then(|own| own.between(self.settled, now))
        {
            let cause = self.take_obstacle();
            self.skip_until(last - 1, &cause);
            claim.run.scheduled = Some(last);
        } else if !claim.is_requested {
            return;
        }
        // Only a user knows that the earlier clock was wrong, and not the present one.
        if now > self.settled || is_ahead(self.settled, now) {
            self.settled = now;
        }
        claim.run.started = now;
        self.claim = Some(claim);
    }

    /// Ends a claim whose container no process may start yet. Its time is then due again.
    pub fn revoke_unstarted(&mut self) {
        if let Some(Claim { run, .. }) = self.claim.take_if(|claim| claim.starter.is_none())
            && self.settled == run.started
        {
            self.settled = run.scheduled.map_or(self.settled, |time| time - 1);
        }
    }

    /// Stores the result of a run. It replaces the verdict that the run is lost.
    pub fn finish(&mut self, run: &JobRun) {
        if self.claim_of(&run.container).is_some() {
            self.revoke_unstarted();
            self.claim = None;
            self.skip_until(run.ended.unwrap_or_default(), OVERLAP);
        } else if (self.last.as_ref()).is_none_or(|last| last.container != run.container) {
            return;
        }
        if run.outcome == JobOutcome::Succeeded {
            self.last_success = run.ended;
            if let Some(missed) = &mut self.missed {
                missed.is_open &= missed.last > run.started;
            }
        }
        self.last = Some(run.clone());
    }

    /// Describes the job with this id. `obstacle` is what this node knows to prevent a run.
    pub fn describe(
        mut self,
        id: &str,
        known: &KnownJob,
        now: u64,
        obstacle: Option<String>,
    ) -> JobStatus {
        self.adopt(Some(known), now);
        let mut status = JobStatus::default();
        let (service, name) = id.rsplit_once('/').unwrap_or_default();
        (status.service, status.name) = (service.to_owned(), name.to_owned());
        status.schedule.clone_from(&known.timetable.schedule);
        status.timezone.clone_from(&known.timetable.timezone);
        status.next = self.next();
        if is_ahead(self.settled, now) {
            let cause = "the clocks were set back, and no time runs twice";
            let end = std::mem::replace(&mut self.settled, now);
            self.skip_until(end, cause);
        } else {
            let cause = obstacle
                .or_else(|| self.claim.as_ref().map(|_| OVERLAP.to_owned()))
                .or_else(|| Some(self.obstacle.clone()).filter(|text| !text.is_empty()));
            let cause = cause.as_deref().unwrap_or("no node has started it");
            self.skip_until(now.saturating_sub(MAX_LATENESS), cause);
        }
        status.running = self.claim.map(|claim| claim.run);
        (status.last, status.last_success, status.missed) =
            (self.last, self.last_success, self.missed);
        status
    }
}

/// The nodes whose majorities a write needs: the present members, and those of the previous write that remain.
///
/// With both, nodes that join on one side of a partition give that side no majority of its own.
#[derive(Debug)]
pub struct Quorum {
    /// The voters of this write.
    pub present: Voters,
    remaining: Voters,
    /// Whether the responders must know the previous write. They need not if most of its nodes were forgotten.
    pub knows_history: bool,
}

impl Quorum {
    pub fn new(members: &BTreeSet<NodeAddr>, responders: &Voters, earlier: &Voters) -> Self {
        let id = |node| {
            responders
                .get(node)
                .or(earlier.get(node))
                .map_or(0, |id| *id)
        };
        let present = Voters::from_iter(members.iter().map(|node| (*node, id(node))));
        let mut remaining = earlier.clone();
        remaining.retain(|node, own| present.get(node).is_some_and(|id| [0, *id].contains(own)));
        let witnesses = remaining
            .keys()
            .filter(|node| responders.contains_key(node));
        Self {
            knows_history: 2 * witnesses.count() >= earlier.len(),
            present,
            remaining,
        }
    }

    pub fn is_reached(&self, has_agreed: impl Fn(&NodeAddr) -> bool) -> bool {
        let has_majority = |voters: &Voters| {
            2 * voters.keys().filter(|node| has_agreed(node)).count() > voters.len()
        };
        has_majority(&self.present) && (self.remaining.is_empty() || has_majority(&self.remaining))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a write has its quorum, and knows its history. Each digit is a node, and `earlier` ones have the ledger 1.
    fn check(members: &str, responders: &str, ledger: u64, earlier: &str) -> (bool, bool) {
        let voters = |digits: &str, id| {
            Voters::from_iter(
                digits
                    .chars()
                    .map(|digit| (format!("0.{digit}").parse().unwrap(), id)),
            )
        };
        let (members, responders) = (
            voters(members, 0).into_keys().collect(),
            voters(responders, ledger),
        );
        let quorum = Quorum::new(&members, &responders, &voters(earlier, 1));
        (
            quorum.is_reached(|node| responders.contains_key(node)),
            quorum.knows_history,
        )
    }

    #[test]
    fn a_change_of_the_members_creates_no_second_majority() {
        assert_eq!(check("123", "12", 1, ""), (true, true));
        assert_eq!(check("12", "1", 1, "12"), (false, true));
        // Nodes have joined on the side of the minority.
        assert_eq!(check("12345", "345", 1, "123"), (false, false));
        assert_eq!(check("12345", "234", 1, "123"), (true, true));
        // Nodes were forgotten, or have lost their disks.
        assert_eq!(check("1", "1", 1, "12"), (true, true));
        assert_eq!(check("1", "1", 1, "123"), (true, false));
        assert_eq!(check("123", "123", 2, "123"), (true, false));
    }
}
