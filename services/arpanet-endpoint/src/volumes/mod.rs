//! The routes of volumes. A volume lives on one node, which its first container decides.

pub(crate) mod backup;
mod content;
pub(crate) mod disk;
mod list;
mod location;
mod pipe;
mod prune;

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::{Value, json};

pub(crate) use self::content::Usage;
pub(crate) use self::list::present_usage;
pub(crate) use self::location::{
    PENDING_SUFFIX, VolumeLocation, announce, creation_body, is_shared,
};
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::inventory::VolumeSummary;
use crate::json::Json;
use crate::locks::{self, HeldLocks};
use crate::nodes::Node;
use crate::proxy;
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// Handles `/volumes/PATH`.
pub(crate) async fn route(
    context: &Arc<Context>,
    path: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    match (request.method.clone().as_str(), path) {
        ("GET", "") => list::list(context, request).await,
        ("POST", "create") => create(context, request).await,
        ("POST", "prune") => prune::prune(context, &request).await,
        ("GET", name) => inspect(context, name).await,
        ("DELETE", name) => remove(context, name, request).await,
        _ => proxy::forward(context, &context.local, request).await,
    }
}

/// Returns the name of a volume's lock.
pub(crate) fn lock_name(volume: &str) -> String {
    format!("volume {volume}")
}

async fn lock(context: &Context, volume: &str) -> HeldLocks {
    locks::lock(context, [lock_name(volume)].into()).await
}

fn shown(location: VolumeLocation) -> Option<Value> {
    let mut all = location.copies.into_iter().chain(location.requests);
    all.next()
        .map(|(engine, volume)| present(volume, &engine.name))
}

/// Adds the node to a volume. A pending one has neither a node nor a directory.
fn present(mut volume: Value, node: &str) -> Value {
    match volume["Name"].text().strip_suffix(PENDING_SUFFIX) {
        Some(name) => {
            volume["Name"] = name.to_owned().into();
            volume["Mountpoint"] = "".into();
        }
        None => *volume.field_mut("Status").field_mut("Node") = node.into(),
    }
    volume
}

fn present_lost(volume: &VolumeSummary, node: &Node) -> Value {
    json!({
        "Name": volume.name, "Driver": "local", "Scope": "local", "Mountpoint": "",
        "Labels": volume.labels, "Status": {"Node": node.name, "Lost": true},
    })
}

/// Inspects a volume, even if its node is unreachable.
///
/// Compose inspects all volumes of a project, even to repair a service that uses none. A volume of
/// an unreachable node must therefore still be reported as existing.
async fn inspect(context: &Context, name: &str) -> ApiResult<Response> {
    let volume = match VolumeLocation::find_even_if_moving(context, name).await {
        Ok(location) => shown(location),
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
            let lost = |node: &Node| {
                let volume = node.inventory.as_ref()?.volumes.get(name)?;
                Some(present_lost(volume, node))
            };
            Some(context.nodes().iter().find_map(lost).ok_or(error)?)
        }
        Err(error) => return Err(error),
    };
    let missing = || ApiError::not_found(format!("get {name}: no such volume"));
    Ok(response::ok(&volume.ok_or_else(missing)?))
}

/// Records the request for a volume, which is created later on the node of its first container.
///
/// The volume is created at once if it is anonymous, or has settings that can refer to the entry
/// node.
async fn create(context: &Context, mut request: ApiRequest) -> ApiResult<Response> {
    let mut body = request.take_json().await?;
    let name = body.field("Name").text().to_owned();
    let _lock = lock(context, &name).await;
    if !name.is_empty()
        && let Some(existing) = shown(VolumeLocation::find_even_if_moving(context, &name).await?)
    {
        return Ok(response::json(StatusCode::CREATED, &existing));
    }
    let is_pending = name.len() > 1
        && ["", "local"].contains(&body.field("Driver").text())
        && body.field("DriverOpts").entries().next().is_none();
    if is_pending {
        *body.field_mut("Name") = format!("{name}{PENDING_SUFFIX}").into();
    }
    let created = context.local.json(request.json(&body)).await;
    let created = created.map_err(without_suffix)?;
    if !is_pending {
        announce(&context.local).await?;
    }
    let created = present(created, &context.local.name);
    Ok(response::json(StatusCode::CREATED, &created))
}

fn without_suffix(error: ApiError) -> ApiError {
    ApiError::new(error.status, error.message.replace(PENDING_SUFFIX, ""))
}

async fn remove(context: &Context, name: &str, request: ApiRequest) -> ApiResult<Response> {
    let _lock = lock(context, name).await;
    let location = VolumeLocation::find(context, name).await?;
    if location.copies.is_empty() && location.requests.is_empty() {
        return context.local.send(request).await;
    }
    if location.node().is_none() && !location.is_new() {
        check_unused(context, name).await?;
    }
    for (engine, _) in &location.copies {
        engine.json(request.head()).await?;
        announce(engine).await?;
    }
    location.remove_requests().await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Fails if a container on any node uses a shared volume.
///
/// Each engine checks only its own containers, and a plugin deletes the shared data at the first
/// removal.
async fn check_unused(context: &Context, name: &str) -> ApiResult<()> {
    let users = ApiRequest::get("/containers/json").param("all", true);
    let users = users.filter("volume", [name]);
    let answers = context.nodes().ask_all(&users).await?;
    for (engine, list) in &answers.found {
        if let Some(user) = list.items().first() {
            let message = format!("remove {name}: volume is in use - [{}]", user["Id"].text());
            return Err(ApiError::conflict(message).on_node(&engine.name));
        }
    }
    let has_copy = |node: &&Node| {
        let inventory = node.inventory.as_ref();
        inventory.is_some_and(|inventory| inventory.volumes.contains_key(name))
    };
    match answers.unreachable.iter().find(has_copy) {
        Some(node) => Err(node.unreachable(&format!("the volume {name} can be in use"))),
        None => Ok(()),
    }
}
