//! Replication between simulated nodes. Changes are sent to all reachable nodes at once. When two nodes reconnect, they
//! exchange their whole state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::discovery_process::{
    DOWN_AFTER, DiscoveryProcess, PublishedState, RosterUpdate, SUSPECT_AFTER,
};
use super::state::WorldState;
use super::underlay_state::HostIndex;
use arpanet_core::NodeAddr;
use arpanet_core::roster::{NodePublicKey, Roster};

/// Maximum time that a node waits for acknowledgements.
pub(super) const ACK_TIMEOUT: Duration = Duration::from_millis(500);

impl WorldState {
    pub(super) fn discovery(&self, host: HostIndex) -> Option<&DiscoveryProcess> {
        self.hosts[host].discovery.as_ref()
    }

    fn discovery_mut(&mut self, host: HostIndex) -> Option<&mut DiscoveryProcess> {
        self.hosts[host].discovery.as_mut()
    }

    /// Whether two nodes can exchange messages, directly or through others.
    pub(super) fn can_exchange(&self, a: HostIndex, b: HostIndex) -> bool {
        if self.discovery(a).is_none() || self.discovery(b).is_none() {
            return false;
        }
        if self.network.is_linked(a, b) {
            return true;
        }
        let groups = self.groups();
        groups.get(&a) == groups.get(&b)
    }

    pub(super) fn same_cluster(&self, a: HostIndex, b: HostIndex) -> bool {
        match (self.discovery(a), self.discovery(b)) {
            (Some(a), Some(b)) => a.membership.cluster == b.membership.cluster,
            _ => false,
        }
    }

    /// Returns all nodes that receive messages of this node, except itself.
    pub(super) fn reachable_peers(&self, host: HostIndex) -> Vec<HostIndex> {
        let groups = self.groups();
        let mine = groups.get(&host);
        groups
            .iter()
            .filter(|(other, group)| {
                **other != host && Some(*group) == mine && self.same_cluster(host, **other)
            })
            .map(|(other, _)| *other)
            .collect()
    }

    fn delivery_time(&mut self, a: HostIndex, b: HostIndex) -> Duration {
        if self.network.is_linked(a, b) {
            return self.network.delivery_time(a, b, &mut self.random);
        }
        // An indirect path has two hops.
        self.network.delivery_time(a, b, &mut self.random) * 2
    }

    /// Sends a node's published state to all reachable nodes. Returns the time of the last acknowledgement.
    pub(super) fn broadcast(
        &mut self,
        host: HostIndex,
        state: &Arc<PublishedState>,
        now: Instant,
    ) -> Instant {
        self.send_state(host, host, state, now)
    }

    fn send_state(
        &mut self,
        from: HostIndex,
        owner: HostIndex,
        state: &Arc<PublishedState>,
        now: Instant,
    ) -> Instant {
        let state = Arc::clone(state);
        self.send_to_peers(from, now, move |world, to, now| {
            world.deliver(from, to, owner, &state, now);
        })
    }

    pub(super) fn broadcast_roster(&mut self, host: HostIndex, now: Instant) -> Instant {
        let Some(process) = self.discovery(host) else {
            return now;
        };
        let roster = Arc::clone(&process.roster);
        self.send_to_peers(host, now, move |world, to, now| {
            world.deliver_roster(host, to, &roster, now);
        })
    }

    /// Schedules a message to all reachable nodes. `deliver` runs once for all receivers with the same delay. Returns
    /// the time of the last acknowledgement.
    pub(super) fn send_to_peers(
        &mut self,
        from: HostIndex,
        now: Instant,
        deliver: impl Fn(&mut Self, &[HostIndex], Instant) + Clone + Send + 'static,
    ) -> Instant {
        let mut by_delay: BTreeMap<Duration, Vec<HostIndex>> = BTreeMap::new();
        for to in self.reachable_peers(from) {
            let delay = self.delivery_time(from, to);
            by_delay.entry(delay).or_default().push(to);
        }
        let mut acknowledged_at = now;
        for (delay, to) in by_delay {
            acknowledged_at = now + delay * 2;
            let deliver = deliver.clone();
            self.schedule(now + delay, move |world, now| deliver(world, &to, now));
        }
        acknowledged_at
    }

    fn deliver(
        &mut self,
        from: HostIndex,
        to: &[HostIndex],
        owner: HostIndex,
        state: &Arc<PublishedState>,
        now: Instant,
    ) {
        let Some(publisher) = self.publisher(from, owner) else {
            return;
        };
        let is_intact = self.network.is_intact();
        for to in to {
            if !self.same_cluster(from, *to) && self.discovery(from).is_some() {
                continue;
            }
            // Messages of a node that died are still delivered, but messages across a cut are not.
            if !is_intact && self.discovery(from).is_some() && !self.can_exchange(from, *to) {
                continue;
            }
            let unreachable_since = (self.discovery(owner).is_none()).then_some(now);
            let Some(process) = self.discovery_mut(*to) else {
                continue;
            };
            let is_new = process.receive(owner, publisher, state, unreachable_since, now);
            let publisher_ended = process
                .views
                .get(&owner)
                .is_some_and(|view| view.unreachable_since.is_some());
            if is_new && publisher_ended {
                // The publisher has ended, so its state is forwarded by those that received it.
                self.send_state(*to, owner, state, now);
            }
        }
    }

    fn publisher(&self, from: HostIndex, owner: HostIndex) -> Option<(NodePublicKey, NodeAddr)> {
        let known = self.discovery(owner).map(DiscoveryProcess::identity);
        known.or_else(|| {
            let view = self.discovery(from)?.views.get(&owner)?;
            Some((view.public_key, view.node))
        })
    }

