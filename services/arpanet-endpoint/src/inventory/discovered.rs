//! The members, and the records with their inventories, as discovery has last reported them.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

use arpanet_core::conventions::INVENTORY_PREFIX;
use arpanet_core::discovery::{Member, MemberState, Record, RecordKey};
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{Cluster, NodeAddr, Result};
use futures_util::StreamExt;

use super::records::INDEX_KEY;

#[derive(Debug)]
pub(super) struct Discovered {
    member_changes: Watch<NodeAddr, Member>,
    record_changes: Watch<(NodeAddr, RecordKey), Record>,
    pub(super) members: BTreeMap<NodeAddr, Member>,
    pub(super) records: BTreeMap<(NodeAddr, RecordKey), Record>,
    /// The nodes whose membership or records have changed. The owner of this value clears the set after handling them.
    pub(super) changed: BTreeSet<NodeAddr>,
    /// See [`is_confirmed`](Self::is_confirmed).
    confirmed: BTreeSet<NodeAddr>,
}

impl Discovered {
    /// Returns when the first [`update`](Self::update) has the current state.
    pub(super) async fn watch(cluster: &Cluster) -> Result<Self> {
        let member_changes = cluster.discovery().watch_members().await?;
        let record_changes = cluster.discovery().watch_records(INVENTORY_PREFIX).await?;
        tokio::join!(member_changes.ready(), record_changes.ready());
        Ok(Self {
            member_changes,
            record_changes,
            members: BTreeMap::new(),
            records: BTreeMap::new(),
            changed: BTreeSet::new(),
            confirmed: BTreeSet::new(),
        })
    }

    /// Applies all changes, and has the next one wake `waker`. Returns `None` after discovery has stopped.
    ///
    /// Without a waker, that of an earlier call is still woken.
    pub(super) fn update(&mut self, waker: Option<&Waker>) -> Option<()> {
        let (members, records) = (&mut self.members, &mut self.records);
        let changed = &mut self.changed;
        drain(&mut self.member_changes, members, waker, |node| {
            changed.insert(*node);
        })?;
        drain(&mut self.record_changes, records, waker, |(node, _)| {
            changed.insert(*node);
        })?;
        for node in &self.changed {
            let index = self.records.get(&(*node, INDEX_KEY.to_owned()));
            if !self.is_up(*node) || index.is_some_and(|index| index.suspended) {
                self.confirmed.remove(node);
            } else if index.is_some() {
                self.confirmed.insert(*node);
            }
        }
        Some(())
    }

    /// Whether a node is up, and has had a published inventory since it came up. Until then, the known one can be from before a reboot.
    pub(super) fn is_confirmed(&self, node: NodeAddr) -> bool {
        self.confirmed.contains(&node)
    }

    /// Same as [`update`](Self::update), but is ready only when a node has [changed](Self::changed).
    pub(super) fn poll_change(&mut self, context: &Context<'_>) -> Poll<Option<()>> {
        match self.update(Some(context.waker())) {
            Some(()) if self.changed.is_empty() => Poll::Pending,
            result => Poll::Ready(result),
        }
    }

    pub(super) fn is_up(&self, node: NodeAddr) -> bool {
        (self.members.get(&node)).is_some_and(|member| member.state != MemberState::Down)
    }
}

/// Applies the changes of a watch to its `copy`, and reports their keys. Returns `None` if the watch is closed.
fn drain<K: Ord + Clone, V: Clone>(
    watch: &mut Watch<K, V>,
    copy: &mut BTreeMap<K, V>,
    waker: Option<&Waker>,
    mut report: impl FnMut(&K),
) -> Option<()> {
    let mut next = || match waker {
        Some(waker) => watch.poll_next_unpin(&mut Context::from_waker(waker)),
        None => watch.try_next().map_or(Poll::Pending, Poll::Ready),
    };
    while let Poll::Ready(change) = next() {
        let change = change?;
        match &change {
            Change::Upsert(key, _) | Change::Removed(key) => report(key),
            Change::Snapshot(all) => all.keys().chain(copy.keys()).for_each(&mut report),
            _ => {}
        }
        change.apply_to(copy);
    }
    Some(())
}
