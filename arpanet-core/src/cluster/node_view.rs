//! The state of the cluster and of this host's containers, as far as this node knows it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use bytes::Bytes;
use tokio::time::Instant;

use super::app_records::AppRecords;
use super::health::CheckScheduler;
use super::ingress::IngressState;
use super::ipam::{AllocatorState, ClaimState, FixedAddresses, Restarts, SubnetStock};
use super::local_containers::LocalContainers;
use super::networks::BindingState;
use super::reconcile::SharedState;
use super::record;
use super::record_index::RecordIndex;
use super::token_table::TokenTable;
use crate::admission::{ClusterKeys, IpamState};
use crate::discovery::{Instance, Member, MemberState};
use crate::health::ContainerHealth;
use crate::overlay::{Announcement, PeerSpec};
use crate::roster::Roster;
use crate::runtime::{Container, ContainerState};
use crate::watch::Change;
use crate::{AppAddr, ContainerName, InstanceId, NodeAddr};

/// Number of nodes that own addresses of each network, so that it survives the loss of a node.
pub(super) const REPLICA_NODES: usize = 8;

/// The state from all watches, and what users have requested. The reconciler derives everything else from it.
#[derive(Debug, Default)]
pub(super) struct NodeView {
    pub(super) members: BTreeMap<NodeAddr, Member>,
    /// When this process received its first list of members.
    pub(super) started_at: Option<Instant>,
    /// When each node went down or left. Nodes that this process has never seen alive are missing.
    pub(super) down_since: BTreeMap<NodeAddr, Instant>,
    pub(super) records: RecordIndex,
    pub(super) containers: LocalContainers,
    /// Whether the runtime has listed the containers once.
    ///
    /// Until then, the attachments and claims of an earlier process stay in place. Containers can run while their engine is
    /// not available.
    pub(super) containers_known: bool,
    /// Whether the runtime is currently unavailable.
    containers_stale: bool,
    /// Containers that are being created.
    pub(super) starting: BTreeSet<ContainerName>,
    /// Containers that could not be started, and must be removed.
    pub(super) failed_containers: BTreeSet<ContainerName>,
    /// The ids of drained containers, by name.
    pub(super) drained_containers: BTreeMap<ContainerName, String>,
    /// Whether [`Cluster::set_hidden_containers`](super::Cluster::set_hidden_containers) has been called since the start.
    pub(super) hidden_containers_known: bool,
    /// See [`Cluster::set_kept_networks`](super::Cluster::set_kept_networks).
    pub(super) kept_networks: BTreeSet<String>,
    /// Manually registered instances.
    pub(super) registrations: BTreeMap<InstanceId, Instance>,
    /// Registrations that have not been applied yet.
    pub(super) changed_registrations: BTreeSet<InstanceId>,
    /// The part of the IPAM state that is stored with the membership.
    pub(super) ipam: IpamState,
    pub(super) roster: Roster,
    /// The cluster keys, if discovery supports key rotation.
    pub(super) keys: Option<ClusterKeys>,
    pub(super) allocator: AllocatorState,
    pub(super) claims: ClaimState,
    pub(super) fixed_addresses: FixedAddresses,
    /// See [`Cluster::prefer_addresses`](super::Cluster::prefer_addresses).
    pub(super) preferred_addresses: Weak<parking_lot::Mutex<Vec<AppAddr>>>,
    pub(super) restarts: Restarts,
    pub(super) subnets: SubnetStock,
    pub(super) bindings: BindingState,
    pub(super) shared: SharedState,
    pub(super) app_records: AppRecords,
    pub(super) tokens: TokenTable,
    /// The reports about this host that this process has published, by key.
    pub(super) published_reports: BTreeMap<String, Bytes>,
    pub(super) checks: CheckScheduler,
    pub(super) ingress: IngressState,
    /// Members that have changed since the last reconciliation.
    changed_members: BTreeSet<NodeAddr>,
}

