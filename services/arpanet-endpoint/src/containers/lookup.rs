//! Finds the engine of a container by its id, its name or the start of its id, in this order.

use arpanet_core::NodeAddr;
use futures_util::future::join_all;
use serde_json::Value;

use super::lost::{LostContainer, lost_on};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::labels;
use crate::nodes::Node;
use crate::pruning::spares;
use crate::removals::Removals;
use crate::replacement::Place;
use crate::request::ApiRequest;

#[derive(Debug)]
pub(super) enum Found {
    /// The engine's inspection.
    Live(Engine, Value),
    Lost(Box<LostContainer>),
}

impl Found {
    pub(super) fn id_and_name(&self) -> (&str, &str) {
        match self {
            Self::Live(_, it) => (it["Id"].text(), it["Name"].text().trim_start_matches('/')),
            Self::Lost(it) => (&it.summary.id, &it.summary.name),
        }
    }

    pub(super) fn labels(&self) -> &Value {
        match self {
            Self::Live(_, it) => &it["Config"]["Labels"],
            Self::Lost(it) => &it.summary.labels,
        }
    }

    pub(super) fn place(&self) -> Place {
        match self {
            Self::Live(_, it) => Place::of_live(it).1,
            Self::Lost(it) => it.summary.place().1,
        }
    }

    pub(super) fn node(&self) -> NodeAddr {
        match self {
            Self::Live(engine, _) => engine.node,
            Self::Lost(it) => it.node.address,
        }
    }

    fn node_name(&self) -> &str {
        match self {
            Self::Live(engine, _) => &engine.name,
            Self::Lost(it) => &it.node.name,
        }
    }

    /// # Errors
    /// 503 for a lost container.
    pub(super) fn into_engine(self) -> ApiResult<Engine> {
        match self {
            Self::Live(engine, _) => Ok(engine),
            Self::Lost(it) => Err(it.unreachable()),
        }
    }
}

/// Returns all containers that a reference can mean. `request` has the version and the parameters of the inspections.
async fn find_all(
    context: &Context,
    reference: &str,
    mut request: ApiRequest,
) -> ApiResult<Vec<Found>> {
    let mut nodes = (*context.nodes()).clone();
    // An id never changes its node, so its requests need not wait for the others.
    let has_id = |node: &&Node| {
        node.inventory
            .iter()
            .any(|it| it.containers.contains_key(reference))
    };
    let owner = nodes.iter().find(has_id).map(|node| node.address);
    if let Some(owner) = owner {
        nodes.0.retain(|address, _| *address == owner);
    }
    request.path = format!("/containers/{reference}/json");
    let (answers, removed) = (nodes.ask_all(&request).await?, Removals::of(context));
    let mut found = Vec::new();
    for (engine, inspected) in answers.found {
        if !removed.covers_live(&inspected) {
            context.stopped_containers.remove(inspected["Id"].text());
            found.push(Found::Live(engine, inspected));
        }
    }
    for node in answers.unreachable {
        let mut lost = lost_on(context, &node);
        lost.retain(|it| it.summary.name == reference || it.summary.id.starts_with(reference));
        found.extend(lost.into_iter().map(|it| Found::Lost(it.into())));
    }
    Ok(found)
}

/// # Errors
/// 404 if no node has the container, and 409 if the reference is ambiguous, as a name can be after a partition.
pub(super) async fn find(
    context: &Context,
    reference: &str,
    request: ApiRequest,
) -> ApiResult<Found> {
    let reference = reference.trim_start_matches('/');
    let missing = || ApiError::not_found(format!("No such container: {reference}"));
    if reference.is_empty() {
        return Err(missing());
    }
    let mut found = find_all(context, reference, request.head()).await?;
    if found.is_empty()
        && let Some(id) = successor_named(context, reference)
    {
        found = find_all(context, &id, request).await?;
    }
    let rank = |found: &Found| {
        let (id, name) = found.id_and_name();
        (id == reference, name == reference)
    };
    let best = found.iter().map(rank).max();
    found.retain(|found| Some(rank(found)) == best);
    if found.len() > 1 {
        let describe = |it: &Found| format!("{:.12} on {}", it.id_and_name().0, it.node_name());
        let list = Vec::from_iter(found.iter().map(describe)).join(", ");
        let message = format!("{reference} can mean several containers: {list}");
        return Err(ApiError::conflict(message)
            .with_hint("use one of these ids, and rename or remove the other containers"));
    }
    found.pop().ok_or_else(missing)
}

