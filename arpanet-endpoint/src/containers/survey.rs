//! Asks all engines for the facts that the placement of a container needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::cluster::NodeStatus;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::creations::{Creation, Occupant};
use super::lookup::{self, Found};
use super::requirements::Requirements;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::images::{self, ClusterImage};
use crate::json::Json;
use crate::nodes::{Node, Nodes};
use crate::placement::{Candidate, Needs, Preference, Tie};
use crate::request::ApiRequest;
use crate::version::ApiVersion;
use crate::volumes::VolumeLocation;
use crate::{labels, networks};

/// The memory that a new container is assumed to use, until its node has reported the real value.
const ASSUMED_MEMORY_BYTES: u64 = 128 << 20;
/// Time until the inventories have a new container.
const INVENTORY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Survey {
    pub(super) nodes: Arc<Nodes>,
    pub(super) image: ClusterImage,
    pub(super) volumes: Vec<VolumeLocation>,
    pub(super) needs: Needs,
    started: Instant,
    statuses: Vec<NodeStatus>,
    occupants: Vec<Occupant>,
}

impl Survey {
    /// # Errors
    /// If the name is in use, the image is missing, or something that the container uses is on an unreachable node.
    pub(super) async fn take(context: &Context, container: &Requirements) -> ApiResult<Self> {
        let (started, nodes) = (Instant::now(), context.nodes());
        let volumes = container.volumes.iter();
        let volumes = Vec::from_iter(volumes.map(|name| VolumeLocation::find(context, name)));
        let (image, (), occupants, volumes, mut ties, predecessor, statuses) = tokio::try_join!(
            images::resolve(context, &container.image),
            lookup::check_name_is_free(context, &container.name),
            occupants(context, container),
            try_join_all(volumes),
            other_ties(context, container),
            predecessor_node(context, container),
            async { Ok(context.cluster.nodes().await?) },
        )?;
        // Clients pull the image after this error.
        let missing = || ApiError::not_found(format!("No such image: {}", container.image));
        let image = image.ok_or_else(missing)?;
        for volume in &volumes {
            let object = format!("the volume {}", volume.name);
            ties.extend(volume.node().map(|node| Tie::new(object, [node].into())));
        }
        if let Some(path) = container.paths.first() {
            let object = format!("the entry node's path {path}");
            ties.push(Tie::new(object, [context.local.node].into()));
        }
        if !image.is_portable() {
            let object = format!("the image {}", container.image);
            ties.push(Tie::new(object, image.holders()));
        }
        let needs = Needs {
            constraint: container.constraint.clone(),
            ties,
            preferences: preferences(context, container, &volumes, predecessor),
        };
        Ok(Self {
            occupants,
            nodes,
            image,
            volumes,
            needs,
            started,
            statuses,
        })
    }

    pub(super) fn candidates(
        &self,
        container: &Requirements,
        version: Option<ApiVersion>,
        creations: &[Creation],
    ) -> Vec<Candidate> {
        // The occupants include the earlier creations, unless these were removed since.
        let delay = match container.ports.is_empty() {
            true => INVENTORY_DELAY,
            false => Duration::ZERO,
        };
        let unlisted = (creations.iter())
            .filter(|it| it.completed.is_none_or(|at| at + delay >= self.started))
            .map(|it| &it.occupant);
        let occupants = self.occupants.iter().chain(unlisted);
        let occupants: BTreeMap<&str, &Occupant> = occupants.map(|it| (&*it.id, it)).collect();
        let candidate = |node: &Node| {
            let mut candidate = Candidate::new(node.address, &node.name);
            let status = self.statuses.iter().find(|it| it.address == node.address);
            let here = occupants.values().filter(|it| it.node == node.address);
            candidate.instances = here
                .clone()
                .filter(|it| it.group == container.group)
                .count();
            let port = here.flat_map(|it| conflicting_ports(container, it)).next();
            let is_drained = status.is_some_and(|status| status.drained);
            candidate.obstacle = (self.obstacle(node, version))
                .or_else(|| is_drained.then(|| "is drained".to_owned()))
                .or_else(|| port.map(|port| format!("already uses the port {port}")));
            candidate.labels = status.map(|it| it.labels.clone()).unwrap_or_default();
            let memory = status.and_then(|it| it.resources).unwrap_or_default();
            let recent = creations
                .iter()
                .filter(|it| it.occupant.node == node.address);
            let used = memory.memory_used_bytes + ASSUMED_MEMORY_BYTES * recent.count() as u64;
            candidate.free_memory = memory.memory_bytes.saturating_sub(used);
            candidate
        };
        self.nodes.iter().map(candidate).collect()
    }

