//! Presents the images of all engines as one image store.
//!
//! A tag can refer to different images on different nodes. In the cluster, it refers to the image
//! that was tagged last. A node receives that image when it needs it.
//!
//! - Each node reports the images of its own engine ([`local`], [`tags`]).
//! - The entry node combines the reports ([`lookup`]) and decides which nodes can get the image
//!   ([`targets`]).
//! - The entry node requests the image from a node that has it ([`copy`], [`transfer`]), or makes
//!   the target pull it ([`registry`]).
//! - The sender composes an [`archive`] from the engine's [`store`] or from an [`export`].
//! - A copy can have another id than the original. Clients see the identity of the original on all
//!   nodes ([`origin`], [`containers`]).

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
use self::lookup::ImageCopy;
pub(crate) use self::lookup::{ClusterImage, resolve};
use self::registry::Credentials;
use self::tags::Tags;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::{networks, proxy};

/// The state that an endpoint keeps for images.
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
            let engine = image.as_ref().map(|image| &image.source("").engine);
            registry::forward(context, engine.unwrap_or(&context.local), name, request).await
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

/// Handles `/images/NAME/ACTION` on a node that has the image.
async fn call(
    context: &Context,
    name: &str,
    action: &str,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let image = lookup::require(context, name).await?;
    let ImageCopy { engine, local } = image.source(&origin::requested_architecture(&request));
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
    // The new tagging must be later than the tagging that it replaces, even if clocks differ. The
    // lookup advances this node's time for taggings past the current tagging.
    let _ = resolve(context, name).await;
    let tagging = context.images.tags.new_tagging(&image.latest.id);
    for ImageCopy { engine, local } in &image.copies {
        local::set_tag_on(engine, name, &local.local_id, &tagging).await?;
    }
    Ok(response::empty(StatusCode::CREATED))
}

/// Handles `docker save` on a node that has all named images. If there is no such node, copies the
/// images to the entry node first.
async fn save(context: &Context, names: &[String], request: ApiRequest) -> ApiResult<Response> {
    let mut images = Vec::new();
    for name in names {
        images.extend(resolve(context, name).await?);
    }
    let mut copies = images.iter().flat_map(|image| &image.copies);
    let has_all = |node| images.iter().all(|image| image.is_on(node));
    if let Some(copy) = copies.find(|copy| has_all(copy.engine.node)) {
        return proxy::forward(context, &copy.engine, request).await;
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
