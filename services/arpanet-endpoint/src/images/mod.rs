//! The images of all engines. A tag means the image of its latest tagging, and a node gets the image when it needs it.
//!
//! Each node answers for its own engine ([`local`], [`tags`]). The entry node combines the answers ([`lookup`]), and decides which nodes
//! can get the image ([`targets`]). It asks a node with the image to send it ([`copy`], [`transfer`]), or makes the target pull it
//! ([`registry`]). The sender composes an [`archive`] from the engine's [`store`] or an [`export`]. Clients see the identity of the original
//! on all nodes ([`origin`], [`containers`]).

mod archive;
mod containers;
mod copy;
mod export;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod lists;
mod local;
mod lookup;
mod origin;
mod registry;
mod store;
mod tags;
mod targets;
mod transfer;

use std::path::Path;
use std::sync::Arc;

use hyper::StatusCode;
use serde_json::json;

pub(crate) use self::containers::{translate_container, translate_filter, translate_lists};
pub(crate) use self::copy::{provide, replicate};
use self::export::Exports;
pub(crate) use self::local::on_event;
pub(crate) use self::lookup::{ClusterImage, resolve};
use self::registry::Credentials;
use self::tags::Tags;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::{networks, proxy};

/// The images' part of an endpoint.
#[derive(Debug)]
pub(crate) struct ImageState {
    tags: Tags,
    exports: Exports,
    credentials: Credentials,
}

impl ImageState {
    pub(crate) async fn open(state_dir: &Path) -> arpanet_core::Result<Self> {
        Ok(Self {
            tags: Tags::open(state_dir.join("endpoint-tags.json")).await?,
            exports: Exports::default(),
            credentials: Credentials::default(),
        })
    }
}

/// Handles `/images/PATH`.
pub(crate) async fn route(
    context: &Arc<Context>,
    path: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    let method = request.method.clone();
    match (method.as_str(), path, path.rsplit_once('/')) {
        ("GET", "json", _) => lists::list(context, request).await,
        ("POST", "prune", _) => lists::prune(context, request).await,
        ("POST", "create", _) => {
            let name = request.query.get("fromImage").to_owned();
            registry::forward(context, &context.local, &name, request).await
        }
        ("DELETE", ..) => lists::remove(context, path, request).await,
        ("GET", "get", _) => {
            let names = Vec::from_iter(request.query.all("names").map(str::to_owned));
            save(context, &names, request).await
        }
        ("GET", _, Some((name, "get"))) => save(context, &[name.to_owned()], request).await,
        ("POST", _, Some((name, "push"))) => {
            let tagged = tags::with_tag(name, request.query.get("tag"));
            let image = resolve(context, &tagged).await?;
            let engine = image.as_ref().map_or(&context.local, |it| it.source("").0);
            registry::forward(context, engine, name, request).await
        }
        (_, _, Some((name, action))) => call(context, name, action, request).await,
        _ => proxy::forward(context, &context.local, request).await,
    }
}

/// Builds on the entry node, because a client opens several connections for one build.
pub(crate) async fn build(context: &Arc<Context>, mut request: ApiRequest) -> ApiResult<Response> {
    let shared = Arc::clone(context);
    let update = async move { copy::update_outdated(&shared).await };
    context.complete(update).await?;
    let network = networks::name_of(context, request.query.get("networkmode"));
    if !network.is_empty() {
        request.query.set("networkmode", network);
    }
    proxy::forward(context, &context.local, request).await
}

/// Sends a call to a node with the image.
async fn call(
    context: &Context,
    name: &str,
    action: &str,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let image = lookup::require(context, name).await?;
    let (engine, local) = image.source(&origin::requested_architecture(&request));
    if local.is_alias {
        request.path = format!("/images/{}/{action}", local.local_id);
    }
    match (request.method.as_str(), action) {
        ("GET", "json") => {
            let (inspected, ()) = tokio::join!(engine.json(request.head()), origin::share(&image));
            let mut inspected = inspected?;
            origin::translate_image(&image, local, &mut inspected, &request);
            Ok(response::ok(&inspected))
        }
        ("POST", "tag") => {
            let name = tags::with_tag(request.query.get("repo"), request.query.get("tag"));
            tag(context, &image, &name).await
        }
        _ => proxy::forward(context, engine, request).await,
    }
}

/// Sets a tag on all nodes that have the image.
async fn tag(context: &Context, image: &ClusterImage, name: &str) -> ApiResult<Response> {
    // This makes the new tagging later than the one that it replaces.
    let _ = resolve(context, name).await;
    let tagging = context.images.tags.new_tagging(&image.latest.id);
    for (engine, local) in &image.copies {
        local::set_tag_on(engine, name, &local.local_id, &tagging).await?;
    }
    Ok(response::empty(StatusCode::CREATED))
}

/// Uses a node that has all images. Without one, they are first copied to the entry node.
async fn save(context: &Context, names: &[String], request: ApiRequest) -> ApiResult<Response> {
    let mut images = Vec::new();
    for name in names {
        images.extend(resolve(context, name).await?);
    }
    let engines = images.iter().flat_map(|image| &image.copies);
    let mut engines = engines.map(|(engine, _)| engine);
    let complete = engines.find(|it| images.iter().all(|image| image.is_on(it.node)));
    if let Some(engine) = complete {
        return proxy::forward(context, engine, request).await;
    }
    for image in &images {
        provide(context, image, &context.local).await?;
    }
    proxy::forward(context, &context.local, request).await
}

/// Handles `/arpanet2/PATH`, for the paths that no other module serves.
pub(crate) async fn route_peer(
    context: &Arc<Context>,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let (method, path) = (request.method.clone(), request.path.clone());
    let answer = match (method.as_str(), path.as_str()) {
        ("GET", local::INSPECT_PATH) => {
            json!(local::inspect(context, request.query.get("name")).await?)
        }
        ("GET", local::TAGS_PATH) => json!(local::tags(context).await?),
        ("POST", local::TAGS_PATH) => {
            let (shared, tag) = (Arc::clone(context), request.take_typed().await?);
            let change = async move { local::set_tag(&shared, tag).await };
            context.complete(change).await?;
            json!({})
        }
        ("POST", local::COMPARE_PATH) => {
            json!(local::compare(context, &request.take_typed().await?).await?)
        }
        ("POST", origin::IDENTIFY_PATH) => {
            json!(origin::identify(context, &request.take_typed().await?))
        }
        ("POST", origin::INHERIT_PATH) => {
            let (shared, inheritance) = (Arc::clone(context), request.take_typed().await?);
            let change = async move {
                origin::inherit(&shared, inheritance).await;
                Ok(json!({}))
            };
            context.complete(change).await?
        }
        ("POST", origin::SHARE_PATH) => {
            origin::share(&lookup::require(context, request.query.get("name")).await?).await;
            json!({})
        }
        ("GET" | "POST", registry::RELAY_PATH) => return registry::relay(context, request).await,
        ("POST", transfer::SEND_PATH) => {
            return Ok(transfer::send(context, request.take_typed().await?));
        }
        ("POST", copy::PUSH_PATH) => return copy::push(context, request).await,
        _ => return Err(ApiError::not_found("page not found")),
    };
    Ok(response::ok(&answer))
}
