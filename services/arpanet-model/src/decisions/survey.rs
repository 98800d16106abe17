//! The facts that the placement of a new container needs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use arpanet_core::application::Applications;
use arpanet_core::cluster::NodeStatus;
use arpanet_core::network::Network;
use arpanet_core::{AppAddr, NodeAddr};
use serde_json::Value;

use super::placed::PlacedContainer;
use super::placement::Tie;
use super::request::ContainerRequest;
use crate::docker::{Container, ContainerKeyBuf, Json, Mount, Settings, mounts};
use crate::model::{
    Data, Found, Node, Nodes, PathLocation, ProjectFiles, Readiness, Removals, VolumeLocation,
    data_of, stores_data,
};

/// A tie to a network or to another container.
#[derive(Debug, derive_more::Constructor)]
pub struct ResolvedTie {
    pub tie: Tie,
    /// The end of "… runs on NODE, because it". `None` if the tie needs no warning.
    pub cause: Option<String>,
}

/// An image that a new container runs or mounts.
#[derive(Debug)]
pub struct ImageFacts {
    /// The fields of its configuration that affect containers.
    pub settings: Value,
    /// Whether an engine has reported the settings.
    pub is_known: bool,
    /// Whether other nodes can get it by the requested name.
    pub is_portable: bool,
    /// The nodes that have it, each with the id by which its engine knows it, if clients know another one.
    pub aliases: BTreeMap<NodeAddr, Option<String>>,
}

impl ImageFacts {
    pub(super) fn alias_on(&self, node: NodeAddr) -> Option<&str> {
        self.aliases.get(&node)?.as_deref()
    }

    /// Returns the mounts of a container with this image, which adds anonymous volumes.
    pub fn mounts_with(&self, settings: &Settings) -> Vec<Mount> {
        let mut mounts = settings.mounts();
        mounts::add_anonymous(&mut mounts, &self.settings["Volumes"]);
        mounts
    }

    /// Whether the engine runs a health check in a container with this image. The result is `true` if that is unknown.
    pub(crate) fn has_engine_check_with(&self, settings: &Settings) -> bool {
        let kind = [&settings.json, &self.settings]
            .into_iter()
            .find_map(|config| config.field("Healthcheck").field("Test").texts().next());
        kind.map_or(!self.is_known, |kind| kind != "NONE")
    }
}

#[derive(Debug)]
pub struct Survey {
    pub request: Arc<ContainerRequest>,
    pub entry: NodeAddr,
    /// The socket of the entry node's endpoint.
    pub socket: PathBuf,
    pub started: Instant,
    pub nodes: Nodes,
    /// The nodes that have not responded.
    pub unreachable: BTreeSet<NodeAddr>,
    pub statuses: Vec<NodeStatus>,
    pub applications: Arc<Applications>,
    pub removals: Removals,
    /// By their keys.
    pub placed_containers: BTreeMap<ContainerKeyBuf, PlacedContainer>,
    pub image: ImageFacts,
    /// The images whose files the container mounts, by the names in its request.
    pub mounted_images: BTreeMap<String, ImageFacts>,
    pub volumes: Vec<VolumeLocation>,
    pub paths: Vec<PathLocation>,
    pub files: ProjectFiles,
    /// The node with the originals of these files. That is the entry node, unless it stands in for an unreachable one.
    pub file_source: NodeAddr,
    /// The container's networks that all engines have.
    pub cluster_networks: Vec<Network>,
    pub ties: Vec<ResolvedTie>,
    /// The container that the new one replaces.
    pub predecessor: Option<Found>,
    /// Whether the predecessor is the leader of its group.
    pub replaces_leader: bool,
    /// The addresses by which clients can know the predecessor.
    pub former_addresses: Vec<AppAddr>,
}

impl Survey {
    /// Returns the data of the new container, with the anonymous volumes of its image.
    pub(super) fn data(&self) -> Vec<Data> {
        let mounts = self.image.mounts_with(&self.request.settings);
        data_of(&mounts, self.request.labels())
    }

    /// Whether the new container [stores data](stores_data).
    pub(super) fn stores_data(&self) -> bool {
        let mounts = self.image.mounts_with(&self.request.settings);
        stores_data(&mounts, self.request.labels())
    }

    /// Returns the node and the inspection of the predecessor, unless it is lost.
    pub(super) fn live_predecessor(&self) -> Option<(NodeAddr, &Container)> {
        match &self.predecessor {
            Some(Found::Live(link, inspected)) => Some((link.node, inspected)),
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
    pub fn is_unreachable(&self, node: NodeAddr) -> bool {
        self.unreachable.contains(&node)
    }

    pub(super) fn unreachable_nodes(&self) -> impl Iterator<Item = &Node> {
        (self.nodes.iter()).filter(|node| self.is_unreachable(node.address))
    }
}
