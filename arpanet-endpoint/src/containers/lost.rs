//! The containers of unreachable nodes: their description, and their removal when the node returns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::NodeAddr;
use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{ContainerSummary, Removal, change_removals};
use crate::json::Json;
use crate::labels;
use crate::nodes::Node;
use crate::query::Filters;
use crate::request::ApiRequest;
use crate::response::{self, Response, full_body};

/// The exit code that an engine reports for a container that ended with its host.
pub(crate) const LOST_EXIT_CODE: u8 = 255;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the removals of all nodes that have not been applied yet.
fn removals(context: &Context) -> BTreeSet<Removal> {
    let nodes = context.nodes();
    let others = nodes
        .iter()
        .filter(|node| node.address != context.local.node);
    let others = others.flat_map(|node| &node.inventory);
    let mut removals = context.inventory.removals();
    removals.extend(others.flat_map(|it| it.removals.iter().cloned()));
    removals
}

/// Returns the values of [`labels::ID`] whose containers count as removed.
pub(crate) fn removed_placements(context: &Context) -> BTreeSet<String> {
    removals(context)
        .into_iter()
        .map(|it| it.placement)
        .collect()
}

/// Returns the last known containers of a node, except those that were removed since.
pub(crate) fn lost_on(context: &Context, node: &Node) -> Vec<ContainerSummary> {
    let removed = removed_placements(context);
    let containers = node.inventory.iter().flat_map(|it| it.containers.values());
    let remaining = containers.filter(|it| !removed.contains(it.labels[labels::ID].text()));
    remaining.cloned().collect()
}

/// Whether a list with these filters has a lost container. Other filters need its engine.
pub(super) fn is_listed(container: &ContainerSummary, filters: &Filters) -> bool {
    filters.has_only(&["id", "label", "name", "status"])
        && filters.allows("id", |id| container.id.starts_with(id))
        && filters.allows("status", |status| status == "exited")
        && filters.allows_labels(&container.labels)
        && filters.allows_name(&container.name)
}

/// A stateless container gets another configuration hash, so that `compose up` replaces it.
fn shown_labels(container: &ContainerSummary) -> Value {
    let mut shown = container.labels.clone();
    if container.data.is_none()
        && let Some(hash) = shown.get_mut(labels::CONFIG_HASH)
    {
        *hash = "lost".into();
    }
    shown
}

pub(crate) fn listed_as_lost(container: &ContainerSummary, node: &Node) -> Value {
    json!({
        "Id": container.id, "Names": [format!("/{}", container.name)],
        "Image": container.image, "ImageID": "", "Command": "", "Created": container.created,
        "State": "exited", "Status": format!("Lost on {}", node.name),
        "Labels": shown_labels(container), "Ports": [], "Mounts": [],
        "HostConfig": {"NetworkMode": ""}, "NetworkSettings": {"Networks": {}},
    })
}

fn inspected_as_lost(container: &ContainerSummary, node: &Node) -> Value {
    // Valid until the year 9999.
    let seconds = container.created.clamp(0, 1 << 37).unsigned_abs();
    let created = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let created = humantime::format_rfc3339(created).to_string();
    json!({
        "Id": container.id, "Name": format!("/{}", container.name), "Created": created, "Image": "",
        "State": {
            "Status": "exited", "Running": false, "ExitCode": LOST_EXIT_CODE,
            "Error": format!("{} is unreachable", node.name),
            "StartedAt": created, "FinishedAt": created,
        },
        "Config": {"Image": container.image, "Labels": shown_labels(container)},
        "HostConfig": {}, "Mounts": [], "NetworkSettings": {"Networks": {}, "Ports": {}},
        "Node": {"ID": node.address, "Name": node.name},
    })
}

/// Handles a request for a lost container. Only its removal has an effect.
pub(super) async fn respond(
    context: &Context,
    node: &Node,
    container: &ContainerSummary,
    action: &str,
    request: &ApiRequest,
) -> ApiResult<Response> {
    match action {
        "json" => Ok(response::ok(&inspected_as_lost(container, node))),
        "wait" => Ok(response::ok(&json!({"StatusCode": LOST_EXIT_CODE}))),
        // Compose stops a container before it replaces it. With data, that could let a client believe that nothing writes any more.
        "stop" if container.data.is_none() => Ok(response::empty(StatusCode::NO_CONTENT)),
        "" => {
            let removal = Removal {
                node: node.address,
                placement: container.labels[labels::ID].text().to_owned(),
                with_volumes: request.query.is_true("v"),
            };
            change_removals(context, |removals| removals.extend([removal])).await?;
            Ok(response::empty(StatusCode::NO_CONTENT))
        }
        // An error would end `compose logs` for all containers.
        "logs" => Ok(log_line(&unreachable(node, container).message)),
        _ => Err(unreachable(node, container)),
    }
}

