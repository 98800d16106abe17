//! Passes each change on to the parts that it concerns.

use std::collections::BTreeSet;

use super::view::NodeView;
use crate::cluster::membership::{Drain, drain_key};
use crate::discovery::{Record, RecordKey};
use crate::roster::Roster;
use crate::runtime::Container;
use crate::watch::Change;
use crate::{ContainerName, NodeAddr};

impl NodeView {
    /// Applies a change of the records watch.
    pub(crate) fn apply_record_change(
        &mut self,
        mut change: Change<(NodeAddr, RecordKey), Record>,
    ) {
        self.returning
            .filter_change(&mut change, &self.records, &self.claims);
        self.addresses.fixed.note_change(&change);
        match change {
            Change::Snapshot(all) => {
                let removed = self.records.all_keys().filter(|id| !all.contains_key(id));
                for (owner, key) in Vec::from_iter(removed) {
                    self.remove_record(owner, &key);
                }
                for ((owner, key), record) in all {
                    self.insert_record(owner, &key, record);
                }
            }
            Change::Upsert((owner, key), record) => self.insert_record(owner, &key, record),
            Change::Removed((owner, key)) => self.remove_record(owner, &key),
            // The last known records stay valid.
            Change::Stale | Change::Fresh => {}
        }
    }

    fn insert_record(&mut self, owner: NodeAddr, key: &str, record: Record) {
        if self.records.get(owner, key) == Some(&record) {
            return;
        }
        self.remove_record(owner, key);
        self.claims.add_record(owner, key, &record);
        self.networks.merge_record(key, &record.value);
        self.note_record(owner, key, Some(&record));
        self.records.insert(owner, key, record);
    }

    fn remove_record(&mut self, owner: NodeAddr, key: &str) {
        if self.records.remove(owner, key).is_some() {
            self.claims.remove_record(owner, key);
            self.note_record(owner, key, None);
        }
    }

    fn note_record(&mut self, owner: NodeAddr, key: &str, record: Option<&Record>) {
        let value = record.map(|record| record.value.as_ref());
        self.shared.mark_changed(key);
        self.members.note_record(owner, key);
        self.networks
            .reports
            .update(owner, key, value.unwrap_or_default());
        self.addresses.published.update(owner, key, value);
        self.groups.update_record(owner, key, record);
        self.ingress.update_record(owner, key, record);
    }

    /// Applies the claims of returning nodes that have waited long enough.
    pub(super) fn apply_returned_claims(&mut self) {
        for ((owner, key), record) in self.returning.take_due() {
            self.insert_record(owner, &key, record);
        }
    }

    pub(crate) fn apply_container_change(&mut self, change: Change<ContainerName, Container>) {
        self.local_claims.restarts.note_change(&change);
        self.containers.apply_change(change);
    }

    /// Adds the nodes whose state, announcement or routes have changed to `pending`. Returns whether a member has changed.
    pub(crate) fn collect_changed_nodes(&mut self, pending: &mut BTreeSet<NodeAddr>) -> bool {
        self.apply_returned_claims();
        let members = self.members.take_changed();
        let have_members_changed = !members.is_empty();
        if have_members_changed {
            self.addresses.note_member_change();
            self.ingress.mark_changed();
        }
        pending.extend(members);
        pending.append(&mut self.members.take_reannounced());
        pending.append(&mut self.claims.take_changed_nodes());
        let clock = &mut self.local_claims.clock;
        clock.update_handicap(self.local_node, pending, &self.members, &self.records);
        have_members_changed
    }

    /// Replaces the roster. Returns whether drains or tokens must be merged again, because their nodes may have changed.
    pub(crate) fn set_roster(&mut self, roster: &Roster) -> bool {
        if self.members.roster() == roster {
            return false;
        }
        let holders = self.members.roster().holders().chain(roster.holders());
        let mut keys = Vec::from_iter(holders.map(|holder| drain_key(holder.node)));
        keys.retain(|key| {
            self.shared.records().get(key).is_some()
                || self.records.publishers_of(key).next().is_some()
        });
        keys.extend(self.tokens.record_keys(&self.records));
        for key in &keys {
            self.shared.mark_changed(key);
        }
        self.members.set_roster(roster.clone());
        self.addresses.note_member_change();
        !keys.is_empty()
    }

    /// Replaces the containers that get no traffic. Returns whether anything has changed.
    pub(crate) fn set_hidden(&mut self, hidden: BTreeSet<(NodeAddr, ContainerName)>) -> bool {
        let were_known = self.claims.are_hidden_known();
        let changed = self.claims.replace_hidden(hidden);
        if changed.is_empty() && were_known {
            return false;
        }
        for (_, name) in changed.into_iter().filter(|it| it.0 == self.local_node) {
            self.containers.mark_changed(name);
        }
        self.groups.mark_changed();
        self.ingress.mark_changed();
        true
    }

    /// Updates the ranges of this node, if anything has changed that affects them.
    pub(crate) fn update_ranges(&mut self) {
        let mut new_nets = self.claims.take_new_nets();
        new_nets.append(&mut self.networks.take_new_nets());
        let have_hosts_changed = self.networks.reports.take_change();
        self.allocator().update(new_nets, have_hosts_changed);
    }

    /// Merges the shared records that have changed. Returns the names of the networks that have changed.
    pub(crate) fn update_shared_records(&mut self) -> BTreeSet<String> {
        let changes = self.bindings().take_table_changes();
        for (key, value) in changes.records {
            self.shared.set(&key, value.as_deref());
        }
        for key in self.shared.take_changed() {
            let (roster, records) = (self.members.roster(), &self.records);
            if Drain::keep_latest(&key, roster, records, &mut self.shared) {
                self.ingress.mark_changed();
            }
            self.tokens
                .merge_published(&mut self.shared, records, roster, self.local_node, &key);
            for (_, encoded) in records.current_values(&key) {
                self.app_records.merge(&mut self.shared, &key, &encoded);
            }
            self.shared.mark_pending([key]);
        }
        changes.names
    }
}