    fn deliver_roster(
        &mut self,
        from: HostIndex,
        to: &[HostIndex],
        roster: &Arc<Roster>,
        now: Instant,
    ) {
        for to in to {
            if !self.can_exchange(from, *to) {
                continue;
            }
            let Some(process) = self.discovery_mut(*to) else {
                continue;
            };
            match process.merge_roster(roster, now) {
                RosterUpdate::Unchanged => continue,
                RosterUpdate::Adopted => self.activity += 1,
                // The sender and possibly others lack some entries.
                RosterUpdate::Combined => {
                    self.broadcast_roster(*to, now);
                }
            }
            self.rotate_after_removal(*to, now);
        }
    }

    /// Exchanges the whole state of two nodes.
    fn sync(&mut self, a: HostIndex, b: HostIndex, now: Instant) {
        if !self.can_exchange(a, b) || !self.same_cluster(a, b) {
            return;
        }
        for (from, to) in [(a, b), (b, a)] {
            self.send_own_state(from, to, now);
        }
        for (from, to) in [(a, b), (b, a)] {
            let Some(sender) = self.discovery(from) else {
                continue;
            };
            let roster = Arc::clone(&sender.roster);
            let views = sender.views.clone();
            let Some(receiver) = self.discovery_mut(to) else {
                continue;
            };
            let update = receiver.merge_roster(&roster, now);
            for (owner, view) in views {
                if owner != to {
                    let publisher = (view.public_key, view.node);
                    receiver.receive(owner, publisher, &view.state, view.unreachable_since, now);
                }
            }
            if update != RosterUpdate::Unchanged {
                self.broadcast_roster(to, now);
            }
        }
        for (from, to) in [(a, b), (b, a)] {
            self.send_keys(from, to, now);
            self.rotate_after_removal(to, now);
        }
    }

    /// Delivers a node's own state to another node and marks it as reachable.
    fn send_own_state(&mut self, sender: HostIndex, receiver: HostIndex, now: Instant) {
        let direct = self.network.is_linked(sender, receiver);
        let Some(process) = self.discovery(sender) else {
            return;
        };
        let publisher = process.identity();
        let own = process.own_state();
        if let Some(process) = self.discovery_mut(receiver) {
            process.receive(sender, publisher, &own, None, now);
            process.update_view(sender, now, |view| {
                view.unreachable_since = None;
                view.indirect_since = (!direct).then(|| view.indirect_since.unwrap_or(now));
            });
        }
    }

    /// Connects a started node to all reachable ones. Returns the time at which it has their state.
    pub(super) fn announce_start(&mut self, host: HostIndex, now: Instant) -> Instant {
        if !self.network.is_intact() {
            // The new node can connect groups of other nodes.
            self.update_reachability(now);
        }
        let mut synchronized_at = now;
        for other in self.reachable_peers(host) {
            let after = self.delivery_time(host, other);
            synchronized_at = synchronized_at.max(now + after * 2);
            self.schedule(now + after, move |world, now| world.sync(host, other, now));
        }
        synchronized_at
    }

    /// Updates which nodes are reachable after a change, and synchronizes nodes that are connected again.
    pub(super) fn update_reachability(&mut self, now: Instant) {
        self.activity += 1;
        self.notify_store_watches();
        let groups = self.groups();
        let running: Vec<HostIndex> = groups.keys().copied().collect();
        for (position, &a) in running.iter().enumerate() {
            for &b in &running[position + 1..] {
                if groups[&a] == groups[&b] && self.same_cluster(a, b) && self.needs_sync(a, b) {
                    let after = self.delivery_time(a, b);
                    self.schedule(now + after, move |world, now| world.sync(a, b, now));
                }
            }
            self.mark_unreachable(a, &groups, now);
        }
    }

    /// Whether two nodes need to exchange their state, because they are new to each other or were disconnected.
    fn needs_sync(&self, a: HostIndex, b: HostIndex) -> bool {
        let direct = self.network.is_linked(a, b);
        let is_outdated = |observer: HostIndex, other: HostIndex| {
            let view = self.discovery(observer)?.views.get(&other)?;
            Some(view.unreachable_since.is_some() || (direct && view.indirect_since.is_some()))
        };
        is_outdated(a, b).unwrap_or(true) || is_outdated(b, a).unwrap_or(true)
    }

    fn mark_unreachable(
        &mut self,
        observer: HostIndex,
        groups: &BTreeMap<HostIndex, usize>,
        now: Instant,
    ) {
        let Some(process) = self.discovery(observer) else {
            return;
        };
        let changes: Vec<_> = process
            .views
            .iter()
            .filter(|(other, _)| **other != observer)
            .filter_map(|(other, view)| {
                let unreachable = groups.get(other) != groups.get(&observer);
                let is_indirect = unreachable || !self.network.is_linked(observer, *other);
                let is_new = (unreachable && view.unreachable_since.is_none())
                    || (is_indirect && view.indirect_since.is_none());
                is_new.then_some((*other, unreachable))
            })
            .collect();
        if changes.is_empty() {
            return;
        }
        if let Some(process) = self.discovery_mut(observer) {
            for (other, unreachable) in changes {
                process.update_view(other, now, |view| {
                    if unreachable {
                        view.unreachable_since.get_or_insert(now);
                    }
                    view.indirect_since.get_or_insert(now);
                });
            }
        }
        for timeout in [SUSPECT_AFTER, DOWN_AFTER] {
            self.schedule(now + timeout, move |world, now| {
                if let Some(process) = world.discovery_mut(observer) {
                    process.detect_failures(now);
                }
            });
        }
    }
}
