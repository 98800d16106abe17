//! The facts that the placement of a new container needs.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use arpanet_core::application::Applications;
use arpanet_core::cluster::NodeStatus;
use arpanet_core::network::Network;
use arpanet_core::{AppAddr, NodeAddr};
use tokio::time::Instant;

use super::occupants::Occupant;
use super::placement::Tie;
use super::request::ContainerRequest;
use crate::docker::Container;
use crate::files::paths::PathLocation;
use crate::files::{ProjectFiles, Readiness};
use crate::images::ClusterImage;
use crate::inventory::Found;
use crate::model::Removals;
use crate::transport::{Node, Nodes};
use crate::volumes::VolumeLocation;

/// A tie to a network or to another container.
#[derive(Debug, derive_more::Constructor)]
pub(crate) struct ResolvedTie {
    pub(crate) tie: Tie,
    /// The end of "… runs on NODE, because it". `None` if the tie needs no warning.
    pub(crate) cause: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Survey {
    pub(crate) request: Arc<ContainerRequest>,
    pub(crate) entry: NodeAddr,
    /// The socket of the entry node's endpoint.
    pub(crate) socket: PathBuf,
    pub(crate) started: Instant,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) statuses: Vec<NodeStatus>,
    pub(crate) applications: Arc<Applications>,
    pub(crate) removals: Removals,
    /// By their keys.
    pub(crate) occupants: BTreeMap<String, Occupant>,
    pub(crate) image: ClusterImage,
    /// The images whose files the container mounts, by the names in its request.
    pub(crate) mounted_images: BTreeMap<String, ClusterImage>,
    pub(crate) volumes: Vec<VolumeLocation>,
    pub(crate) paths: Vec<PathLocation>,
    pub(crate) files: ProjectFiles,
    /// The container's networks that all engines have.
    pub(crate) cluster_networks: Vec<Network>,
    pub(crate) ties: Vec<ResolvedTie>,
    pub(crate) predecessor: Option<Found>,
    /// The addresses by which clients can know the predecessor.
    pub(crate) former_addresses: Vec<AppAddr>,
}

impl Survey {
    /// Returns the node and the inspection of the predecessor, unless it is lost.
    pub(super) fn live_predecessor(&self) -> Option<(NodeAddr, &Container)> {
        match &self.predecessor {
            Some(Found::Live(engine, inspected)) => Some((engine.node, inspected)),
            _ => None,
        }
    }

    /// Whether the container gets a copy of a path that has tied its predecessor as a writable mount.
    pub(super) fn is_freed(&self) -> bool {
        let is_copied = |path| matches!(self.files.mounts.get(path), Some(Readiness::Copyable(_)));
        let mounts = self.live_predecessor().map(|(_, old)| old.mounts());
        (mounts.iter().flatten()).any(|mount| mount.is_writable && is_copied(&mount.source))
    }

    /// Whether a node can have containers, and has not responded.
    pub(crate) fn is_unreachable(&self, node: NodeAddr) -> bool {
        self.image.unreachable.contains(&node)
    }

    pub(super) fn unreachable_nodes(&self) -> impl Iterator<Item = &Node> {
        (self.nodes.iter()).filter(|node| self.is_unreachable(node.address))
    }
}
