//! All that the endpoint assumes about Compose.
//!
//! To replace a container, Compose creates a successor under a temporary name, stops and removes the predecessor, renames the successor,
//! and starts it later. For a successor that starts first, the endpoint skips the stop and the removal ([`is_recreation`]), and gives it the
//! suffix `next` in place of the name. Its start then begins the [deploy](crate::services::replacement::groups::deploy). The [`view`]
//! decides which of the containers a client sees meanwhile. [`command`] follows an `up` as a whole, across its services.
//! The reads of another [`Client`] affect neither.

pub(super) mod applied;
mod client;
pub(super) mod command;
pub(super) mod files;
pub(super) mod health;
pub(super) mod hooks;
mod runs;
pub(super) mod view;

use futures_util::future::join_all;
use hyper::Method;

pub(crate) use self::client::Client;
use super::DockerApi;
use crate::decisions::request::ContainerRequest;
use crate::docker::{Container, ContainerId, ContainerName, labels};
use crate::error::Result;
use crate::model::{AnyContainer, EngineInfo, Member, Place, split_temporary_of};
use crate::model::{Caller, CallerKind, ContainerSummary};
use crate::services::replacement::ending::{self, End};
use crate::services::replacement::members;
use crate::services::start::Inspected;
use crate::transport::{Engine, Nodes, Request};

/// The value of [`labels::CONFIG_HASH`] for a container that `compose up` must replace.
pub(super) const OUTDATED_HASH: &str = "lost";

/// Returns the start of the id of the container that a new one replaces.
pub(super) fn predecessor_of(request: &ContainerRequest) -> Option<String> {
    let (id, _) = split_temporary_of(&request.name, request.labels())?;
    (!request.project.is_empty()).then(|| id.to_owned())
}

/// Whether a client's stop or removal of a container is a step of its recreation, and must leave it running for its successor.
fn is_recreation(nodes: &Nodes, container: &dyn AnyContainer, client: Client) -> bool {
    let is_own_successor = |known: &ContainerSummary| match Caller::of(known.labels()) {
        Some(caller) if caller.kind == CallerKind::Compose => {
            [Place::Temporary, Place::Next].contains(&known.place())
                && caller == client.new_caller(caller.node)
        }
        Some(caller) if caller.kind.is_api() => false,
        // Without a trace id, the request of any client can be that step.
        // If such a program is interrupted, a stop of the old container is therefore skipped until the new one counts as abandoned, for about 25 s.
        _ => known.place() == Place::Temporary && known.is_from_client() && !known.is_abandoned(),
    };
    let mut successors = nodes
        .containers()
        .filter(|known| known.is_unstarted() && known.id != container.id());
    successors.any(|known| known.replica() == container.replica() && is_own_successor(known))
}

/// Whether a client's stop of a container is a step of its replacement, so that its replica should keep running.
pub(super) fn stops_for_successor(
    api: &DockerApi,
    container: &dyn AnyContainer,
    client: Client,
) -> bool {
    let nodes = api.services.site.nodes();
    let stops_first = |known: &ContainerSummary| {
        known.generation().is_none()
            && known
                .predecessor()
                .is_some_and(|id| container.has_had_id(id))
    };
    nodes.containers().any(stops_first) || is_recreation(&nodes, container, client)
}

/// Prepares the stop or the removal of an inspected container. Returns false if the request needs no further action.
///
/// A predecessor whose successor starts first keeps running.
pub(super) async fn prepare_end(
    api: &DockerApi,
    live: Inspected<'_>,
    end: &End,
    client: Client,
) -> Result<bool> {
    let container = live.container;
    if !is_recreation(&api.services.site.nodes(), container, client) {
        return ending::prepare(live, end).await;
    }
    Ok(container.place() != Place::Current || !container.is_running())
}

/// Takes a step of Compose that needs only the inventory, as [`prepare_end`] and [`enlist`] would. Returns whether it has.
pub(super) async fn take_known_step(
    api: &DockerApi,
    reference: &str,
    action: &str,
    request: &Request,
) -> bool {
    let (nodes, inventories) = (api.services.site.nodes(), &api.services.inventories);
    let by_name = || {
        let mut all = nodes.containers().filter(|known| known.name == reference);
        nodes.container(&all.next().filter(|_| all.next().is_none())?.id)
    };
    let by_id = nodes.container(ContainerId::new(reference));
    let Some((node, known)) = by_id.or_else(by_name) else {
        return false;
    };
    let is_usable =
        node.is(EngineInfo::responds) && !inventories.transfers().is_moving(known.key());
    let Some(engine) = node.engine.as_ref().filter(|_| is_usable) else {
        return false;
    };
    let client = Client::of(request);
    match (action, known.place()) {
        ("stop" | "", Place::Current) => known.is_running && is_recreation(&nodes, known, client),
        ("rename", Place::Temporary) if known.replica() == request.query.get("name") => {
            let successor = Member::published(node.address, known);
            members::rename(engine, &successor, Place::Next)
                .await
                .is_ok()
        }
        _ => false,
    }
}

/// Whether a request is a step of a deploy, which must outlast a restart of the agent on its container's node.
pub(super) fn is_part_of_deploy(
    api: &DockerApi,
    container: &dyn AnyContainer,
    request: &Request,
    action: &str,
) -> bool {
    match action {
        "stop" | "" => is_recreation(&api.services.site.nodes(), container, Client::of(request)),
        "json" | "rename" | "start" => [Place::Temporary, Place::Next].contains(&container.place()),
        "archive" => container.place() == Place::Next && request.method == Method::PUT,
        _ => false,
    }
}

/// Gives an inspected successor its suffix in place of the name that Compose requests. Returns false for other containers.
pub(super) async fn enlist(
    engine: &Engine,
    container: &Container,
    name: &ContainerName,
) -> Result<bool> {
    match container.place() {
        _ if container.replica() != name => Ok(false),
        Place::Temporary => {
            members::rename(engine, &Member::live(engine.node, container), Place::Next).await?;
            Ok(true)
        }
        // A repeated request finds the suffix already, if the first response was lost.
        place => Ok(place == Place::Next),
    }
}

/// Whether no engine has the container with this id, although it has a successor. Compose would give up if its stop or its removal failed.
pub(super) async fn is_missing_predecessor(nodes: &Nodes, id: &str) -> bool {
    let mut predecessors = nodes.containers().filter_map(AnyContainer::predecessor);
    if !labels::is_container_id(id) || !predecessors.any(|start| id.starts_with(start)) {
        return false;
    }
    let checks = Vec::from_iter(nodes.engines().map(|engine| engine.lacks(id)));
    !join_all(checks).await.contains(&false)
}
