//! Stores and publishes the records that belong to no single node: networks, drained nodes, application records and tokens.
//!
//! Every node stores all of them. The first live member, the *publisher*, publishes all of them. Another node publishes a record only
//! while the publisher has a different value: at once after a change of its own, and otherwise after a delay.
//! Tokens follow the same rules among the servers alone.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::ReconcileReport;
use crate::admission::SharedRecords;
use crate::cluster::networks::{is_legacy_key, legacy_keys};
use crate::cluster::node_view::NodeView;
use crate::cluster::token_table::{is_server, token_key};
use crate::cluster::{NodeInner, record};
use crate::watch::Change;
use crate::{Error, ErrorKind, NodeAddr, Result};

/// Records that one reconciliation publishes. A new publisher must not publish all of them before it is ready.
const RECORDS_PER_PASS: usize = 8;

/// Time that the publisher has to repeat a change of another node.
const PUBLISHER_DELAY: Duration = Duration::from_secs(2);

/// The number of published records beyond which none is added for the second release. A node can have 4,096 records.
const MAX_RECORDS_WITH_LEGACY: usize = 3_000;

/// The shared records of a node.
#[derive(Debug, Default)]
pub(crate) struct SharedState {
    /// The latest values.
    pub(crate) records: SharedRecords,
    /// Whether the node has started, so that it can store changes.
    pub(crate) is_open: bool,
    /// Keys whose publication must be checked.
    pub(crate) pending: BTreeSet<String>,
    /// Keys of this node's own changes, which are published without a delay.
    urgent: BTreeSet<String>,
    /// Members without the table of networks.
    legacy_members: BTreeSet<NodeAddr>,
}

impl SharedState {
    /// Sets or removes a record, and schedules its publication if that has changed it.
    pub(crate) fn set(&mut self, key: &str, value: Option<&str>) {
        if self.records.set(key, value) {
            self.pending.insert(key.to_owned());
        }
    }
}

/// The shared records that this node has published.
#[derive(Debug, Default)]
pub(crate) struct PublishedRecords {
    values: BTreeMap<String, Bytes>,
    /// Since when the publisher has had a different value, by key.
    differing: BTreeMap<String, Instant>,
    /// The publisher and whether a member needs the records of the second release, at the last check.
    roles: Option<(NodeAddr, bool)>,
    /// The publisher of the tokens at the last check.
    token_publisher: Option<NodeAddr>,
}

impl NodeView {
    /// Adopts the records that an earlier process has stored.
    pub(crate) fn restore_shared_records(&mut self, stored: &SharedRecords) {
        for (key, value) in stored.iter() {
            self.records.merge_networks(key, value.as_bytes());
            self.merge_app_record(key, value.as_bytes());
            self.merge_token_record(key, value.as_bytes());
            if key.starts_with(record::DRAIN_PREFIX) {
                self.shared.records.set(key, Some(value));
            }
        }
    }

    /// Fails until the node has started.
    pub(crate) fn check_can_share(&self) -> Result<()> {
        let message = "the node is not in a cluster, or is still starting";
        match self.shared.is_open {
            true => Ok(()),
            false => Err(Error::new(ErrorKind::Unavailable, message)),
        }
    }

    /// Notes whether a member has the table of networks. Until its record has arrived, it counts as having it.
    pub(super) fn update_legacy_member(&mut self, node: NodeAddr) {
        let node_record = self.records.node_record(node);
        match node_record.is_some_and(|record| !record.has_network_table) {
            true => self.shared.legacy_members.insert(node),
            false => self.shared.legacy_members.remove(&node),
        };
    }

    /// Returns the publisher, and whether a member or a program needs the records of the second release.
    fn publishing_roles(&self, local_node: NodeAddr) -> (NodeAddr, bool) {
        let legacy = &self.shared.legacy_members;
        let mut members = self.members.keys().copied();
        let publisher = members
            .find(|node| *node == local_node || (self.is_alive(*node) && !legacy.contains(node)));
        let mut requests = self.records.shared_with_prefix(record::LEGACY_REQUEST_KEY);
        let needs_legacy =
            legacy.iter().any(|node| *node != local_node) || requests.next().is_some();
        (publisher.unwrap_or(local_node), needs_legacy)
    }

    /// Returns the first live server that can publish tokens, or this node if there are no tokens.
    fn token_publisher(&self, local_node: NodeAddr) -> NodeAddr {
        if self.tokens.by_id.is_empty() {
            return local_node;
        }
        let can_publish = |node: &NodeAddr| {
            is_server(&self.roster, *node)
                && self.is_alive(*node)
                && !self.shared.legacy_members.contains(node)
        };
        let mut earlier = self.members.range(..local_node).map(|(node, _)| *node);
        earlier.find(can_publish).unwrap_or(local_node)
    }
}

