//! The routes of networks. All engines have a copy of each cluster network; other networks belong to one engine.

mod create;
mod drivers;
mod ids;

use std::sync::Arc;

use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};

pub(crate) use self::create::{bridge_feature, revive, wait_on};
pub(crate) use self::drivers::shown_driver;
pub(crate) use self::ids::{
    cluster_id, name_of, translate_container, translate_creation, translate_filter,
};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::pruning::{self, filters::PruneFilters};
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::{containers, proxy};

/// The name of the network driver, and of the IPAM driver.
pub(crate) const DRIVER: &str = "arpanet";
/// Networks that each engine has for itself.
const ON_EVERY_ENGINE: [&str; 4] = ["bridge", "host", "none", "docker_gwbridge"];

/// Handles `/networks/PATH`.
pub(crate) async fn route(
    context: &Arc<Context>,
    path: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    let method = request.method.clone();
    let (network, action) = path.rsplit_once('/').unwrap_or((path, ""));
    match (method.as_str(), path, action) {
        ("GET", "", _) => Ok(response::ok(&list(context, request).await?.into())),
        ("POST", "create", _) => create::create(context, request).await,
        ("POST", "prune", _) => prune(context, &request).await,
        ("POST", _, "connect" | "disconnect") => connect(context, network, action, request).await,
        ("GET", ..) => inspect(context, path, request).await,
        ("DELETE", ..) => remove(context, path).await,
        _ => proxy::forward(context, &context.local, request).await,
    }
}

/// Gives an engine's copy of a cluster network its id in the cluster, and the requested drivers.
fn present(context: &Context, mut network: Value) -> Value {
    if network["Driver"] == DRIVER {
        if let Some(id) = cluster_id(context, network["Name"].text()) {
            network["Id"] = id.into();
        }
        drivers::restore(&mut network);
    }
    network
}

/// Lists each name once, because Compose rejects duplicates. Among equal names, a cluster network
/// has precedence, and then the network of the entry node.
async fn list(context: &Context, mut request: ApiRequest) -> ApiResult<Vec<Value>> {
    let filters = request.query.take_filters(&["id", "driver"]);
    let nodes = context.nodes();
    let mut found = nodes.ask_all(&request).await?.found;
    found.sort_by_key(|(engine, _)| engine.node != context.local.node);
    let mut networks = Vec::from_iter(found.into_iter().flat_map(|(_, list)| list.into_items()));
    if filters.selects_unused() {
        let used = ApiRequest::get("/networks").filter("dangling", ["false"]);
        for used in nodes.ask_all(&used).await?.total().items() {
            networks.retain(|copy| copy["Driver"] != DRIVER || copy["Name"] != used["Name"]);
        }
    }
    networks.sort_by_cached_key(|copy| (copy["Name"].text().to_owned(), copy["Driver"] != DRIVER));
    networks.dedup_by(|later, first| later["Name"] == first["Name"]);
    let is_selected = |network: &Value| {
        let has_id = |id: &str| network["Id"].text().contains(id.trim_matches(['^', '$']));
        filters.allows("id", has_id)
            && filters.allows("driver", |driver| network["Driver"] == driver)
    };
    let networks = networks.into_iter().map(|copy| present(context, copy));
    Ok(networks.filter(is_selected).collect())
}

/// Returns all copies of a cluster network, or else the network of a single engine. The entry
/// node's copy is first, if that node has one.
async fn find(
    context: &Context,
    reference: &str,
    mut request: ApiRequest,
) -> ApiResult<Vec<(Engine, Value)>> {
    request.path = format!("/networks/{}", name_of(context, reference));
    let mut found = context.nodes().ask_all(&request).await?.found;
    let local = context.local.node;
    found.sort_by_key(|(engine, copy)| (copy["Driver"] != DRIVER, engine.node != local));
    match found.first() {
        None => {
            let message = format!("network {reference} not found");
            return Err(ApiError::not_found(message));
        }
        Some((_, first)) if first["Driver"] != DRIVER => found.truncate(1),
        Some(_) => found.retain(|(_, copy)| copy["Driver"] == DRIVER),
    }
    Ok(found)
}

async fn inspect(context: &Context, reference: &str, request: ApiRequest) -> ApiResult<Response> {
    let copies = find(context, reference, request).await?.into_iter();
    let copies = copies.map(|(_, copy)| copy);
    let network = copies.reduce(|mut network, mut copy| {
        let containers = network.field_mut("Containers").object_mut();
        containers.append(copy.field_mut("Containers").object_mut());
        network
    });
    let network = present(context, network.unwrap_or_default());
    Ok(response::ok(&network))
}

