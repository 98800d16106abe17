//! The routes of networks. All engines have a copy of each cluster network; other networks belong to one engine.

mod create;
pub(super) mod drivers;
mod guard;
pub(super) mod ids;

use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};

use self::ids::{cluster_id, name_of};
use super::Client;
use super::compose::applied;
use super::prune_filters::PruneFilters;
use crate::docker::Json;
use crate::error::{Error, Fault, Result};
use crate::inventory::{Inventories, job_runs};
use crate::networks::{is_cluster_copy, wait_on};
use crate::transport::requests::ReleaseKeepers;
use crate::transport::{Engine, Nodes, Request, Response, Site, proxy, response};

/// Networks that each engine has for itself.
const ON_EVERY_ENGINE: [&str; 4] = ["bridge", "host", "none", "docker_gwbridge"];

/// Handles `/networks/PATH`.
pub(crate) async fn route(inventories: &Inventories, request: Request) -> Result<Response> {
    let site = &*inventories.site;
    let (method, path) = (request.method.clone(), &*request.subpath());
    let (network, action) = path.rsplit_once('/').unwrap_or((path, ""));
    match (method.as_str(), path, action) {
        ("GET", "", _) => Ok(response::ok(&list(site, request).await?.into())),
        ("POST", "create", _) => create::create(inventories, request).await,
        ("POST", "prune", _) => prune(site, &request).await,
        ("POST", _, "connect" | "disconnect") => {
            connect(inventories, network, action, request).await
        }
        ("GET", ..) => inspect(inventories, path, request).await,
        ("DELETE", ..) => remove(site, path).await,
        _ => proxy::forward(site, &site.local, request).await,
    }
}

/// Gives an engine's copy of a cluster network its id in the cluster, and the requested drivers.
fn present(site: &Site, mut network: Value) -> Value {
    if is_cluster_copy(&network) {
        if let Some(id) = cluster_id(site, network["Name"].text()) {
            network["Id"] = id.into();
        }
        drivers::restore(&mut network);
        guard::remove(&mut network);
    }
    network
}

/// Lists each name once, because Compose rejects duplicates. Among equal names, a cluster network
/// has precedence, and then the network of the entry node.
async fn list(site: &Site, mut request: Request) -> Result<Vec<Value>> {
    let filters = request.query.take_filters(&["id", "driver"]);
    guard::remove_filter(&mut request.query);
    let nodes = site.nodes();
    let mut found = nodes.ask_all(&request).await?.found;
    found.sort_by_key(|(engine, _)| engine.node != site.local.node);
    let mut networks = Vec::from_iter(found.into_iter().flat_map(|(_, list)| list.into_items()));
    if filters.selects_unused() {
        let used = Request::get("/networks").filter("dangling", ["false"]);
        for used in nodes.ask_all(&used).await?.total().items() {
            networks.retain(|copy| !is_cluster_copy(copy) || copy["Name"] != used["Name"]);
        }
    }
    networks.sort_by_cached_key(|copy| (copy["Name"].text().to_owned(), !is_cluster_copy(copy)));
    networks.dedup_by(|later, first| later["Name"] == first["Name"]);
    let is_selected = |network: &Value| {
        let has_id = |id: &str| network["Id"].text().contains(id.trim_matches(['^', '$']));
        filters.allows("id", has_id)
            && filters.allows_labels(&network["Labels"])
            && filters.allows("driver", |driver| network["Driver"] == driver)
    };
    let networks = networks.into_iter().map(|copy| present(site, copy));
    Ok(networks.filter(is_selected).collect())
}

/// Returns the copies of a cluster network on these nodes, or else the network of a single engine.
/// The entry node's copy is first, if that node has one.
async fn find(
    site: &Site,
    nodes: &Nodes,
    reference: &str,
    mut request: Request,
) -> Result<Vec<(Engine, Value)>> {
    request.path = format!("/networks/{}", name_of(site, reference));
    let mut found = nodes.ask_all(&request).await?.found;
    found.sort_by_key(|(engine, copy)| (!is_cluster_copy(copy), engine.node != site.local.node));
    match found.first() {
        None => return Err(Error::not_found(format!("network {reference} not found"))),
        Some((_, first)) if !is_cluster_copy(first) => found.truncate(1),
        Some(_) => found.retain(|(_, copy)| is_cluster_copy(copy)),
    }
    Ok(found)
}

