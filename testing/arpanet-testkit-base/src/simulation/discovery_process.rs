//! A node's view of the cluster in the simulation: the published state of each node and whether it is reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::underlay_state::HostIndex;
use arpanet_core::admission::{ClusterKeys, Membership};
use arpanet_core::discovery::{Health, Instance, Member, MemberState, Record, RecordKey};
use arpanet_core::roster::{MergeResult, NodePublicKey, Roster, RosterEntry};
use arpanet_core::watch::WatchHub;
use arpanet_core::{Error, ErrorKind, InstanceId, NodeAddr, Result, ServiceName};

/// Times after which an unreachable node is suspect and down.
pub(super) const SUSPECT_AFTER: Duration = Duration::from_millis(500);
pub(super) const DOWN_AFTER: Duration = Duration::from_millis(1_500);

/// All data that a node publishes. The highest (incarnation, version) is the latest.
#[derive(Debug, Clone, Default)]
pub(super) struct PublishedState {
    pub(super) incarnation: u64,
    pub(super) version: u64,
    pub(super) endpoint: Option<SocketAddr>,
    pub(super) instances: BTreeMap<InstanceId, Instance>,
    pub(super) records: BTreeMap<RecordKey, Bytes>,
    /// Whether the node left the cluster. It is no member until its next start.
    pub(super) has_left: bool,
}

impl PublishedState {
    pub(super) fn newer_than(&self, other: &Self) -> bool {
        (self.incarnation, self.version) > (other.incarnation, other.version)
    }
}

/// The result of merging another node's roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RosterUpdate {
    /// The other roster contained nothing new.
    Unchanged,
    /// Both rosters are equal now.
    Adopted,
    /// Each roster contained entries that the other one lacked.
    Combined,
}

/// A node's knowledge about another one.
#[derive(Debug, Clone)]
pub(super) struct PeerView {
    pub(super) public_key: NodePublicKey,
    /// The node's claimed address.
    pub(super) node: NodeAddr,
    pub(super) state: Arc<PublishedState>,
    /// Time at which the node became unreachable.
    pub(super) unreachable_since: Option<Instant>,
    /// Time at which the direct connection was lost.
    pub(super) indirect_since: Option<Instant>,
}

/// Whether a node's published data is visible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Visibility {
    /// The node left, or it does not hold its address.
    Hidden,
    Alive,
    Suspended,
}

/// The discovery process of a host.
#[derive(Debug)]
pub(super) struct DiscoveryProcess {
    pub(super) membership: Membership,
    pub(super) host: HostIndex,
    pub(super) roster: Arc<Roster>,
    /// Includes this node.
    pub(super) views: BTreeMap<HostIndex, PeerView>,
    /// Admissions that wait for the approval of other members.
    pub(super) pending_admissions: Vec<RosterEntry>,
    pub(super) keys: tokio::sync::watch::Sender<ClusterKeys>,
    instances: Option<WatchHub<InstanceId, Instance>>,
    members: Option<WatchHub<NodeAddr, Member>>,
    records: Option<WatchHub<(NodeAddr, RecordKey), Record>>,
}

impl DiscoveryProcess {
    pub(super) fn new(
        (me, endpoint): (HostIndex, SocketAddr),
        membership: &Membership,
        incarnation: u64,
    ) -> Self {
        let own = PeerView {
            public_key: membership.public_key,
            node: membership.local_node.node,
            state: Arc::new(PublishedState {
                incarnation,
                endpoint: membership.local_node.advertise.or(Some(endpoint)),
                ..PublishedState::default()
            }),
            unreachable_since: None,
            indirect_since: None,
        };
        Self {
            host: me,
            roster: Arc::new(membership.roster.clone()),
            membership: membership.clone(),
            views: BTreeMap::from([(me, own)]),
            pending_admissions: Vec::new(),
            keys: tokio::sync::watch::Sender::new(membership.keys()),
            instances: None,
            members: None,
            records: None,
        }
    }

    /// Fails if another node took this node's address, or if this node was removed.
    pub(super) fn check_membership(&self) -> Result<()> {
        let me = &self.membership.local_node;
        let Some(entry) = self.roster.entry(me.node) else {
            return Ok(());
        };
        if entry.public_key != self.membership.public_key {
            let message = format!("the address {} is held by {}", me.node, entry.name);
            return Err(Error::new(ErrorKind::Conflict, message)
                .with_hint("reset this node and join with another address"));
        }
        if entry.removed {
            let message = format!("{} was removed from its cluster", me.node);
            return Err(Error::new(ErrorKind::PermissionDenied, message)
                .with_hint("reset this node and join again"));
        }
        Ok(())
    }

