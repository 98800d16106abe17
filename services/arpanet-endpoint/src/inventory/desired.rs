//! Replicates the [desired states](DesiredState) of services.
//!
//! The writer of a change publishes the whole state in its inventory, which all nodes store. A reader merges the copies of all
//! inventories. A node withdraws a copy that another one includes, and adopts those of a node that is down or has lost them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::discovery::MemberState;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use super::{Inventories, StoredState};
use crate::docker::{ContainerIdBuf, labels};
use crate::error::Result;
use crate::model::{
    AnyContainer, Caller, Capability, ContainerSummary, DesiredState, DesiredStates, Place,
    RunState, ServiceId, Vanished, by_service, merge_states, replica_name,
};
use crate::transport::{Node, Nodes, peer_requests};

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The number of live nodes that adopt the copies of one that is down. A node that joins meanwhile gets them from these.
const ADOPTERS: usize = 2;
/// The number of removed services that a node remembers. An older backup can bring an earlier one back.
const MAX_TOMBSTONES: usize = 512;

peer_requests! {
    /// Returns the desired state of a service, with all changes that the node knows.
    GET "services/state" since DESIRED_STATE: GetDesiredState(service: String) -> DesiredState;
}

fn copies_of(node: &Node) -> impl Iterator<Item = &DesiredState> {
    node.inventory
        .iter()
        .flat_map(|inventory| inventory.desired.values())
}

/// Whether each container of the cluster is in an inventory. Otherwise, no replica counts as missing.
fn are_all_known(nodes: &Nodes) -> bool {
    nodes.iter().all(|node| node.inventory.is_some())
}

fn stand_in_id(state: &DesiredState, number: u32) -> String {
    hex::encode(Sha256::digest(format!("{} {number}", state.name)))
}

/// Describes a missing replica as a stopped container, which a client can replace or remove.
///
/// Its node is that of the last deploy, or else the `local` one.
pub(super) fn stand_in(state: &DesiredState, number: u32, local: NodeAddr) -> Option<Vanished> {
    let (revision, (project, service)) = (state.current(), state.name.split_once('/')?);
    let id = stand_in_id(state, number);
    let mut all_labels = json!({
        labels::PROJECT: project,
        labels::SERVICE: service,
        labels::NUMBER: number.to_string(),
        labels::ONE_OFF: "False",
        labels::CONFIG_HASH: id,
        labels::ID: id,
    });
    if state.versions.is_applied {
        all_labels[arpanet_core::label::REVISION] = id.as_str().into();
    }
    let container = ContainerSummary {
        id: ContainerIdBuf(id.clone()),
        name: replica_name(&state.versions.name_pattern, number),
        image: revision.map(|own| own.image.clone()).unwrap_or_default(),
        created: revision
            .and_then(|own| own.deployed_at.try_into().ok())
            .unwrap_or_default(),
        is_running: false,
        labels: all_labels.into(),
        data: None,
        details: None,
    };
    Some(Vanished {
        id,
        node: revision.map_or(local, |own| own.node),
        node_name: String::new(),
        is_given_up: false,
        container,
    })
}

impl Inventories {
    /// Whether the cluster has desired states. A node of an earlier release would change containers without them.
    pub(crate) fn has_desired_states(&self) -> bool {
        self.site.nodes().all_have(Capability::DESIRED_STATE)
    }

    fn merge_desired(&self, own: &StoredState, service: &ServiceId) -> DesiredState {
        let (nodes, mut state) = (self.site.nodes(), DesiredState::new(service));
        let others = self.others(&nodes).map(|(_, other)| &other.desired);
        for states in others.chain([&own.desired]) {
            if let Some(copy) = states.get(&state.name) {
                state.merge(copy);
            }
        }
        state
    }

    /// Returns the desired state of a service. It is empty unless the cluster [has such states](Self::has_desired_states).
    pub(crate) fn desired(&self, service: &ServiceId) -> DesiredState {
        match self.has_desired_states() {
            true => self.merge_desired(&self.own(), service),
            false => DesiredState::new(service),
        }
    }

    /// Returns the desired states of all services, also while they are suspended.
    pub(crate) fn all_desired(&self) -> DesiredStates {
        let (nodes, own) = (self.site.nodes(), self.own());
        let others = self
            .others(&nodes)
            .flat_map(|(_, other)| other.desired.values());
        merge_states(others.chain(own.desired.values()))
    }

