//! Constructors for worlds with a running cluster.

use std::sync::Arc;

use futures_util::future::try_join_all;

use super::host_ref::HostRef;
use super::world::World;
use arpanet_core::admission::{Admission, Membership, Password, Seed};
use arpanet_core::discovery::Discovery;
use arpanet_core::overlay::{Overlay, PeerSpec};
use arpanet_core::roster::Role;
use arpanet_core::{Cluster, NodeAddr, Result};

/// Password of the simulated clusters.
const PASSWORD: &str = "simulated";

impl World {
    /// Returns a node that uses the backends of a host. It is not yet part of a cluster.
    ///
    /// After [`power_off`](World::power_off) and [`kill_agent`](World::kill_agent), create a new one.
    #[must_use]
    pub fn cluster(&self, host: impl HostRef) -> Cluster {
        let host = self.host(host);
        let info = self.node_info(&host, Role::Server);
        let node = Cluster::builder()
            .node(info.node)
            .name(info.name)
            .overlay(Arc::new(host.overlay()))
            .discovery(Arc::new(host.discovery()))
            .runtime(Arc::new(host.runtime()))
            .prober(Arc::new(host.prober()))
            .admission(Arc::new(host.admission()))
            .store(Arc::new(host.store()))
            .transport(Arc::new(host.calls()))
            .subsystem(Arc::new(host.calls()))
            .build();
        node.unwrap_or_else(|error| unreachable!("a host has all backends of a node: {error}"))
    }

    /// Creates a world with a running cluster of the nodes 0.1, 0.2 and so on.
    ///
    /// The first node boots the cluster. The others join it at the same time, as servers with the password `simulated`.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub async fn with_clusters(count: u16) -> (Self, Vec<Cluster>) {
        let world = Self::new(1);
        match world.join_all(count).await {
            Ok(nodes) => (world, nodes),
            Err(error) => unreachable!("a world without faults forms a cluster: {error}"),
        }
    }

    async fn join_all(&self, count: u16) -> Result<Vec<Cluster>> {
        let password = Password::new(PASSWORD)?;
        let addrs: Vec<NodeAddr> = (1..=count).filter_map(NodeAddr::from_index).collect();
        let nodes: Vec<Cluster> = addrs.iter().map(|node| self.cluster(*node)).collect();
        let Some(first) = nodes.first() else {
            return Ok(nodes);
        };
        first.boot(&password).await?;
        let seed = Seed::new(first.local_node(), self.endpoint(first.local_node()));
        // Each change of the roster costs all members a reconciliation. Concurrent joins share it.
        let joins = nodes[1..].iter();
        try_join_all(joins.map(|node| node.join(&password, Role::Server, seed, false))).await?;
        self.settle().await;
        Ok(nodes)
    }

    /// Creates a world in which only the overlay and discovery of the nodes 0.1, 0.2 and so on run. All nodes are
    /// connected. The first one has the role boot, the others are servers.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub async fn with_nodes(count: u16) -> Self {
        let world = Self::new(1);
        if let Err(error) = world.form(count).await {
            unreachable!("a world without faults forms a cluster: {error}");
        }
        world
    }

    /// Creates the memberships of a cluster with the nodes 0.1, 0.2 and so on, without starting anything. The first one
    /// has the role boot, the others are servers.
    ///
    /// # Errors
    /// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the host of the first node is powered off.
    pub async fn memberships(&self, count: u16) -> Result<Vec<Membership>> {
        let nodes: Vec<NodeAddr> = (1..=count).filter_map(NodeAddr::from_index).collect();
        let Some(first) = nodes.first() else {
            return Ok(Vec::new());
        };
        let password = Password::new(PASSWORD)?;
        let founder = self.node_info(*first, Role::Boot);
        let mut founded = self
            .admission(*first)
            .create_cluster(&password, &founder)
            .await?;
        for node in &nodes[1..] {
            let info = self.node_info(*node, Role::Server);
            founded.roster.merge(self.roster_entry(*node, &info));
        }
        let memberships = nodes.iter().map(|node| {
            let role = if node == first {
                Role::Boot
            } else {
                Role::Server
            };
            Membership::new(
                self.node_info(*node, role),
                self.roster_entry(*node, &founder).public_key,
                founded.cluster,
                founded.key.clone(),
                founded.roster.clone(),
            )
        });
        Ok(memberships.collect())
    }

    async fn form(&self, count: u16) -> Result<()> {
        let mut nodes = Vec::new();
        for membership in self.memberships(count).await? {
            let node = membership.local_node.node;
            self.overlay(node).launch(&membership).await?;
            self.discovery(node).start(&membership).await?;
            nodes.push(node);
        }
        let peers = self.peer_specs();
        for node in &nodes {
            let overlay = self.overlay(*node);
            for peer in peers.iter().filter(|peer| peer.node != *node) {
                overlay.connect(peer.clone()).await?;
            }
        }
        self.settle().await;
        Ok(())
    }

    /// Returns the peer configurations of all nodes with a running overlay, without container addresses.
    #[must_use]
    pub fn peer_specs(&self) -> Vec<PeerSpec> {
        self.shared.with(|state| {
            (0..state.hosts.len())
                .filter_map(|host| {
                    let overlay = state.overlay(host)?;
                    let endpoint = Some(state.hosts[host].endpoint);
                    Some(PeerSpec::new(
                        overlay.node,
                        endpoint,
                        overlay.announcement.clone(),
                    ))
                })
                .collect()
        })
    }
}
