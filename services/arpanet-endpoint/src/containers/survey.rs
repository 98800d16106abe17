//! Asks all engines for the facts that the placement of a container needs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use arpanet_core::application::Applications;
use arpanet_core::cluster::NodeStatus;
use arpanet_core::network::Network;
use arpanet_core::{AppAddr, NodeAddr};
use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::lookup::{self, Found};
use super::occupants::{self, Occupant};
use super::request::ContainerRequest;
use super::succession;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::files::{ProjectFiles, Readiness};
use crate::images::{self, ClusterImage};
use crate::json::Json;
use crate::nodes::{Node, Nodes};
use crate::paths::PathLocation;
use crate::placement::Tie;
use crate::removals::Removals;
use crate::request::ApiRequest;
use crate::volumes::VolumeLocation;
use crate::{labels, mounts, networks};

#[derive(Debug)]
pub(crate) struct Survey {
    pub(super) entry: NodeAddr,
    /// The socket of the entry node's endpoint.
    pub(super) socket: PathBuf,
    pub(super) started: Instant,
    pub(super) nodes: Arc<Nodes>,
    pub(super) statuses: Vec<NodeStatus>,
    pub(super) applications: Arc<Applications>,
    pub(super) removals: Removals,
    pub(super) occupants: BTreeMap<String, Occupant>,
    pub(super) image: ClusterImage,
    pub(super) volumes: Vec<VolumeLocation>,
    pub(super) paths: Vec<PathLocation>,
    pub(super) files: ProjectFiles,
    /// The container's networks that all engines have.
    pub(super) cluster_networks: Vec<Network>,
    /// The ties to networks and containers, each with its [cause](super::ties::Ties::causes).
    pub(super) ties: Vec<(Tie, Option<String>)>,
    /// The container that Compose replaces.
    pub(super) predecessor: Option<Found>,
    /// The addresses by which clients can know that one.
    pub(super) former_addresses: Vec<AppAddr>,
}

impl Survey {
    /// # Errors
    /// If the name is in use, the image is missing, or something that the container uses is on an unreachable node.
    pub(super) async fn take(context: &Context, container: &ContainerRequest) -> ApiResult<Self> {
        let (started, nodes) = (Instant::now(), context.nodes());
        let volumes = Vec::from_iter(
            container
                .volumes()
                .map(|it| VolumeLocation::find(context, it)),
        );
        let paths = Vec::from_iter(container.paths().map(|it| PathLocation::find(context, it)));
        let (image, (), occupants, volumes, paths, ties, predecessor, statuses) = tokio::try_join!(
            images::resolve(context, &container.image),
            lookup::check_name_is_free(context, &container.name),
            occupants::find(context, container),
            try_join_all(volumes),
            async { Ok(join_all(paths).await) },
            other_ties(context, container),
            predecessor(context, container),
            async { Ok(context.cluster.nodes().await?) },
        )?;
        // Clients pull the image after this error.
        let missing = || ApiError::not_found(format!("No such image: {}", container.image));
        let image = image.ok_or_else(missing)?;
        let (all_labels, binds) = (container.body.field("Labels"), container.paths().cloned());
        let has_new_volume = volumes.iter().any(VolumeLocation::is_new);
        let files =
            ProjectFiles::survey(context, all_labels, binds.collect(), has_new_volume).await;
        let networks = container.networks.iter();
        let former = |it| succession::former_addresses((&context.cluster, &nodes), it);
        Ok(Self {
            former_addresses: predecessor.as_ref().map(former).unwrap_or_default(),
            image,
            files,
            cluster_networks: networks
                .filter_map(|it| context.cluster.engine_network(it))
                .collect(),
            entry: context.local.node,
            socket: context.config.socket.clone(),
            applications: context.cluster.applications(),
            removals: Removals::of(context),
            started,
            nodes,
            statuses,
            occupants,
            volumes,
            paths,
            ties,
            predecessor,
        })
    }

    /// Whether the container gets a copy of a path that has tied its predecessor as a writable mount.
    pub(super) fn is_freed(&self) -> bool {
        let Some(Found::Live(_, inspected)) = &self.predecessor else {
            return false;
        };
        mounts::listed(inspected).iter().any(|old| {
            old.is_writable
                && matches!(
                    self.files.mounts.get(&old.source),
                    Some(Readiness::Copyable(_))
                )
        })
    }

    /// Returns the nodes whose version forwards published ports, and receives them.
    pub(super) fn forwarding_nodes(&self) -> BTreeSet<NodeAddr> {
        let forwards = |node: &&Node| node.info().is_some_and(|it| it.forwards_ports);
        self.nodes
            .iter()
            .filter(forwards)
            .map(|it| it.address)
            .collect()
    }

    /// Iterates over the nodes that can have containers, and have not responded.
    pub(super) fn unreachable_nodes(&self) -> impl Iterator<Item = &Node> {
        (self.nodes.iter()).filter(|node| self.image.unreachable.contains(&node.address))
    }
}

/// Returns the ties to networks and containers. Missing ones are left to the engine, which has the usual error.
async fn other_ties(
    context: &Context,
    container: &ContainerRequest,
) -> ApiResult<Vec<(Tie, Option<String>)>> {
    let (nodes, mut ties) = (context.nodes(), Vec::new());
    for name in &container.networks {
        let mut cause = None;
        let holders: BTreeSet<NodeAddr> = if context.cluster.engine_network(name).is_some() {
            // Podman cannot use the network driver.
            let dockers = nodes
                .iter()
                .filter(|it| it.info().is_none_or(|it| !it.is_podman));
            dockers.map(|node| node.address).collect()
        } else {
            let inspection = ApiRequest::get(format!("/networks/{name}"));
            let found = nodes.ask_all(&inspection).await?.found;
            // Engines retain a removed cluster network for their containers. A bridge with its name is another network.
            let is_retained = found.iter().any(|it| it.1["Driver"] == networks::DRIVER);
            let copies = found
                .iter()
                .filter(|it| !is_retained || it.1["Driver"] == networks::DRIVER);
            cause = copies
                .clone()
                .next()
                .map(|(_, copy)| match networks::bridge_feature(copy) {
                    Some(feature) if copy["Driver"] == "bridge" => {
                        format!("uses the network {name}, a bridge of that node with {feature}")
                    }
                    _ => format!("uses the network {name}, which not all nodes have"),
                });
            copies.map(|it| it.0.node).collect()
        };
        if !holders.is_empty() && holders.len() < nodes.0.len() {
            ties.push((Tie::new(format!("the network {name}"), holders), cause));
        }
    }
    for reference in container.containers.iter().chain(container.links.keys()) {
        let found = match lookup::find(context, reference, ApiRequest::get("")).await {
            Err(error) if error.is_not_found() => continue,
            found => found?,
        };
        let name = found.id_and_name().1;
        if !container.reaches_from_any_node(reference, name, found.labels()[labels::SERVICE].text())
        {
            let object = format!("the container {name}");
            let cause = Some(format!("needs {object}"));
            ties.push((Tie::new(object, [found.into_engine()?.node].into()), cause));
        }
    }
    Ok(ties)
}

async fn predecessor(context: &Context, container: &ContainerRequest) -> ApiResult<Option<Found>> {
    let Some(id) = container.predecessor() else {
        return Ok(None);
    };
    Ok(lookup::find(context, id, ApiRequest::get("")).await.ok())
}