    /// Returns the containers that belong to the desired state of a service, except for those that count as removed.
    pub(crate) fn replicas_of<'a>(
        &self,
        nodes: &'a Nodes,
        service: &ServiceId,
    ) -> Vec<&'a ContainerSummary> {
        let removals = self.removals();
        let own = nodes
            .containers()
            .filter(|known| known.is_in_unit(service) && known.managed_service().is_some());
        own.filter(|known| !removals.covers(*known)).collect()
    }

    /// Same as [`replicas_of`](Self::replicas_of), for all services by their names.
    pub(crate) fn all_replicas<'a>(
        &self,
        nodes: &'a Nodes,
    ) -> BTreeMap<String, Vec<&'a ContainerSummary>> {
        let removals = self.removals();
        by_service(nodes.containers().filter(|known| !removals.covers(*known)))
    }

    /// Whether each inventory has all containers that a command has announced, so that a difference is no delay.
    pub(crate) fn are_current(&self) -> bool {
        let nodes = self.site.nodes();
        let is_current = |node: &Node| {
            node.engine.is_none() || node.has_current_inventory() || node.is(|info| info.is_stopped)
        };
        self.has_desired_states() && are_all_known(&nodes) && nodes.iter().all(is_current)
    }

    /// Changes the desired state of a service. Returns when this node has stored the change, and all live ones have received it.
    ///
    /// Does nothing unless the cluster [has desired states](Self::has_desired_states).
    pub(crate) async fn change_desired(
        &self,
        service: &ServiceId,
        change: impl Fn(&mut DesiredState),
    ) -> Result<()> {
        let mut changed = self.desired(service);
        let earlier = changed.clone();
        change(&mut changed);
        if changed == earlier || !self.has_desired_states() {
            return Ok(());
        }
        // Another task can be faster, so the change is made again under the lock.
        let write = |own: &mut StoredState| {
            let mut state = self.merge_desired(own, service);
            change(&mut state);
            Arc::make_mut(&mut own.desired).insert(state.name.clone(), state);
        };
        self.change(write).await
    }

    /// Records a client's start or stop of a container. A failure is only logged, because a full disk must not prevent that request.
    pub(crate) async fn note_run_state(
        &self,
        container: &(dyn AnyContainer + Sync),
        state: RunState,
    ) {
        if let Some(service) = container.managed_service() {
            let change = |desired: &mut DesiredState| {
                // A replica that a deploy adds can still be rolled back. The others must all be adopted at once.
                let is_established =
                    container.place() == Place::Current && Caller::of(container.labels()).is_some();
                match is_established
                    && !desired.versions.is_suspended
                    && !container.labels().is_applied()
                    && desired.can_adopt(container)
                {
                    true => desired.adopt(container, state),
                    false => desired.set_run_state(container.number(), state),
                }
            };
            log_failure(self.change_desired(&service, change).await);
        }
    }

    /// Records that a client has removed a container, unless its replica has another one. A failure is only logged.
    pub(crate) async fn note_client_removal(&self, container: &(dyn AnyContainer + Sync)) {
        let Some(service) = container.managed_service() else {
            return;
        };
        let nodes = self.site.nodes();
        let mut remaining = self.replicas_of(&nodes, &service);
        remaining.retain(|other| other.id != container.id());
        if remaining
            .iter()
            .all(|other| other.number() != container.number())
        {
            let remove = |desired: &mut DesiredState| {
                desired.remove_replica(container);
                if remaining.is_empty() && desired.numbers().next().is_none() {
                    desired.remove();
                }
            };
            log_failure(self.change_desired(&service, remove).await);
        }
    }

    /// Returns a [stand-in](stand_in) for each replica that should run, and has no container.
    pub(crate) fn missing_replicas(&self) -> Vec<Vanished> {
        let nodes = self.site.nodes();
        if !self.has_desired_states() || !are_all_known(&nodes) {
            return Vec::new();
        }
        let (replicas, mut missing) = (self.all_replicas(&nodes), Vec::new());
        for (name, state) in &self.all_desired() {
            // Compose stops and removes a stand-in after it has created the successor.
            let replaces_stand_in = |known: &ContainerSummary| {
                let is_stand_in = |start| stand_in_id(state, known.number()).starts_with(start);
                known.predecessor().is_some_and(is_stand_in)
            };
            let containers = replicas.get(name).into_iter().flatten();
            let present = containers.filter(|known| !replaces_stand_in(known));
            for number in state.missing(present.map(|known| known.number())) {
                missing.extend(stand_in(state, number, self.site.local.node));
            }
        }
        missing
    }

    /// Adopts those `earlier` copies of another node that no inventory includes any more, because it has left, or was restored from a backup.
    pub(super) async fn adopt_lost(self: Arc<Self>, earlier: Vec<DesiredState>) {
        let is_lost = |copy: &&DesiredState| {
            let state = self.merge_desired(&self.own(), &copy.service());
            // A restored node can publish the state that a tombstone cancels only after it has lost that tombstone.
            !state.includes(copy) && (copy.exists() || state.exists() || !self.has_expired(copy))
        };
        let lost = Vec::from_iter(earlier.iter().filter(is_lost));
        if !lost.is_empty() {
            let adopt = |own: &mut StoredState| {
                own.desired = merge_states(own.desired.values().chain(lost)).into()
            };
            log_failure(self.change(adopt).await);
        }
    }

    /// Whether the cluster has so many later tombstones that a node can have dropped this one on purpose.
    fn has_expired(&self, tombstone: &DesiredState) -> bool {
        let is_later =
            |other: &DesiredState| !other.exists() && other.versions >= tombstone.versions;
        self.all_desired().into_values().filter(is_later).count() >= MAX_TOMBSTONES
    }

    /// Returns the copies that this node should publish, given those that it does.
    fn review_copies(&self, own: &DesiredStates) -> DesiredStates {
        let (site, nodes) = (&self.site, self.site.nodes());
        let (local, mut copies) = (site.local.node, own.clone());
        let others = nodes.iter().filter(|node| node.address != local);
        let (live, down): (Vec<_>, Vec<_>) = others.clone().partition(|node| node.engine.is_some());
        if live.iter().filter(|node| node.address < local).count() < ADOPTERS {
            let is_away = |node: &&&Node| {
                site.cluster
                    .downtime(node.address)
                    .is_none_or(|time| time >= MemberState::RESTART_TIME)
            };
            let orphans = down.iter().filter(is_away).flat_map(|node| copies_of(node));
            copies = merge_states(own.values().chain(orphans));
        }
        if copies.is_empty() {
            return copies;
        }
        let foreign = Vec::from_iter(others.flat_map(copies_of));
        let merged = merge_states(foreign.into_iter().chain(copies.values()));
        let containers = self.all_replicas(&nodes);
        let (is_active, is_current) = (self.has_desired_states(), self.are_current());
        copies.retain(|name, copy| {
            let mut state = merged[name].clone();
            state.note_overruled(copy);
            if !is_active && state.exists() {
                state.suspend();
            } else if is_current {
                drop_idle_replicas(&mut state, containers.get(name).map_or(&[], Vec::as_slice));
            }
            if state != merged[name] {
                *copy = state;
            }
            // Of two equal copies, that of the lower address stays.
            let replaces = |node: &&Node| {
                let inventory = node.inventory.as_ref();
                let theirs = inventory.and_then(|inventory| inventory.desired.get(name));
                theirs.is_some_and(|theirs| {
                    theirs.includes(copy) && (theirs != copy || node.address < local)
                })
            };
            !live.iter().any(replaces)
        });
        // A tombstone stays as long as a node has a copy that it must cancel.
        let all = nodes.iter().flat_map(copies_of);
        let in_use = BTreeSet::from_iter(all.filter(|copy| copy.exists()).map(|copy| &copy.name));
        let is_unused = |copy: &&DesiredState| !copy.exists() && !in_use.contains(&copy.name);
        let mut tombstones = Vec::from_iter(copies.values().filter(is_unused).cloned());
        tombstones.sort_by(|a, b| b.versions.cmp(&a.versions));
        for tombstone in tombstones.iter().skip(MAX_TOMBSTONES) {
            copies.remove(&tombstone.name);
        }
        copies
    }
}

/// Drops the replicas that need not run and have no container, as after a prune.
fn drop_idle_replicas(state: &mut DesiredState, containers: &[&ContainerSummary]) {
    let existed = state.exists();
    for number in Vec::from_iter(state.numbers()) {
        if !state.should_run(number) && containers.iter().all(|known| known.number() != number) {
            state.set_run_state(number, RunState::Removed);
        }
    }
    if existed && containers.is_empty() && (!state.exists() || state.versions.is_suspended) {
        state.remove();
    }
}

fn log_failure(result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "could not store the desired state of a service");
    }
}

/// Keeps the copies of this node current.
pub(super) async fn follow(inventories: Arc<Inventories>) {
    let mut changes = inventories.major_changes.subscribe();
    loop {
        let own = inventories.own();
        if inventories.review_copies(&own.desired) != *own.desired {
            let review = |own: &mut StoredState| {
                own.desired = inventories.review_copies(&own.desired).into()
            };
            log_failure(inventories.change(review).await);
        }
        // The review reads all containers, so the changes of a deploy are handled together.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let _ = timeout(CHECK_INTERVAL, changes.changed()).await;
    }
}