    pub(super) fn own_state(&self) -> Arc<PublishedState> {
        Arc::clone(&self.views[&self.host].state)
    }

    /// Returns this node's public key and address.
    pub(super) const fn identity(&self) -> (NodePublicKey, NodeAddr) {
        (self.membership.public_key, self.membership.local_node.node)
    }

    /// Changes this node's published state. Returns `None` if nothing changed.
    pub(super) fn update_own_state(
        &mut self,
        now: Instant,
        action: impl FnOnce(&mut PublishedState) -> bool,
    ) -> Option<Arc<PublishedState>> {
        let mut own = PublishedState::clone(&self.views[&self.host].state);
        if !action(&mut own) {
            return None;
        }
        own.version += 1;
        let own = Arc::new(own);
        let me = self.host;
        self.update_view(me, now, |view| view.state = Arc::clone(&own));
        Some(own)
    }

    /// Applies the published state of a node. Returns whether it was new.
    pub(super) fn receive(
        &mut self,
        owner: HostIndex,
        (public_key, node): (NodePublicKey, NodeAddr),
        state: &Arc<PublishedState>,
        unreachable_since: Option<Instant>,
        now: Instant,
    ) -> bool {
        match self.views.get(&owner) {
            Some(view) if !state.newer_than(&view.state) => false,
            Some(_) => {
                self.update_view(owner, now, |view| view.state = Arc::clone(state));
                true
            }
            None => {
                let view = PeerView {
                    public_key,
                    node,
                    state: Arc::default(),
                    unreachable_since,
                    indirect_since: unreachable_since,
                };
                self.views.insert(owner, view);
                self.update_view(owner, now, |view| view.state = Arc::clone(state));
                self.notify_member(owner, now);
                true
            }
        }
    }

    /// Changes the view of a node and notifies the watches.
    pub(super) fn update_view(
        &mut self,
        owner: HostIndex,
        now: Instant,
        action: impl FnOnce(&mut PeerView),
    ) {
        let Some(before) = self.views.get(&owner).cloned() else {
            return;
        };
        let visibility = self.visibility(&before, now);
        let Some(view) = self.views.get_mut(&owner) else {
            return;
        };
        action(view);
        let membership = |view: &PeerView| {
            let state = &view.state;
            (
                state.has_left,
                state.endpoint,
                view.unreachable_since,
                view.indirect_since,
            )
        };
        let same_membership = membership(&before) == membership(view);
        self.notify_watches(owner, &before.state, visibility, now);
        if !same_membership {
            self.notify_member(owner, now);
        }
    }

    /// Merges another roster into this node's own.
    pub(super) fn merge_roster(&mut self, other: &Arc<Roster>, now: Instant) -> RosterUpdate {
        if Arc::ptr_eq(&self.roster, other) {
            return RosterUpdate::Unchanged;
        }
        let different = other
            .entries()
            .filter(|entry| self.roster.entry(entry.node) != Some(*entry));
        let mut merged = Roster::clone(&self.roster);
        let updated: BTreeSet<NodeAddr> = different
            .filter(|entry| merged.merge(RosterEntry::clone(entry)) == MergeResult::Applied)
            .map(|entry| entry.node)
            .collect();
        if updated.is_empty() {
            return RosterUpdate::Unchanged;
        }
        let affected = self.views.iter();
        let before: Vec<_> = affected
            .filter(|(_, view)| updated.contains(&view.node))
            .map(|(owner, view)| (*owner, Arc::clone(&view.state), self.visibility(view, now)))
            .collect();
        let adopted = merged == **other;
        self.roster = if adopted {
            Arc::clone(other)
        } else {
            Arc::new(merged)
        };
        for (owner, state, visibility) in before {
            self.notify_watches(owner, &state, visibility, now);
        }
        for node in updated {
            self.notify_member_at(node, now);
        }
        if adopted {
            RosterUpdate::Adopted
        } else {
            RosterUpdate::Combined
        }
    }

