//! The records that belong to no single node: networks, drained nodes, application records and tokens.
//!
//! Every node stores all of them. `reconcile/shared_records.rs` decides which node publishes them.

use std::collections::BTreeSet;
use std::mem::take;

use super::record;
use crate::admission::SharedRecords;
use crate::discovery::RecordKey;
use crate::{Error, ErrorKind, Result};

/// The shared records of a node, and the state of their publication.
#[derive(Debug, Default)]
pub(crate) struct SharedState {
    /// The latest values.
    records: SharedRecords,
    /// Whether the node has started, so that it can store changes.
    is_open: bool,
    /// Keys whose published values have changed, and must be merged.
    changed: BTreeSet<RecordKey>,
    /// Keys whose publication must be checked.
    pending: BTreeSet<RecordKey>,
    /// Keys of this node's own changes, which are published without a delay.
    urgent: BTreeSet<RecordKey>,
}

impl SharedState {
    pub(crate) const fn records(&self) -> &SharedRecords {
        &self.records
    }

    /// Accepts changes from now on.
    pub(crate) const fn open(&mut self) {
        self.is_open = true;
    }

    /// Fails until the node has started.
    pub(crate) fn check_is_open(&self) -> Result<()> {
        let message = "the node is not in a cluster, or is still starting";
        match self.is_open {
            true => Ok(()),
            false => Err(Error::new(ErrorKind::Unavailable, message)),
        }
    }

    /// Sets or removes a record, and schedules its publication if that has changed it.
    pub(crate) fn set(&mut self, key: &str, value: Option<&str>) {
        if self.records.set(key, value) {
            self.pending.insert(key.to_owned());
        }
    }

    /// Sets or removes a record without scheduling its publication.
    pub(crate) fn set_stored(&mut self, key: &str, value: Option<&str>) {
        self.records.set(key, value);
    }

    /// Notes that the published values of a key must be merged again. Ignores the keys of other records.
    pub(crate) fn mark_changed(&mut self, key: &str) {
        if key.starts_with(record::NETWORKS_PREFIX) || record::is_merged_by_key(key) {
            self.changed.insert(key.to_owned());
        }
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<RecordKey> {
        take(&mut self.changed)
    }

    /// Schedules a check of the publication of these keys.
    pub(crate) fn mark_pending(&mut self, keys: impl IntoIterator<Item = RecordKey>) {
        self.pending.extend(keys);
    }

    pub(crate) fn mark_all_pending(&mut self) {
        self.pending
            .extend(self.records.iter().map(|(key, _)| key.to_owned()));
    }

    pub(crate) fn mark_urgent(&mut self, key: &str) {
        self.urgent.insert(key.to_owned());
    }

    pub(crate) fn mark_pending_as_urgent(&mut self) {
        self.urgent.extend(self.pending.iter().cloned());
    }

    pub(crate) fn is_urgent(&self, key: &str) -> bool {
        self.urgent.contains(key)
    }

    /// Iterates over the keys whose publication must be checked, the urgent ones first.
    pub(crate) fn pending_keys(&self) -> impl Iterator<Item = &RecordKey> {
        self.urgent
            .iter()
            .chain(self.pending.difference(&self.urgent))
    }

    pub(crate) fn mark_published(&mut self, key: &str) {
        self.pending.remove(key);
        self.urgent.remove(key);
    }
}