    /// Returns what resolves ties to different nodes, if the container has such ties.
    pub(super) fn remedy(&self, container: &Requirements, entry: NodeAddr) -> Option<String> {
        let ties = &self.needs.ties;
        let has_all = |node: &Node| ties.iter().all(|tie| tie.nodes.contains(&node.address));
        if self.nodes.iter().any(has_all) {
            return None;
        }
        let homes = BTreeSet::from_iter(self.volumes.iter().filter_map(VolumeLocation::node));
        let home = self.nodes.0.get(homes.first().unwrap_or(&entry))?;
        let name = &home.name;
        if homes.len() > 1 {
            Some("copy the data of the volumes to one node".to_owned())
        } else if home.address != entry && !container.paths.is_empty() {
            Some(format!("run the command on {name}"))
        } else if !container.containers.is_empty() || !container.links.is_empty() {
            Some(format!(
                "give the containers that it needs the label arpanet.node={name}"
            ))
        } else {
            None
        }
    }

    fn obstacle(&self, node: &Node, version: Option<ApiVersion>) -> Option<String> {
        if node.engine.is_none() || self.image.unreachable.contains(&node.address) {
            return Some(node.absence().to_owned());
        }
        let (info, architecture) = (node.info()?, self.image.architecture());
        if let Some(version) = version.filter(|version| !info.api.contains(*version)) {
            Some(format!(
                "accepts the API versions {}, not {version}",
                info.api
            ))
        } else if self.image.is_on(node.address) || architecture.is_empty() {
            None
        } else {
            (info.architecture != architecture).then(|| {
                format!(
                    "has the architecture {}, not {architecture}",
                    info.architecture
                )
            })
        }
    }
}

/// Returns the containers that affect the choice, without the one that Compose is replacing.
///
/// Engines are slow to list many containers, so only ports need their current state. The inventories are enough to spread a service.
async fn occupants(context: &Context, container: &Requirements) -> ApiResult<Vec<Occupant>> {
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

/// Another service of the same project does not count: Compose can be about to replace it.
fn conflicting_ports<'a>(
    container: &'a Requirements,
    other: &'a Occupant,
) -> impl Iterator<Item = &'a String> {
    let is_same_project = !container.project.is_empty() && other.project == container.project;
    let counts = !is_same_project || other.group == container.group;
    (container.ports.intersection(&other.ports)).filter(move |_| counts)
}

/// Returns the ties to networks and containers. Missing ones are left to the engine, which has the usual error.
async fn other_ties(context: &Context, container: &Requirements) -> ApiResult<Vec<Tie>> {
    let (nodes, mut ties) = (context.nodes(), Vec::new());
    for name in &container.networks {
        let holders: BTreeSet<NodeAddr> = if networks::cluster_id(context, name).is_some() {
            // Podman cannot use the network driver.
            let dockers = nodes
                .iter()
                .filter(|it| it.info().is_none_or(|it| !it.is_podman));
            dockers.map(|node| node.address).collect()
        } else {
            let inspection = ApiRequest::get(format!("/networks/{name}"));
            let found = nodes.ask_all(&inspection).await?.found;
            found.iter().map(|it| it.0.node).collect()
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

/// # Errors
/// 503 if the predecessor is lost with its data.
async fn predecessor_node(
    context: &Context,
    container: &Requirements,
) -> ApiResult<Option<NodeAddr>> {
    let Some(id) = container.predecessor() else {
        return Ok(None);
    };
    match lookup::find(context, id, ApiRequest::get("")).await {
        Ok(Found::Live(engine, _)) => Ok(Some(engine.node)),
        Ok(Found::Lost(node, lost)) => match lost.data {
            Some(data) => Err(node.unreachable(&format!("{data} of {} is", lost.name))),
            None => Ok(None),
        },
        Err(_) => Ok(None),
    }
}

fn preferences(
    context: &Context,
    container: &Requirements,
    volumes: &[VolumeLocation],
    predecessor: Option<NodeAddr>,
) -> Vec<Preference> {
    let (entry, mut preferences) = (context.local.node, Vec::new());
    let mut prefer = |node: Option<NodeAddr>, reason: &str| {
        preferences.extend(node.map(|node| Preference::new(node, reason.to_owned())));
    };
    if let Some(feature) = container.host_feature {
        prefer(
            Some(entry),
            &format!("is the client's host, and the container uses {feature}"),
        );
    }
    prefer(predecessor, "had the container that this one has replaced");
    // A later container can need this one's volume together with another one, or with a path of the entry node.
    if !container.ports.is_empty() || volumes.iter().any(VolumeLocation::is_new) {
        let nodes = context.nodes();
        let home = nodes.iter().find(|node| {
            let mut volumes = node.inventory.iter().flat_map(|it| it.volumes.values());
            volumes.any(|it| !it.is_shared && it.labels[labels::PROJECT] == *container.project)
        });
        prefer(
            home.map(|node| node.address),
            "has the other volumes of the project",
        );
        let requested = volumes.iter().find_map(VolumeLocation::requested_on);
        prefer(
            requested,
            "has received the request for the container's new volume",
        );
        prefer(
            Some(entry),
            "is the client's host, which gets new volumes and fixed ports",
        );
    }
    preferences
}
