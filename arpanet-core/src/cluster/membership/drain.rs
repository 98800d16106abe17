//! Draining of nodes: the instances of a drained node leave lookups, but its containers keep running.
//!
//! The state of a node is a shared record with a logical time. All nodes store it.

use serde::{Deserialize, Serialize};

use crate::NodeAddr;
use crate::cluster::records::{RecordIndex, SharedState, record};
use crate::roster::Roster;

/// Whether a node is drained. Of two versions, the greater one wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Drain {
    logical_time: u64,
    pub(crate) drained: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) closes_ingress: bool,
}

pub(crate) fn drain_key(node: NodeAddr) -> String {
    format!("{}{node}", record::DRAIN_PREFIX)
}

impl Drain {
    /// Returns the state of a node.
    pub(crate) fn of(node: NodeAddr, records: &RecordIndex, shared: &SharedState) -> Self {
        Self::latest(&drain_key(node), records, shared).unwrap_or_default()
    }

    /// Returns the latest of the published and stored versions.
    pub(crate) fn latest(key: &str, records: &RecordIndex, shared: &SharedState) -> Option<Self> {
        let published = records
            .publishers_of(key)
            .map(|record| record.value.as_ref());
        let stored = shared.records().get(key).map(str::as_bytes);
        published.chain(stored).filter_map(record::decode).max()
    }

    /// Stores the latest record of a node while it is in the roster. Returns false for other keys.
    pub(crate) fn keep_latest(
        key: &str,
        roster: &Roster,
        records: &RecordIndex,
        shared: &mut SharedState,
    ) -> bool {
        let Some(node) = key.strip_prefix(record::DRAIN_PREFIX) else {
            return false;
        };
        let holder = node.parse().ok().and_then(|node| roster.holder(node));
        let latest = holder.and_then(|_| Self::latest(key, records, shared));
        shared.set_stored(
            key,
            latest.as_ref().map(record::to_canonical_json).as_deref(),
        );
        true
    }

    /// Replaces this state of a node with a later version. Returns false if nothing changes.
    pub(crate) fn change(
        self,
        node: NodeAddr,
        drained: bool,
        closes_ingress: bool,
        shared: &mut SharedState,
    ) -> bool {
        let is_changed = self.drained != drained || (closes_ingress && !self.closes_ingress);
        if is_changed {
            let next = Self {
                logical_time: record::next_logical_time(Some(self.logical_time)),
                drained,
                closes_ingress,
            };
            shared.set(&drain_key(node), Some(&record::to_canonical_json(&next)));
        }
        is_changed
    }
}
