//! Asks all engines for the facts that the placement of a container needs.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use arpanet_core::NodeAddr;
use arpanet_core::application::Applications;
use arpanet_core::cluster::NodeStatus;
use futures_util::future::{join_all, try_join_all};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::creations::Occupant;
use super::lookup::{self, Found};
use super::request::ContainerRequest;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::images::{self, ClusterImage};
use crate::json::Json;
use crate::nodes::{Node, Nodes};
use crate::paths::PathLocation;
use crate::placement::Tie;
use crate::removals::Removals;
use crate::request::ApiRequest;
use crate::volumes::VolumeLocation;
use crate::{labels, networks};

#[derive(Debug)]
pub(super) struct Survey {
    pub(super) entry: NodeAddr,
    /// The socket of the entry node's endpoint.
    pub(super) socket: PathBuf,
    pub(super) started: Instant,
    pub(super) nodes: Arc<Nodes>,
    pub(super) statuses: Vec<NodeStatus>,
    pub(super) applications: Arc<Applications>,
    pub(super) removals: Removals,
    pub(super) occupants: Vec<Occupant>,
    pub(super) image: ClusterImage,
    pub(super) volumes: Vec<VolumeLocation>,
    pub(super) paths: Vec<PathLocation>,
    /// The ties to networks and containers.
    pub(super) ties: Vec<Tie>,
    /// The container that Compose replaces.
    pub(super) predecessor: Option<Found>,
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
            occupants(context, container),
            try_join_all(volumes),
            async { Ok(join_all(paths).await) },
            other_ties(context, container),
            predecessor(context, container),
            async { Ok(context.cluster.nodes().await?) },
        )?;
        // Clients pull the image after this error.
        let missing = || ApiError::not_found(format!("No such image: {}", container.image));
        Ok(Self {
            image: image.ok_or_else(missing)?,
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

    /// Iterates over the nodes that can have containers, and have not responded.
    pub(super) fn unreachable_nodes(&self) -> impl Iterator<Item = &Node> {
        (self.nodes.iter()).filter(|node| self.image.unreachable.contains(&node.address))
    }
}

/// Returns the containers that affect the choice, without the one that Compose is replacing.
///
/// Engines are slow to list many containers, so only ports need their current state. The inventories are enough to spread a service.
async fn occupants(context: &Context, container: &ContainerRequest) -> ApiResult<Vec<Occupant>> {
    let (nodes, mut occupants) = (context.nodes(), Vec::new());
    let counts = |id: &str| (container.predecessor()).is_none_or(|old| !id.starts_with(old));
    if container.ports.is_empty() {
        for node in nodes.iter() {
            for known in node.inventory.iter().flat_map(|it| it.containers.values()) {
                if known.labels[labels::GROUP] == *container.group && counts(&known.id) {
                    occupants.push(occupant(node.address, &json!({"Labels": known.labels})));
                }
            }
        }
    } else {
        let list = ApiRequest::get("/containers/json").param("all", true);
        for (engine, list) in nodes.ask_all(&list).await?.found {
            let listed = list.items().iter().filter(|it| counts(it["Id"].text()));
            occupants.extend(listed.map(|it| occupant(engine.node, it)));
        }
    }
    Ok(occupants)
}

fn occupant(node: NodeAddr, listed: &Value) -> Occupant {
    let label = |name: &str| listed["Labels"][name].text();
    let published = listed["Ports"].items().iter();
    let published = published.map(|port| format!("{}/{}", port["PublicPort"], port["Type"].text()));
    // Compose creates all containers before it starts the first one.
    let planned = label(labels::PORTS).split(',').map(str::to_owned);
    let planned = planned.filter(|_| listed["State"] == "created");
    let id = listed["Labels"].get(labels::ID).unwrap_or(&listed["Id"]);
    Occupant {
        id: id.text().to_owned(),
        node,
        group: label(labels::GROUP).to_owned(),
        project: label(labels::PROJECT).to_owned(),
        ports: published.chain(planned).collect(),
    }
}

/// Returns the ties to networks and containers. Missing ones are left to the engine, which has the usual error.
async fn other_ties(context: &Context, container: &ContainerRequest) -> ApiResult<Vec<Tie>> {
    let (nodes, mut ties) = (context.nodes(), Vec::new());
    for name in &container.networks {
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
            copies.map(|it| it.0.node).collect()
        };
        if !holders.is_empty() && holders.len() < nodes.0.len() {
            ties.push(Tie::new(format!("the network {name}"), holders));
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
            ties.push(Tie::new(object, [found.into_engine()?.node].into()));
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