/// Same as [`find`] on all nodes, but can omit the copies without containers. Each `compose up` would otherwise ask all engines.
async fn find_used(site: &Site, reference: &str, request: Request) -> Result<Vec<(Engine, Value)>> {
    let (nodes, name) = (site.nodes(), name_of(site, reference));
    if site.is_cluster_network(&name) {
        let mut users = site.cluster.plumbing().nodes_in_network(&name);
        users.insert(site.local.node);
        let users =
            nodes.select(|node| users.contains(&node.address) || !node.has_current_inventory());
        if let Ok(copies) = find(site, &users, reference, request.head()).await
            && copies.iter().all(|(_, copy)| is_cluster_copy(copy))
        {
            return Ok(copies);
        }
    }
    find(site, &nodes, reference, request).await
}

async fn inspect(inventories: &Inventories, reference: &str, request: Request) -> Result<Response> {
    let (site, client) = (&*inventories.site, Client::of(&request));
    if client.is_compose() {
        // `down` removes only a network without containers.
        job_runs::remove_orphans(inventories).await;
    }
    let copies = find_used(site, reference, request).await?.into_iter();
    let copies = copies.map(|(engine, copy)| {
        crate::networks::note_copy(&engine, &copy);
        copy
    });
    let network = copies.reduce(|mut network, mut copy| {
        let containers = network.field_mut("Containers").object_mut();
        containers.append(copy.field_mut("Containers").object_mut());
        network
    });
    let mut network = present(site, network.unwrap_or_default());
    if client.is_compose() {
        applied::add_user(inventories, &mut network).await;
    }
    Ok(response::ok(&network))
}

async fn remove(site: &Site, reference: &str) -> Result<Response> {
    let copies = find(site, &site.nodes(), reference, Request::get("")).await?;
    for (engine, copy) in &copies {
        if let Some((_, container)) = copy["Containers"].entries().next() {
            let (network, container) = (copy["Name"].text(), container["Name"].text());
            let message = format!("network {network} has active endpoints (name:{container:?})");
            let forbidden = Fault::Other(StatusCode::FORBIDDEN.as_u16());
            return Err(Error::new(forbidden, message).on_node(&engine.name));
        }
    }
    let removals = copies.iter().map(|(engine, copy)| {
        engine.networks.clear();
        let path = format!("/networks/{}", copy["Id"].text());
        engine.json(Request::delete(path))
    });
    // The first removal spreads through the cluster, so the agents of the other engines can remove
    // their copies before these requests arrive. One success is therefore enough.
    let results = join_all(Vec::from_iter(removals)).await;
    results.into_iter().reduce(Result::or).transpose()?;
    Ok(response::done())
}

/// Removes the networks that no engine uses. An engine's own prune would also remove the networks
/// that only other engines use.
async fn prune(site: &Site, request: &Request) -> Result<Response> {
    let (filters, mut deleted) = (PruneFilters::parse(&request.query)?, Vec::new());
    let _ = site.nodes().ask_each(ReleaseKeepers::with()).await;
    // The containers of an unreachable node can use any cluster network.
    let is_complete = site.nodes().ping_all().await?.is_empty();
    for network in list(site, Request::get("/networks")).await? {
        let (name, created) = (network["Name"].text(), network["Created"].text());
        let in_cluster = site.cluster.plumbing().engine_network(name);
        if !ON_EVERY_ENGINE.contains(&name)
            && network["ConfigOnly"] != true
            && in_cluster.is_none_or(|network| is_complete && !network.settings.permanent)
            && !site.cluster.plumbing().is_network_used_elsewhere(name)
            && filters.allow(&network["Labels"], created)
            && remove(site, name).await.is_ok()
        {
            deleted.push(name.to_owned());
        }
    }
    Ok(response::ok(&json!({"NetworksDeleted": deleted})))
}

async fn connect(
    inventories: &Inventories,
    network: &str,
    action: &str,
    mut request: Request,
) -> Result<Response> {
    let site = &*inventories.site;
    let (mut body, name) = (request.take_json().await?, name_of(site, network));
    let engine = match inventories.find(body.field("Container").text()).await {
        // `disconnect --force` also removes the endpoint of a container that no longer exists.
        Err(error) if error.is_not_found() => site.local.clone(),
        found => found?.into_engine()?,
    };
    if action == "connect" {
        wait_on(site, &engine, &name).await?;
        ids::forget_id(site, &name, body.field_mut("EndpointConfig"));
    }
    request.path = format!("/networks/{name}/{action}");
    proxy::forward(site, &engine, request.json(&body)).await
}