pub(super) fn unreachable(node: &Node, container: &ContainerSummary) -> ApiError {
    let (name, place) = (&container.name, &node.name);
    match &container.data {
        Some(data) => node.unreachable(&format!("the container {name} and {data} are")),
        None => ApiError::unavailable(format!(
            "the container {name} is on {place}, which is unreachable"
        ))
        .with_hint(format!(
            "start {place}, or replace the container: docker compose up, or docker rm {name}"
        )),
    }
}

/// Returns a log with one line on standard error.
fn log_line(text: &str) -> Response {
    let line = format!("arpanet2: {text}\n");
    let length = u32::try_from(line.len()).unwrap_or_default().to_be_bytes();
    Response::new(full_body(
        [&[2, 0, 0, 0], &length, line.as_bytes()].concat(),
    ))
}

/// Reports the containers that count as removed, and that their nodes still have.
pub(crate) async fn report_removed(
    context: Arc<Context>,
    report: watch::Sender<BTreeSet<(NodeAddr, String)>>,
) {
    let mut changes = context.nodes.subscribe();
    loop {
        let (nodes, mut removed) = (context.nodes(), BTreeSet::new());
        for removal in removals(&context) {
            let node = nodes.0.get(&removal.node);
            let container = node.and_then(|node| published(node, &removal));
            removed.extend(container.map(|it| (removal.node, it.name.clone())));
        }
        report.send_if_modified(|earlier| std::mem::replace(earlier, removed) != *earlier);
        let _ = changes.changed().await;
    }
}

/// Applies removals as soon as their engine responds. Both the node that has recorded one and the node that returns do so.
pub(crate) async fn apply_removals(context: Arc<Context>) {
    let mut changes = context.nodes.subscribe();
    loop {
        let (nodes, own) = (context.nodes(), context.inventory.removals());
        let mut due = removals(&context);
        due.retain(|removal| removal.node == context.local.node || own.contains(removal));
        let attempts = due.iter().map(|it| attempt(nodes.0.get(&it.node), it));
        let attempts = join_all(Vec::from_iter(attempts)).await;
        let done = due
            .iter()
            .zip(&attempts)
            .filter(|it| *it.1 == Attempt::Done);
        let done: BTreeSet<&Removal> = done.map(|it| it.0).filter(|it| own.contains(it)).collect();
        if !done.is_empty() {
            let _ = change_removals(&context, |all| all.retain(|it| !done.contains(it))).await;
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep(RETRY_INTERVAL), if attempts.contains(&Attempt::Failed) => {}
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Attempt {
    Done,
    Waiting,
    Failed,
}

async fn attempt(node: Option<&Node>, removal: &Removal) -> Attempt {
    let Some(node) = node else {
        return Attempt::Done;
    };
    match &node.engine {
        None => Attempt::Waiting,
        Some(engine) if apply(engine, removal).await.is_err() => Attempt::Failed,
        // The node must have published the removal, or another failure would show the container again.
        Some(_) if published(node, removal).is_some() => Attempt::Waiting,
        Some(_) => Attempt::Done,
    }
}

fn published<'a>(node: &'a Node, removal: &Removal) -> Option<&'a ContainerSummary> {
    let mut containers = node.inventory.iter().flat_map(|it| it.containers.values());
    containers.find(|it| it.labels[labels::ID] == removal.placement.as_str())
}

async fn apply(engine: &Engine, removal: &Removal) -> ApiResult<()> {
    let label = format!("{}={}", labels::ID, removal.placement);
    let list = ApiRequest::get("/containers/json").param("all", true);
    for container in engine.json(list.filter("label", [label])).await?.items() {
        let remove = ApiRequest::delete(format!("/containers/{}", container["Id"].text()));
        let remove = remove.param("force", true).param("v", removal.with_volumes);
        engine.json(remove).await?;
    }
    Ok(())
}