/// Returns the id of the container that is about to get a name.
fn successor_named(context: &Context, name: &str) -> Option<String> {
    let nodes = context.nodes();
    let inventories = nodes.iter().flat_map(|it| &it.inventory);
    let mut all = inventories.flat_map(|it| it.containers.values());
    Some(all.find(|it| it.place() == (name, Place::Next))?.id.clone())
}

/// Whether no engine has the container with this id, while its replacement still has Compose's temporary name.
pub(super) async fn is_missing_predecessor(context: &Context, id: &str) -> bool {
    let (nodes, prefix) = (context.nodes(), format!("{id:.12}_"));
    let inventories = nodes.inventories();
    let mut known = inventories.iter().flat_map(|it| it.containers.values());
    if !(labels::is_container_id(id) && known.any(|it| it.name.starts_with(&prefix))) {
        return false;
    }
    let answers = join_all(Vec::from_iter(nodes.engines().map(|it| it.lacks(id)))).await;
    answers.into_iter().all(|is_missing| is_missing)
}

/// Returns the id of the container that stands for one that no engine has: a restored one, or a moved one with that host name.
///
/// Programs use their host name to inspect their own container. It selects only for requests that are `reading`, never for a removal.
pub(crate) async fn substitute(
    context: &Context,
    reference: &str,
    is_reading: bool,
) -> Option<String> {
    let nodes = context.nodes();
    let (removed, mut matches) = (Removals::of(context), Vec::new());
    for node in nodes.iter() {
        for known in node.inventory.iter().flat_map(|it| it.containers.values()) {
            let mut former_ids = known.labels[labels::FORMER_IDS].text().split(',');
            let is_former = (is_reading || labels::is_container_id(reference))
                && former_ids.any(|id| id == reference);
            let is_match = known.id == reference || known.name == reference || is_former;
            if is_match && !reference.is_empty() && !removed.covers(known.key(), known.is_running) {
                matches.extend(node.engine.as_ref().map(|engine| (engine, known)));
            }
        }
    }
    let (engine, known) = matches
        .into_iter()
        .max_by_key(|(_, known)| known.is_running)?;
    spares::find_on(engine, known.key()).await
}

/// # Errors
/// Those of [`find`], and 503 for a lost container.
pub(crate) async fn engine_of(context: &Context, reference: &str) -> ApiResult<Engine> {
    find(context, reference, ApiRequest::get(""))
        .await?
        .into_engine()
}

/// Returns the name of the lock that a caller of [`check_name_is_free`] holds until it has used the name.
pub(super) fn lock_name(container: &str) -> String {
    format!("container {container}")
}

/// Fails with the message of an engine if a container has this name, also a lost one.
pub(super) async fn check_name_is_free(context: &Context, name: &str) -> ApiResult<()> {
    if name.is_empty() {
        return Ok(());
    }
    // An engine rejects a name that is the start of several ids.
    let found = find_all(context, name, ApiRequest::get("")).await;
    let found = found.unwrap_or_default();
    let Some(holder) = found.iter().find(|found| found.id_and_name().1 == name) else {
        return Ok(());
    };
    let id = holder.id_and_name().0;
    Err(ApiError::conflict(format!(
        "Conflict. The container name \"/{name}\" is already in use by container \"{id}\". \
         You have to remove (or rename) that container to be able to reuse that name."
    ))
    .on_node(holder.node_name()))
}