impl NodeInner {
    /// Applies the changes of shared records to the view, and returns the keys of the changed records.
    fn update_shared_records(&self, view: &mut NodeView) -> Vec<String> {
        let changes = view.records.networks.take_changes();
        view.update_bindings(&changes.nets);
        let table = &view.records.networks;
        let nets = changes.nets.iter().copied();
        let live = nets.filter(|net| table.default_at(*net).is_some());
        view.records.changes.new_nets.extend(live);
        let is_replaced =
            |name: &String| table.named(name).nth(1).is_some() || table.find(name).is_none();
        view.records.changes.network_names |= changes.names.iter().any(is_replaced);
        // A name can also gain or lose its place on engines through another network with its subnet.
        let neighbours = changes.nets.iter().flat_map(|net| table.current_at(*net));
        let mut names = changes.names;
        names.extend(neighbours.map(|entry| entry.name.clone()));
        if view.publishing_roles(self.addr).1 {
            let entries = names.iter().flat_map(|name| table.named(name));
            let keys = legacy_keys(&names, entries.map(|entry| entry.net));
            view.shared.pending.extend(keys);
        }
        for name in names {
            // An error means that there are no subscribers.
            let _ = self.network_changes.send(name);
        }
        let mut changed = Vec::new();
        for (key, value) in changes.records {
            if view.shared.records.set(&key, value.as_deref()) {
                changed.push(key);
            }
        }
        for key in take(&mut view.records.changes.shared_records) {
            view.update_drain_record(&key);
            view.update_token_record(self.addr, &key);
            for (_, encoded) in view.records.current_values(&key) {
                view.merge_app_record(&key, &encoded);
            }
            view.shared.pending.insert(key);
        }
        view.shared.pending.extend(changed.iter().cloned());
        changed
    }

    /// Applies the changes of shared records, and stores them in the background.
    pub(super) fn store_shared_records(&self) -> Result<()> {
        let mut view = self.view();
        self.update_shared_records(&mut view);
        // The lock keeps an older state from replacing a newer one.
        self.membership.save_shared_records(&view.shared.records)
    }

    /// Stores this node's changes of networks and drained nodes, and then publishes them.
    ///
    /// A failure of discovery is no error: the reconciler publishes the records later.
    pub(crate) async fn commit_shared_records(&self) -> Result<()> {
        if !self.discovery.capabilities().records {
            return Err(Error::unsupported(self.discovery.name(), "publish records"));
        }
        {
            let mut view = self.view();
            self.update_shared_records(&mut view);
            // The reconciler can have applied the change already.
            let pending = view.shared.pending.clone();
            view.shared.urgent.extend(pending);
            // `flush` retries a failed write, and returns its error.
            let _ = self.membership.save_shared_records(&view.shared.records);
        }
        self.membership.flush().await?;
        let mut report = ReconcileReport::default();
        let mut applied = self.applied.lock().await;
        self.publish_shared_records(&mut applied.shared, &mut report)
            .await;
        self.wake_reconciler.notify_one();
        Ok(())
    }

    /// Stores this node's change of one record, and publishes it ahead of other pending records.
    ///
    /// A failure of discovery is no error: the reconciler publishes the record later.
    pub(crate) async fn commit_shared_record(&self, key: &str) -> Result<()> {
        if !self.discovery.capabilities().records {
            return Err(Error::unsupported(self.discovery.name(), "publish records"));
        }
        // `flush` retries a failed write, and returns its error.
        let _ = self.store_shared_records();
        self.membership.flush().await?;
        let mut report = ReconcileReport::default();
        let mut applied = self.applied.lock().await;
        self.view().shared.urgent.insert(key.to_owned());
        while report.is_ok() && self.view().shared.urgent.contains(key) {
            self.publish_shared_records(&mut applied.shared, &mut report)
                .await;
        }
        self.wake_reconciler.notify_one();
        Ok(())
    }

    /// Returns the values that reachable nodes publish under a key, including those that the reconciler has not applied yet.
    pub(crate) async fn published_values(&self, key: &str) -> Result<Vec<(NodeAddr, Bytes)>> {
        let mut watch = self.discovery.watch_records(key).await?;
        let Some(Change::Snapshot(records)) = watch.next().await else {
            return Ok(Vec::new());
        };
        let records = records.into_iter();
        let current = records.filter(|((_, other), record)| other == key && !record.suspended);
        Ok(current.map(|((node, _), it)| (node, it.value)).collect())
    }

