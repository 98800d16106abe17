//! The status of the cluster as seen by one node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Cluster, NodeLabels, NodeResources};
use crate::admission::Membership;
use crate::discovery::{Instance, MemberState, Selector};
use crate::health::ContainerHealth;
use crate::overlay::PeerState;
use crate::roster::Role;
use crate::runtime::Container;
use crate::watch::Change;
use crate::{AppAddr, Claim, ContainerName, NodeAddr, NodeName, Result};

/// The status of a node, from discovery and the overlay.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's address.
    pub address: NodeAddr,
    /// The node's name.
    pub name: NodeName,
    /// The node's role.
    pub role: Role,
    /// The state of its membership.
    pub state: MemberState,
    /// The software version, once the node has published it.
    pub version: Option<String>,
    /// The underlay endpoint.
    pub endpoint: Option<SocketAddr>,
    /// The state of the overlay connection. `None` for the local node.
    pub connection: Option<PeerState>,
    /// The last measured round-trip time. `None` while the node or the connection to it is down.
    pub round_trip: Option<Duration>,
    /// The MTU of the path to the node, in bytes, if it is less than the MTU of the overlay.
    pub path_mtu: Option<u16>,
    /// See [`PeerStatus::loss_percent`](crate::overlay::PeerStatus::loss_percent).
    #[serde(default)]
    pub loss_percent: u8,
    /// Whether the node is drained. Lookups do not return its instances.
    #[serde(default)]
    pub drained: bool,
    /// Whether the node was drained with [`Cluster::drain_and_close_ingress`].
    #[serde(default)]
    pub has_closed_ingress: bool,
    /// The node's labels; see [`Cluster::update_labels`].
    #[serde(default)]
    pub labels: NodeLabels,
    /// The capacity and use that the node has published last.
    #[serde(default)]
    pub resources: Option<NodeResources>,
}

impl NodeStatus {
    /// The [`loss_percent`](Self::loss_percent) from which TCP connections stall.
    pub const HIGH_LOSS_PERCENT: u8 = 10;
}

/// All registered instances.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CatalogSnapshot {
    /// Instances of any health, sorted by id.
    pub instances: Vec<Instance>,
    /// Whether discovery is unreachable, and the instances are the last known ones.
    pub is_stale: bool,
}

impl Cluster {
    /// Returns the status of all nodes, including this one, sorted by address.
    ///
    /// # Errors
    /// Those of discovery and the overlay, and [`Unavailable`](crate::ErrorKind::Unavailable) while this node is not in a
    /// cluster.
    pub async fn nodes(&self) -> Result<Vec<NodeStatus>> {
        let members = self.node.discovery.members().await?;
        let peers = self.node.overlay.peers().await?;
        let view = self.node.view();
        Ok(members
            .into_iter()
            .map(|member| {
                let peer = peers.iter().find(|peer| peer.node == member.node);
                let responding = peer.filter(|peer| {
                    member.state != MemberState::Down && peer.state != PeerState::Down
                });
                let node_record = view.records.node_record(member.node);
                NodeStatus {
                    address: member.node,
                    name: member.name,
                    role: member.role,
                    state: member.state,
                    version: node_record.map(|node_record| node_record.version),
                    endpoint: member
                        .endpoint
                        .or_else(|| peer.and_then(|peer| peer.endpoint)),
                    connection: peer.map(|peer| peer.state),
                    round_trip: responding.and_then(|peer| peer.round_trip),
                    path_mtu: peer.and_then(|peer| peer.path_mtu),
                    loss_percent: responding.map_or(0, |peer| peer.loss_percent),
                    drained: view.is_drained(member.node),
                    has_closed_ingress: view.has_closed_ingress(member.node),
                    labels: view.labels(member.node),
                    resources: view.resources(member.node),
                }
            })
            .collect())
    }

    /// Returns the time since a node went down or left.
    ///
    /// Returns `None` if the node is up, or if it has not been up during the [`uptime`](Self::uptime) of this node.
    #[must_use]
    pub fn downtime(&self, node: NodeAddr) -> Option<Duration> {
        Some(self.node.view().down_since.get(&node)?.elapsed())
    }

