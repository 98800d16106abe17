//! The source of logical times for this node's claims, without I/O.
//!
//! A logical time has two parts. The lower bits are a Lamport timestamp. The upper bits are the *handicap* of the node: a measure of
//! how many claims it may have missed. The lower time wins, so a node that starts containers without contact to the others takes no
//! address from them. Nodes of all versions compare the whole number, and choose the same winner.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::index::ClaimIndex;
use crate::NodeAddr;
use crate::cluster::membership::Members;
use crate::cluster::records::{RecordIndex, record};
use crate::discovery::MemberState;

const TIMESTAMP_BITS: u32 = 40;

const MAX_TIMESTAMP: u64 = (1 << TIMESTAMP_BITS) - 1;

/// Time in which gossip delivers all records of a member that has become reachable.
pub(super) const SYNC_TIME: Duration = Duration::from_secs(2);

/// The state from which logical times are derived.
#[derive(Debug, Default)]
pub(crate) struct ClaimClock {
    /// The highest timestamp so far. It does not decrease when claims are retracted.
    timestamp: u64,
    /// Members whose records have not arrived since this node started. `None` until the members are known.
    unknown_members: Option<BTreeSet<NodeAddr>>,
    down_members: BTreeSet<NodeAddr>,
    handicap: u64,
    /// A lower handicap, and since when the members justify it.
    next_handicap: Option<(u64, Instant)>,
}

impl ClaimClock {
    /// Whether the handicap is about to decrease.
    pub(crate) const fn is_waiting(&self) -> bool {
        self.next_handicap.is_some()
    }

    /// Whether a logical time has a higher handicap than the node has now.
    pub(super) const fn is_outdated(&self, logical_time: u64) -> bool {
        logical_time >> TIMESTAMP_BITS > self.handicap
    }

    /// Returns a time that is later than all known timestamps.
    pub(super) fn tick(&mut self) -> u64 {
        self.timestamp = MAX_TIMESTAMP.min(self.timestamp + 1);
        self.handicap << TIMESTAMP_BITS | self.timestamp
    }

    /// Raises the handicap at once, or lowers it after [`SYNC_TIME`].
    fn set_handicap(&mut self, handicap: u64) {
        let pending = self.next_handicap.take();
        let since = pending.filter(|(next, _)| *next == handicap);
        let since = since.map_or_else(Instant::now, |(_, since)| since);
        if handicap >= self.handicap || since.elapsed() >= SYNC_TIME {
            self.handicap = handicap;
        } else {
            self.next_handicap = Some((handicap, since));
        }
    }

    /// Updates the handicap: 2 for each member whose records are unknown, and 1 if most members are down.
    pub(crate) fn update_handicap(
        &mut self,
        local_node: NodeAddr,
        changed: &BTreeSet<NodeAddr>,
        members: &Members,
        records: &RecordIndex,
    ) {
        if members.is_empty() {
            return;
        }
        let unknown = self.unknown_members.get_or_insert_with(|| {
            let nodes = members.keys().copied();
            nodes.filter(|node| *node != local_node).collect()
        });
        for node in changed {
            let member = members.get(node);
            if member.is_none() || records.get(*node, record::NODE_KEY).is_some() {
                unknown.remove(node);
            }
            match member.is_some_and(|member| member.state == MemberState::Down) {
                true => self.down_members.insert(*node),
                false => self.down_members.remove(node),
            };
        }
        let is_minority = 2 * self.down_members.len() > members.len();
        let handicap = 2 * unknown.len() as u64 + u64::from(is_minority);
        self.set_handicap(handicap);
    }

    /// Advances the clock to the claims that have changed since the last reconciliation.
    pub(crate) fn advance(&mut self, claims: &ClaimIndex) {
        let changed = claims.changed_addresses().iter();
        let changed = changed.flat_map(|ip| claims.claims_in((*ip).into()));
        let timestamps = changed.map(|claim| claim.logical_time & MAX_TIMESTAMP);
        self.timestamp = timestamps.fold(self.timestamp, u64::max);
    }
}