    pub(super) fn member_state(&self, view: &PeerView, now: Instant) -> MemberState {
        match view.unreachable_since.map(|since| now - since) {
            Some(elapsed) if elapsed >= DOWN_AFTER => MemberState::Down,
            Some(elapsed) if elapsed >= SUSPECT_AFTER => MemberState::Suspect,
            _ => MemberState::Alive,
        }
    }

    fn visibility(&self, view: &PeerView, now: Instant) -> Visibility {
        if view.state.has_left {
            return Visibility::Hidden;
        }
        let holds = match self.roster.entry(view.node) {
            Some(entry) => entry.public_key == view.public_key && !entry.removed,
            // A node without a roster entry sees at least itself.
            None => view.public_key == self.membership.public_key,
        };
        match self.member_state(view, now) {
            _ if !holds => Visibility::Hidden,
            MemberState::Down => Visibility::Suspended,
            _ => Visibility::Alive,
        }
    }

    fn notify_watches(
        &self,
        owner: HostIndex,
        before: &PublishedState,
        was: Visibility,
        now: Instant,
    ) {
        let view = &self.views[&owner];
        let is = self.visibility(view, now);
        if was == is && std::ptr::eq(before, Arc::as_ptr(&view.state)) {
            return;
        }
        if let Some(hub) = &self.instances {
            for id in before.instances.keys() {
                let kept = is != Visibility::Hidden && view.state.instances.contains_key(id);
                if was != Visibility::Hidden && !kept {
                    match self.find_instance(id, now) {
                        Some(other) => hub.upsert(id.clone(), other),
                        None => hub.remove(id),
                    }
                }
            }
            for (id, instance) in &view.state.instances {
                if let Some(shown) = visible_instance(instance, is) {
                    hub.upsert(id.clone(), shown);
                }
            }
        }
        if let Some(hub) = &self.records {
            for key in before.records.keys() {
                let kept = is != Visibility::Hidden && view.state.records.contains_key(key);
                if was != Visibility::Hidden && !kept {
                    hub.remove(&(view.node, key.clone()));
                }
            }
            for (key, record) in visible_records(view, is) {
                hub.upsert(key, record);
            }
        }
    }

    /// Notifies member watches of the current holder of an address.
    fn notify_member_at(&self, node: NodeAddr, now: Instant) {
        let Some(hub) = &self.members else { return };
        let member = self.roster.holder(node).and_then(|entry| {
            let mut views = self.views.values();
            let view = views.find(|view| view.public_key == entry.public_key);
            self.member(entry, view, now)
        });
        match member {
            Some(member) => hub.upsert(node, member),
            None => hub.remove(&node),
        }
    }

    /// Notifies member watches of a node.
    fn notify_member(&self, owner: HostIndex, now: Instant) {
        let Some(hub) = &self.members else { return };
        let view = &self.views[&owner];
        let Some(entry) = self.roster.holder(view.node) else {
            return hub.remove(&view.node);
        };
        if entry.public_key == view.public_key {
            match self.member(entry, Some(view), now) {
                Some(member) => hub.upsert(entry.node, member),
                None => hub.remove(&entry.node),
            }
        }
    }

    /// Returns the holder of an address as a member, or `None` if it left.
    fn member(&self, entry: &RosterEntry, view: Option<&PeerView>, now: Instant) -> Option<Member> {
        let member =
            Member::new(entry.node, entry.name.clone(), entry.role).with_endpoint(entry.endpoint);
        Some(match view {
            Some(view) if view.state.has_left => return None,
            Some(view) => member
                .with_endpoint(view.state.endpoint.or(entry.endpoint))
                .state(self.member_state(view, now))
                .reachable(!self.is_indirect(view, now)),
            None => member.state(MemberState::Down).reachable(false),
        })
    }

    fn find_instance(&self, id: &InstanceId, now: Instant) -> Option<Instance> {
        self.views.values().find_map(|view| {
            visible_instance(view.state.instances.get(id)?, self.visibility(view, now))
        })
    }

    /// Returns all members, including this node.
    pub(super) fn all_members(&self, now: Instant) -> BTreeMap<NodeAddr, Member> {
        let by_identity: BTreeMap<NodePublicKey, &PeerView> = self
            .views
            .values()
            .map(|view| (view.public_key, view))
            .collect();
        self.roster
            .holders()
            .filter_map(|entry| {
                let view = by_identity.get(&entry.public_key).copied();
                Some((entry.node, self.member(entry, view, now)?))
            })
            .collect()
    }

