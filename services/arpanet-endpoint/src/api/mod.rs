//! Docker's API for the whole cluster. This layer translates requests into calls of the layers below, and merges the engines' responses.
//!
//! Only [`compose`] knows in which order Compose sends its requests, and what it must see meanwhile.

pub(crate) mod access;
mod compose;
mod containers;
mod events;
pub(crate) mod images;
mod networks;
mod prune_filters;
mod replica_commands;
pub(crate) mod restricted;
mod system;
mod volumes;

use std::sync::Arc;

use hyper::Method;

use self::compose::command::{self, Commands};
use self::compose::hooks::Starts;
use self::containers::exec::{self, Execs};
use crate::error::Result;
use crate::images::lookup::ClusterTags;
use crate::old_formats;
use crate::services::Services;
use crate::transport::{Request, Response, proxy, response};

pub(crate) use self::compose::Client;
pub(crate) use self::compose::command::PauseUndo;
pub(crate) use self::containers::create::create;

/// The state of this node's clients.
#[derive(Debug)]
pub(crate) struct DockerApi {
    pub(crate) services: Arc<Services>,

    pub(crate) commands: Arc<Commands>,
    execs: Execs,
    starts: Starts,
}

impl DockerApi {
    pub(crate) fn start(services: Arc<Services>) -> Arc<Self> {
        old_formats::remove_recreations(&services.site);
        command::recovery::start(&services);
        let api = Arc::new(Self {
            commands: Arc::new(Commands::new(Arc::clone(&services))),
            services,
            execs: Execs::default(),
            starts: Starts::default(),
        });
        let executor = replica_commands::Executor(Arc::downgrade(&api));
        let cluster = &api.services.site.cluster;
        cluster.plumbing().set_replica_commands(Arc::new(executor));
        api
    }
}

/// Selects the handler of a client's request. Everything that concerns no other engine goes to the entry node's.
pub(crate) async fn route(api: &Arc<DockerApi>, mut request: Request) -> Result<Response> {
    let site = &api.services.site;
    let inventories = &api.services.inventories;
    let (method, path) = (request.method.clone(), request.path.clone());
    let kind = path.split('/').find(|part| !part.is_empty());
    api.commands.runs.note_request(&request);
    if matches!(kind, Some("networks" | "volumes"))
        && (method == Method::DELETE || path.ends_with("/disconnect"))
    {
        api.commands.release_all(Client::of(&request)).await?;
    }
    // A command that has just ended can still have containers aside, which hold their images and volumes.
    let is_prune = method == Method::POST && path.ends_with("/prune");
    if is_prune || (method == Method::DELETE && kind != Some("containers")) {
        api.commands.settle_all().await;
    }
    // The new tags must be later than those of the other nodes. A build reads these itself.
    if method == Method::POST && ["/images/create", "/images/load"].contains(&path.as_str()) {
        let _ = ClusterTags::read(&api.services.images).await;
    }
    match (method.as_str(), path.as_str(), kind.unwrap_or_default()) {
        ("GET" | "HEAD", "/_ping", _) => system::ping(site, request).await,
        ("GET", "/version", _) => system::version(site, request).await,
        ("GET", "/info", _) => system::info(site, request).await,
        ("GET", "/events", _) => follow_events(api, request).await,
        // The containers of a transfer are stopped only for the time being.
        ("POST", "/containers/prune" | "/volumes/prune", _)
            if let Err(error) =
                inventories.check_not_moving("nothing is pruned while data", |_| true) =>
        {
            Err(error)
        }
        ("GET", "/system/df", _) => system::disk_usage(site, &request).await,
        ("POST", "/build/prune", _) => {
            // Versions before 1.48 would ignore this limit, and delete the whole build cache.
            let bytes = request.query.get("reserved-space").to_owned();
            if !bytes.is_empty() {
                request.query.set("keep-storage", bytes);
            }
            Ok(response::ok(&site.nodes().ask_all(&request).await?.total()))
        }
        ("POST", "/commit", _) => {
            let found = inventories.find(request.query.get("container")).await?;
            proxy::forward(site, &found.into_engine()?, request).await
        }
        (_, _, "containers") => containers::route(api, request).await,
        (_, _, "exec") => exec::route(api, request).await,
        (_, _, "networks") => networks::route(inventories, request).await,
        (_, _, "volumes") => volumes::route(inventories, request).await,
        (_, _, "images") => images::route(&api.services.images, request).await,
        ("POST", "/build" | "/grpc", _) => images::build(&api.services.images, request).await,
        _ => proxy::forward(site, &site.local, request).await,
    }
}

async fn follow_events(api: &DockerApi, request: Request) -> Result<Response> {
    let filters = request.query.filters();
    let client = Client::of(&request);
    let project = command::project_of(&filters).filter(|_| client.is_compose());
    if let Some(project) = project {
        api.commands.announce(project, client).await?;
    }
    let follower = project.map(|project| api.commands.runs.note_follower(project, client));
    let response = events::stream(&api.services.inventories, request).await?;
    Ok(response::holding(response, follower))
}