    /// Returns the time since this process began to watch the members, or `None` before its start.
    #[must_use]
    pub fn uptime(&self) -> Option<Duration> {
        Some(self.node.view().started_at?.elapsed())
    }

    /// Whether a node is [drained](Self::drain).
    #[must_use]
    pub fn is_drained(&self, node: NodeAddr) -> bool {
        self.node.view().is_drained(node)
    }

    /// Returns the DNS domain of the cluster, such as `consul`.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.node.domain
    }

    /// Returns all instances, whether healthy or not. Includes those with the [aliases](Instance::aliases) of containers.
    ///
    /// # Errors
    /// Those of [`Discovery::watch`](crate::Discovery::watch).
    pub async fn catalog(&self) -> Result<CatalogSnapshot> {
        let mut watch = self.node.discovery.watch(Selector::All).await?;
        let mut catalog = CatalogSnapshot::default();
        while let Some(change) = watch.next().await {
            if let Change::Snapshot(set) = change {
                catalog.instances = set.into_values().collect();
                // A stale snapshot is followed by this change immediately.
                catalog.is_stale = matches!(watch.try_next(), Some(Some(Change::Stale)));
                break;
            }
        }
        Ok(catalog)
    }

    /// Returns the instances of [`catalog`](Self::catalog).
    ///
    /// # Errors
    /// Same as [`catalog`](Self::catalog).
    pub async fn instances(&self) -> Result<Vec<Instance>> {
        Ok(self.catalog().await?.instances)
    }

    /// Returns the membership, or `None` while this node is not in a cluster. The store may receive the latest change a
    /// moment later.
    pub async fn membership(&self) -> Option<Membership> {
        let current = self.node.membership.current();
        current.map(|membership| (*membership).clone())
    }

    /// Returns the health of this node's running containers. Containers without checks are not included.
    #[must_use]
    pub fn health(&self) -> BTreeMap<ContainerName, ContainerHealth> {
        self.node.view().health_by_container()
    }

    /// Returns the unhealthy containers' addresses on this node. Their instances receive no traffic.
    #[must_use]
    pub fn unhealthy(&self) -> BTreeMap<Ipv4Addr, ContainerHealth> {
        let local_node = self.node.addr;
        let view = self.node.view();
        let mut unhealthy = BTreeMap::new();
        for container in view.containers.values() {
            let Some(health) = view.health(container).filter(|health| !health.is_passing()) else {
                continue;
            };
            let addresses = Self::container_addresses(container)
                .into_iter()
                .map(AppAddr::ip);
            let plugin = container.spec.plugin.map(|block| local_node.plugin(block));
            unhealthy.extend(addresses.chain(plugin).map(|ip| (ip, health.clone())));
        }
        unhealthy
    }

    /// Returns the claims of other containers that hold addresses of a container of this node.
    ///
    /// A running container is detached from these addresses. A stopped container does not get them at its next start.
    #[must_use]
    pub fn lost_addresses(&self, container: &Container) -> Vec<Claim> {
        self.node.view().lost_addresses(self.node.addr, container)
    }

    /// Whether more than half of all nodes are alive, as seen by this one. Clients and stopped nodes count, and removed ones do not.
    ///
    /// After a partition has been detected, at most one side has a quorum. The detection takes seconds, and finds one node after the
    /// other. So wait until a node's [`downtime`](Self::downtime) has passed a grace period before you replace its containers.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        let view = self.node.view();
        let holders = view.roster.holders().map(|holder| holder.node);
        let nodes: BTreeSet<NodeAddr> = holders.chain(view.members.keys().copied()).collect();
        let alive = nodes.iter().filter(|node| view.is_alive(**node));
        2 * alive.count() > nodes.len()
    }

    /// Returns the members that are not known to be down.
    #[must_use]
    pub fn live_nodes(&self) -> Vec<NodeAddr> {
        let view = self.node.view();
        let members = view.members.values();
        let live = members.filter(|member| member.state != MemberState::Down);
        live.map(|member| member.node).collect()
    }
}