    /// Publishes and retracts a limited number of records.
    pub(super) async fn publish_shared_records(
        &self,
        published: &mut PublishedRecords,
        report: &mut ReconcileReport,
    ) {
        if !self.discovery.capabilities().records {
            return;
        }
        let writes = self.plan_writes(published);
        report.needs_retry |= !published.differing.is_empty();
        let results = join_all(writes.iter().map(async |(key, value)| match value {
            Some(value) => self.discovery.publish(key, value.clone()).await.map(drop),
            None => self.discovery.retract(key).await,
        }));
        let results = results.await;
        let is_full = results.len() == RECORDS_PER_PASS && results.iter().all(Result::is_ok);
        for ((key, value), result) in writes.into_iter().zip(results) {
            match (result, value) {
                (Ok(()), Some(value)) => drop(published.values.insert(key, value)),
                (Ok(()), None) => drop(published.values.remove(&key)),
                (Err(error), _) => report.other_errors.push(error),
            }
        }
        if is_full {
            self.wake_reconciler.notify_one();
        }
    }

    /// Returns the next records to publish or retract. Their keys stay pending until a later call finds them done.
    fn plan_writes(&self, published: &mut PublishedRecords) -> Vec<(String, Option<Bytes>)> {
        let view = &mut *self.view();
        let roles @ (publisher, needs_legacy) = view.publishing_roles(self.addr);
        let translates = needs_legacy && publisher == self.addr;
        if published.roles.replace(roles) != Some(roles) {
            let (shared, table) = (&mut view.shared, &view.records.networks);
            let stored = shared.records.iter().map(|(key, _)| key.to_owned());
            shared
                .pending
                .extend(stored.chain(published.values.keys().cloned()));
            if translates {
                shared
                    .pending
                    .extend(legacy_keys(table.names(), table.nets()));
            }
        }
        let token_publisher = view.token_publisher(self.addr);
        if published.token_publisher.replace(token_publisher) != Some(token_publisher) {
            let ids = view.tokens.by_id.keys();
            view.shared.pending.extend(ids.map(|id| token_key(id)));
        }
        let mut writes = Vec::new();
        let urgent = view.shared.urgent.iter();
        let keys = urgent.chain(view.shared.pending.difference(&view.shared.urgent));
        let mut done = Vec::new();
        for key in keys {
            let is_published = published.values.contains_key(key);
            let mut value = match is_legacy_key(key) {
                true if translates
                    && (is_published || published.values.len() < MAX_RECORDS_WITH_LEGACY) =>
                {
                    // The second release needs the number of a removal to create the network again.
                    let is_needed = || {
                        published.values.len() < MAX_RECORDS_WITH_LEGACY / 2
                            || view.records.publishers_of(key).next().is_some()
                    };
                    let record = view.records.networks.legacy_record(key);
                    let record = record.filter(|(_, is_removal)| !is_removal || is_needed());
                    record.map(|(value, _)| Bytes::from(value))
                }
                true => None,
                false => view
                    .shared
                    .records
                    .get(key)
                    .map(|value| Bytes::from(value.to_owned())),
            };
            let publisher = match key.starts_with(record::TOKEN_PREFIX) {
                true => token_publisher,
                false => publisher,
            };
            let of_publisher = view.records.get(publisher, key).map(|record| &record.value);
            if publisher != self.addr && of_publisher == value.as_ref() {
                value = None;
            }
            if publisher != self.addr
                && value.is_some()
                && !is_published
                && !view.shared.urgent.contains(key)
            {
                let since = published
                    .differing
                    .entry(key.clone())
                    .or_insert_with(Instant::now);
                if since.elapsed() < PUBLISHER_DELAY {
                    continue;
                }
            }
            if published.values.get(key) == value.as_ref() {
                published.differing.remove(key);
                done.push(key.clone());
                continue;
            }
            writes.push((key.clone(), value));
            if writes.len() == RECORDS_PER_PASS {
                break;
            }
        }
        for key in done {
            view.shared.pending.remove(&key);
            view.shared.urgent.remove(&key);
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn state_format_1_opens_whole() {
        for directory in arpanet_testkit::state_fixtures::find("docker/records") {
            let mut stored = BTreeMap::<String, Value>::new();
            for file in std::fs::read_dir(directory).unwrap() {
                let content = std::fs::read(file.unwrap().path()).unwrap();
                stored.append(&mut serde_json::from_slice(&content).unwrap());
            }
            let kinds = BTreeSet::from_iter(stored.keys().filter_map(|key| key.split('/').next()));
            assert!(kinds.is_superset(&["app", "drain", "networks", "token"].into()));
            let mut records = SharedRecords::default();
            for (key, value) in &stored {
                records.set(key, Some(&value.to_string()));
            }

            // The view decodes each record, and encodes it again.
            let mut view = NodeView::default();
            view.restore_shared_records(&records);
            for (key, value) in view.records.networks.take_changes().records {
                view.shared.set(&key, value.as_deref());
            }
            let restored = view.shared.records.iter();
            let restored =
                restored.map(|(key, text)| (key.to_owned(), serde_json::from_str(text).unwrap()));
            assert_eq!(BTreeMap::<_, Value>::from_iter(restored), stored);
            assert!(view.is_drained("0.2".parse().unwrap()));
        }
    }
}