async fn remove(context: &Context, reference: &str) -> ApiResult<Response> {
    let copies = find(context, reference, ApiRequest::get("")).await?;
    for (engine, copy) in &copies {
        if let Some((_, container)) = copy["Containers"].entries().next() {
            let (network, container) = (copy["Name"].text(), container["Name"].text());
            let message = format!("network {network} has active endpoints (name:{container:?})");
            return Err(ApiError::new(StatusCode::FORBIDDEN, message).on_node(&engine.name));
        }
    }
    let removals = copies.iter().map(|(engine, copy)| {
        let path = format!("/networks/{}", copy["Id"].text());
        engine.json(ApiRequest::delete(path))
    });
    // The first removal spreads through the cluster, so the agents of the other engines can remove
    // their copies before these requests arrive. One success is therefore enough.
    let results = join_all(Vec::from_iter(removals)).await;
    results.into_iter().reduce(Result::or).transpose()?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Removes the networks that no engine uses. An engine's own prune would also remove the networks
/// that only other engines use.
async fn prune(context: &Context, request: &ApiRequest) -> ApiResult<Response> {
    let (filters, mut deleted) = (PruneFilters::parse(&request.query)?, Vec::new());
    pruning::release_unneeded(context).await;
    // The containers of an unreachable node can use any cluster network.
    let ping = ApiRequest::get("/version");
    let is_complete = context.nodes().ask_all(&ping).await?.unreachable.is_empty();
    for network in list(context, ApiRequest::get("/networks")).await? {
        let (name, created) = (network["Name"].text(), network["Created"].text());
        let in_cluster = context.cluster.engine_network(name);
        if !ON_EVERY_ENGINE.contains(&name)
            && network["ConfigOnly"] != true
            && in_cluster.is_none_or(|network| is_complete && !network.settings.permanent)
            && !context.cluster.is_network_used_elsewhere(name)
            && filters.allow(&network["Labels"], created)
            && remove(context, name).await.is_ok()
        {
            deleted.push(name.to_owned());
        }
    }
    Ok(response::ok(&json!({"NetworksDeleted": deleted})))
}

async fn connect(
    context: &Context,
    network: &str,
    action: &str,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let (mut body, name) = (request.take_json().await?, name_of(context, network));
    let engine = match containers::engine_of(context, body.field("Container").text()).await {
        // `disconnect --force` also removes the endpoint of a container that no longer exists.
        Err(error) if error.is_not_found() => context.local.clone(),
        engine => engine?,
    };
    if action == "connect" {
        wait_on(context, &engine, &name).await?;
        ids::forget_id(context, &name, body.field_mut("EndpointConfig"));
    }
    request.path = format!("/networks/{name}/{action}");
    proxy::forward(context, &engine, request.json(&body)).await
}

/// Returns the settings that a client has requested for an endpoint of an inspected container with this id.
pub(crate) fn requested_endpoint(endpoint: &Value, container_id: &str) -> Value {
    let short_id = container_id.get(..12).unwrap_or(container_id);
    let aliases = endpoint["Aliases"].items().iter();
    let aliases = aliases.filter(|alias| *alias != short_id).cloned();
    let fields = ["IPAMConfig", "Links", "DriverOpts", "GwPriority"].into_iter();
    let fields = fields.filter_map(|name| Some((name, endpoint.get(name)?.clone())));
    Value::from_iter(fields.chain([("Aliases", aliases.collect())]))
}

/// Connects an inspected, stopped container to its cluster networks again. Returns false if the
/// container has no cluster network.
///
/// After a prune, the engine gets a new copy of a network that is still in use. The container still
/// refers to the id of the earlier copy, so it must be connected again.
pub(crate) async fn reconnect(
    context: &Context,
    engine: &Engine,
    inspected: &Value,
) -> ApiResult<bool> {
    let (id, mut has_network) = (inspected["Id"].text(), false);
    for (name, endpoint) in inspected["NetworkSettings"]["Networks"].entries() {
        if context.cluster.engine_network(name).is_some() {
            wait_on(context, engine, name).await?;
            let body = json!({"Container": id, "EndpointConfig": requested_endpoint(endpoint, id)});
            let request = ApiRequest::post(format!("/networks/{name}/connect"));
            // The engine can reject the request if the container is still connected to the network,
            // so errors are ignored.
            let _ = engine.json(request.json(&body)).await;
            has_network = true;
        }
    }
    Ok(has_network)
}