impl NodeView {
    pub(super) fn apply_container_change(&mut self, change: Change<ContainerName, Container>) {
        match change {
            Change::Stale => self.containers_stale = true,
            Change::Fresh => self.containers_stale = false,
            Change::Snapshot(containers) => {
                for container in containers.values() {
                    self.restarts.note_container(container);
                }
                self.containers.replace_all(containers);
            }
            Change::Upsert(name, container) => {
                self.restarts.note_container(&container);
                self.containers.insert(name, container);
            }
            Change::Removed(name) => {
                self.restarts.note_removal(&name);
                self.containers.remove(&name);
            }
        }
    }

    /// Must be called after all pending changes of the runtime have been applied.
    pub(super) fn update_containers_known(&mut self) {
        self.containers_known |= !self.containers_stale;
    }

    pub(super) fn apply_member_change(&mut self, change: Change<NodeAddr, Member>) {
        let changed: Vec<NodeAddr> = match &change {
            Change::Snapshot(set) => self.members.keys().chain(set.keys()).copied().collect(),
            Change::Upsert(node, _) | Change::Removed(node) => vec![*node],
            Change::Stale | Change::Fresh => Vec::new(),
        };
        let were_up: Vec<bool> = changed.iter().map(|node| self.is_up(*node)).collect();
        change.apply_to(&mut self.members);
        let now = Instant::now();
        self.started_at.get_or_insert(now);
        for (node, was_up) in changed.into_iter().zip(were_up) {
            if self.is_up(node) {
                self.down_since.remove(&node);
            } else if was_up {
                self.down_since.insert(node, now);
            }
            self.changed_members.insert(node);
        }
    }

    /// Whether a node is a member that is alive or only suspected.
    fn is_up(&self, node: NodeAddr) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.state != MemberState::Down)
    }

    /// Returns the members that have changed since the last call.
    pub(super) fn take_changed_members(&mut self) -> BTreeSet<NodeAddr> {
        std::mem::take(&mut self.changed_members)
    }

    /// Returns the overlay configuration of a node.
    ///
    /// Returns `None` for an unknown node, or if `needs_announcement` is set and the node has not announced its overlay yet.
    pub(super) fn peer_spec(&self, node: NodeAddr, needs_announcement: bool) -> Option<PeerSpec> {
        let member = self.members.get(&node)?;
        let announcement = self
            .records
            .get(node, record::ANNOUNCEMENT_KEY)
            .map(|record| Announcement(record.value.clone()));
        let announcement = match announcement {
            None if needs_announcement => return None,
            other => other.unwrap_or_default(),
        };
        // The record of a new member is about to arrive.
        let node_record = self.records.node_record(node);
        let plugins = node_record.map_or(Some(BTreeSet::new()), |record| record.plugins);
        let peer = PeerSpec::new(node, member.endpoint, announcement).with_plugins(plugins);
        Some(peer.with_allowed_ips(self.routed_addresses(node)))
    }

    /// Returns a container's health, or `None` if it does not run or has no checks.
    pub(crate) fn health(&self, container: &Container) -> Option<ContainerHealth> {
        let running = container.state == ContainerState::Running;
        self.checks.health(container).filter(|_| running)
    }

    /// Returns the health of all running containers with checks.
    pub(super) fn health_by_container(&self) -> BTreeMap<ContainerName, ContainerHealth> {
        self.containers
            .values()
            .filter_map(|container| Some((container.name.clone(), self.health(container)?)))
            .collect()
    }

    pub(super) fn is_alive(&self, node: NodeAddr) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.state == MemberState::Alive)
    }

    /// Whether a node is one of the first [`REPLICA_NODES`] live members.
    pub(super) fn is_replica_node(&self, node: NodeAddr) -> bool {
        let members = self.members.values();
        let mut replicas = members
            .filter(|member| member.state == MemberState::Alive)
            .take(REPLICA_NODES);
        replicas.any(|member| member.node == node)
    }
}