    /// Iterates over the other members that are alive.
    pub(super) fn alive_peers(&self, now: Instant) -> impl Iterator<Item = (HostIndex, NodeAddr)> {
        self.views
            .iter()
            .filter(|(owner, _)| **owner != self.host)
            .filter_map(move |(owner, view)| match self.visibility(view, now) {
                Visibility::Alive => Some((*owner, view.node)),
                Visibility::Hidden | Visibility::Suspended => None,
            })
    }

    fn is_indirect(&self, view: &PeerView, now: Instant) -> bool {
        view.indirect_since
            .is_some_and(|since| now - since >= DOWN_AFTER)
    }

    /// Returns all instances, regardless of their health.
    pub(super) fn all_instances(&self, now: Instant) -> BTreeMap<InstanceId, Instance> {
        let mut all = BTreeMap::new();
        for view in self.views.values() {
            let visibility = self.visibility(view, now);
            for (id, instance) in &view.state.instances {
                if let Some(shown) = visible_instance(instance, visibility) {
                    all.entry(id.clone()).or_insert(shown);
                }
            }
        }
        all
    }

    /// Returns the healthy instances of a service, sorted by id.
    pub(super) fn lookup(&self, service: &ServiceName, now: Instant) -> Vec<Instance> {
        let mut found = BTreeMap::new();
        let is_alive = |view: &&PeerView| self.visibility(view, now) == Visibility::Alive;
        for view in self.views.values().filter(is_alive) {
            for (id, instance) in &view.state.instances {
                if instance.service == *service && instance.health == Health::Passing {
                    found.entry(id).or_insert(instance);
                }
            }
        }
        found.into_values().cloned().collect()
    }

    pub(super) fn instance_hub(&mut self, now: Instant) -> WatchHub<InstanceId, Instance> {
        if let Some(hub) = &self.instances {
            return hub.clone();
        }
        let hub = WatchHub::new();
        hub.replace(self.all_instances(now));
        self.instances.insert(hub).clone()
    }

    pub(super) fn member_hub(&mut self, now: Instant) -> WatchHub<NodeAddr, Member> {
        if let Some(hub) = &self.members {
            return hub.clone();
        }
        let hub = WatchHub::new();
        hub.replace(self.all_members(now));
        self.members.insert(hub).clone()
    }

    pub(super) fn record_hub(&mut self, now: Instant) -> WatchHub<(NodeAddr, RecordKey), Record> {
        if let Some(hub) = &self.records {
            return hub.clone();
        }
        let hub = WatchHub::new();
        let records = |view| visible_records(view, self.visibility(view, now));
        hub.replace(self.views.values().flat_map(records).collect());
        self.records.insert(hub).clone()
    }

    /// Notifies the watches of members that exceeded a failure detection timeout.
    pub(super) fn detect_failures(&mut self, now: Instant) {
        for (owner, view) in &self.views {
            // Repeated notifications have no effect, because the hubs compare values.
            if self.visibility(view, now) == Visibility::Suspended {
                self.notify_watches(*owner, &view.state, Visibility::Alive, now);
            }
            if view.unreachable_since.is_some() || view.indirect_since.is_some() {
                self.notify_member(*owner, now);
            }
        }
    }
}

impl Drop for DiscoveryProcess {
    /// Closes all watches.
    fn drop(&mut self) {
        if let Some(hub) = &self.instances {
            hub.close();
        }
        if let Some(hub) = &self.members {
            hub.close();
        }
        if let Some(hub) = &self.records {
            hub.close();
        }
    }
}

fn visible_instance(instance: &Instance, visibility: Visibility) -> Option<Instance> {
    match visibility {
        Visibility::Hidden => None,
        Visibility::Alive => Some(instance.clone()),
        Visibility::Suspended => Some(instance.clone().health(Health::Suspended)),
    }
}

fn visible_records(
    view: &PeerView,
    visibility: Visibility,
) -> impl Iterator<Item = ((NodeAddr, RecordKey), Record)> {
    let records = (visibility != Visibility::Hidden).then_some(&view.state.records);
    records.into_iter().flatten().map(move |(key, value)| {
        let record = Record::new(value.clone()).suspended(visibility == Visibility::Suspended);
        ((view.node, key.clone()), record)
    })
}
