//! Brings an image to a node, for a container or for `arpanet2 push`.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::roster::NodeRef;
use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};

use super::lists::ClusterTags;
use super::local::{self, COMPARE_PATH, INSPECT_PATH, LocalImage, Overlap};
use super::lookup::{ClusterImage, ImageCopy, is_same, resolve};
use super::tags::is_digest;
use super::transfer::{Order, Report, SEND_PATH};
use super::{origin, registry};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::locks;
use crate::nodes::{Node, Nodes};
use crate::request::ApiRequest;
use crate::response::{self, JsonLines, Response, json_line};

/// The maximum number of attempts to copy an image with its tag. An attempt can fail because a
/// prune on the target removes the copy while it arrives.
const ATTEMPTS_WITH_TAG: usize = 5;

/// The route of `arpanet2 push`.
pub(super) const PUSH_PATH: &str = "/arpanet2/images/push";

/// A callback that receives the number of bytes sent so far, and the total.
type Progress<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// The result of bringing an image to an engine.
pub(super) struct Delivered {
    /// The image's id on the target.
    pub(super) local_id: String,
    /// The number of transferred bytes. A pull counts with the size of the image.
    pub(super) bytes: u64,
}

impl Delivered {
    pub(super) const fn new(local_id: String, bytes: u64) -> Self {
        Self { local_id, bytes }
    }
}

/// Ensures that the image's name refers to this image on an engine, and copies the image if needed.
pub(crate) async fn provide(
    context: &Context,
    image: &ClusterImage,
    target: &Engine,
) -> ApiResult<()> {
    image.attempts.lock().start();
    let copied = copy(context, image, target, &|_, _| {}).await.map(drop);
    copied.inspect_err(|error| image.attempts.lock().fail(target.node, error))
}

/// Copies the image of an inspected local container to another engine, and returns the image's id
/// there.
///
/// If the container's tag now refers to another image, the copy gets no tag.
pub(crate) async fn replicate(
    context: &Context,
    inspected: &Value,
    target: &Engine,
) -> ApiResult<String> {
    let name = inspected["Config"]["Image"].text();
    let id = inspected["Image"].text();
    let is_usable = |image: &ClusterImage| {
        let local = image.local_on(context.local.node);
        image.is_portable() && local.is_some_and(|local| local.local_id == id)
    };
    for _ in 0..ATTEMPTS_WITH_TAG {
        let Some(image) = resolve(context, name).await?.filter(is_usable) else {
            break;
        };
        if provide(context, &image, target).await.is_ok()
            && let Ok(copy) = inspect_on(target, name).await
        {
            return Ok(copy.local_id);
        }
    }
    let local = local::inspect(context, id).await?;
    let _lock = locks::lock(context, [format!("image {id} {}", target.node)].into()).await;
    let comparison = ApiRequest::post(COMPARE_PATH).json(&json!(local.content));
    let overlap: Overlap = target.typed(comparison).await?;
    let order = Order {
        local_id: local.local_id,
        target: target.node,
        present_layers: overlap.layers,
        architecture: None,
    };
    if let Some(id) = overlap.equal_id {
        return Ok(id);
    }
    let delivered = send_from(&context.local, &order, &|_, _| {}).await??;
    Ok(delivered.local_id)
}

async fn inspect_on(engine: &Engine, name: &str) -> ApiResult<LocalImage> {
    let request = ApiRequest::get(INSPECT_PATH).param("name", name);
    engine.typed(request).await
}

/// Updates the outdated tags of the entry node before a build. The endpoint cannot see which base
/// images a build uses, so it updates all of them.
///
/// A failed copy is only logged: one image that this engine cannot load must not prevent all builds.
pub(super) async fn update_outdated(context: &Context) -> ApiResult<()> {
    let (nodes, local) = (context.nodes(), &context.local);
    let native = native_architecture(&nodes, local);
    for name in ClusterTags::read(context).await?.superseded(local.node) {
        if let Some(image) = resolve(context, name).await?
            && native.is_some_and(|native| image.variant_for(native) == native)
            && let Err(error) = provide(context, &image, local).await
        {
            tracing::warn!(%error, "a build can use an outdated image");
        }
    }
    Ok(())
}

fn native_architecture<'a>(Nodes(nodes): &'a Nodes, engine: &Engine) -> Option<&'a str> {
    Some(&nodes.get(&engine.node)?.info()?.architecture)
}

/// Brings an image, its identity and its tag to an engine. Returns the number of transferred bytes.
/// A pull counts with the size of the image.
async fn copy(
    context: &Context,
    image: &ClusterImage,
    target: &Engine,
    progress: Progress<'_>,
) -> ApiResult<u64> {
    let (name, nodes) = (&image.name, context.nodes());
    let native = native_architecture(&nodes, target);
    let delivery = Delivery {
        context,
        image,
        target,
        architecture: native.map_or(image.architecture(), |native| image.variant_for(native)),
        progress,
    };
    let present = image.copy_on(target.node, delivery.architecture);
    let (_lock, Delivered { local_id, bytes }) = match present {
        Some(_) if !image.is_portable() => return Ok(0),
        Some(local) if local.id == image.latest.id && !origin::is_stale(local, image) => {
            return Ok(0);
        }
        Some(local) => (None, Delivered::new(local.local_id.clone(), 0)),
        None if image.is_portable() => {
            let names = [format!("image {name} {}", target.node)].into();
            let lock = locks::lock(context, names).await;
            (Some(lock), delivery.run().await?)
        }
        None => {
            let message = format!("{name} is no tag, so the image cannot be copied");
            let hint = format!("name it first: docker tag {name} NAME");
            return Err(ApiError::invalid(message).with_hint(hint));
        }
    };
    let named = async {
        origin::inherit_on(target, image, &local_id).await?;
        match image.latest.tagging() {
            Some(tagging) => local::set_tag_on(target, name, &local_id, &tagging).await,
            None => Ok(()),
        }
    };
    named.await.map_err(|error| delivery.copy_failed(&error))?;
    Ok(bytes)
}

/// The task to bring a variant of an image to an engine that lacks it.
struct Delivery<'a> {
    context: &'a Context,
    image: &'a ClusterImage,
    target: &'a Engine,
    architecture: &'a str,
    progress: Progress<'a>,
}

impl Delivery<'_> {
    /// Tries the nodes that have the image first, and the registry last.
    async fn run(&self) -> ApiResult<Delivered> {
        let (image, name, node) = (self.image, &self.image.name, &self.target.name);
        // The previous holder of the lock has usually made the same copy, so the target is checked
        // again.
        if let Ok(local) = inspect_on(self.target, name).await
            && is_same(&local, &image.latest)
            && local.has(self.architecture)
        {
            return Ok(Delivered::new(local.local_id, 0));
        }
        let mut failure = None;
        // Only a pull gives an image its digest, so an image that is named by digest is never
        // copied from a node.
        let sources = image.copies.iter().filter(|_| !is_digest(name));
        let mut sources = Vec::from_iter(sources.filter(|copy| copy.local.has(self.architecture)));
        // An export is expensive, so at most one node should make one. With this order, all entry
        // nodes choose the same source, even after further nodes have received the image.
        sources.sort_by_key(|ImageCopy { engine, local }| {
            (!local.is_exported, local.is_inherited, engine.node)
        });
        for source in sources {
            match self.load_from(source).await {
                Ok(result) => return result.map_err(|error| self.copy_failed(&error)),
                Err(error) => failure = Some(self.copy_failed(&error)),
            }
        }
        let pulled = registry::pull(self.context, image, self.target, self.architecture).await;
        match (pulled, failure) {
            (Ok(Some(pulled)), _) => Ok(pulled),
            (_, Some(failure)) => Err(failure),
            (Ok(None), None) => Err(ApiError::conflict(format!(
                "{node} has the architecture {}, for which {name} has no variant",
                self.architecture
            ))
            .with_hint("use another node, or build the image for that architecture")),
            // A 404 makes clients pull the image with their own credentials.
            (Err(error), None) => Err(ApiError::not_found(format!(
                "No such image: {name}: {node} could not pull it: {error}"
            ))
            .with_hint(format!(
                "check that {node} reaches the registry; if that needs a login, repeat docker --context arpanet2 pull {name}"
            ))),
        }
    }

    /// Copies the image from one source, without the layers that the target has. The nested result
    /// is that of [`send_from`].
    async fn load_from(&self, source: &ImageCopy) -> ApiResult<ApiResult<Delivered>> {
        let ImageCopy { engine, local } = source;
        let mut order = Order {
            local_id: local.local_id.clone(),
            target: self.target.node,
            present_layers: 0,
            architecture: None,
        };
        if local.content.architecture == self.architecture {
            let comparison = ApiRequest::post(COMPARE_PATH).json(&json!(local.content));
            match self.target.typed::<Overlap>(comparison).await {
                Ok(Overlap {
                    equal_id: Some(id), ..
                }) => return Ok(Ok(Delivered::new(id, 0))),
                Ok(overlap) => order.present_layers = overlap.layers,
                Err(error) => return Ok(Err(error)),
            }
        } else if local.content.is_known() {
            order.architecture = Some(self.architecture.to_owned());
        }
        send_from(engine, &order, self.progress).await
    }

    fn copy_failed(&self, error: &ApiError) -> ApiError {
        let (name, node) = (&self.image.name, &self.target.name);
        let message = format!("could not copy the image {name} to {node}: {error}");
        // A failed copy must be a server error, because clients would pull the image after a 404.
        match error.status.is_server_error() {
            true => ApiError::new(error.status, message),
            false => ApiError::internal(message),
        }
    }
}

/// Makes a source send an image, and waits for the result.
///
/// The outer error is a failure of the source, after which another source can still succeed. The
/// inner error is a failure of the target.
async fn send_from(
    source: &Engine,
    order: &Order,
    progress: Progress<'_>,
) -> ApiResult<ApiResult<Delivered>> {
    let request = ApiRequest::post(SEND_PATH).json(&json!(order));
    let mut lines = JsonLines::new(source.call(request).await?);
    loop {
        let line = lines.next().await;
        let line = line.map_err(|error| source.unreachable(&error))?;
        let line = line.ok_or_else(|| source.unreachable(&"its agent has stopped"))?;
        match serde_json::from_value(line) {
            Ok(Report::Progress { current, total }) => progress(current, total),
            Ok(Report::Loaded { id, bytes }) => return Ok(Ok(Delivered::new(id, bytes))),
            Ok(Report::Failed {
                status,
                message,
                at_target,
            }) => {
                let status = StatusCode::from_u16(status).unwrap_or_default();
                let error = ApiError::new(status, message);
                return if at_target {
                    Ok(Err(error))
                } else {
                    Err(error)
                };
            }
            Err(_) => {}
        }
    }
}

/// Copies the image `name` to each `node`. Without that parameter, copies it to all nodes that can
/// run it. Each line of the response is the progress or the result of one node.
pub(super) async fn push(context: &Arc<Context>, request: ApiRequest) -> ApiResult<Response> {
    let (name, nodes) = (request.query.get("name"), context.nodes());
    let mut targets = BTreeMap::new();
    for text in request.query.all("node") {
        let node = find_node(&nodes, &text.parse()?)?;
        targets.insert(node.address, node.clone());
    }
    let image = resolve(context, name).await?.ok_or_else(|| {
        ApiError::not_found(format!("no reachable node has the image {name}"))
            .with_hint("docker --context arpanet2 images lists the images of the cluster")
    })?;
    let is_optional = targets.is_empty();
    if is_optional {
        targets.extend(nodes.iter().map(|node| (node.address, node.clone())));
    }
    let (shared, (sender, response)) = (Arc::clone(context), response::json_stream());
    context.spawn(async move {
        let push_to = async |node: &Node| {
            let progress = |current: u64, total: u64| {
                let line = json!({"node": node.name, "current": current, "total": total});
                let _ = sender.try_send(Ok(json_line(&line)));
            };
            let target = suitable_engine(&image, node);
            let is_built = (node.info()).is_none_or(|info| image.is_built_for(&info.architecture));
            let is_required = target.is_ok() && (image.architecture().is_empty() || is_built);
            let result = match target {
                Ok(target) => copy(&shared, &image, target, &progress).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(bytes) => json!({"bytes": bytes}),
                Err(error) if is_optional && !is_required => json!({"skipped": error.message}),
                Err(error) => json!({"error": error.message, "status": error.status.as_u16()}),
            }
        };
        let pushes = targets.values().map(async |node| {
            let mut line: Value = push_to(node).await;
            line["node"] = node.name.as_str().into();
            let _ = sender.send(Ok(json_line(&line))).await;
        });
        tokio::select! {
            _ = join_all(Vec::from_iter(pushes)) => {}
            () = sender.closed() => {}
        }
    });
    Ok(response)
}

fn find_node<'a>(nodes: &'a Nodes, wanted: &NodeRef) -> ApiResult<&'a Node> {
    let text = wanted.to_string();
    let found = (nodes.iter()).find(|node| node.name == text || node.address.to_string() == text);
    found.ok_or_else(|| {
        let error = ApiError::from(wanted.not_found());
        ApiError::not_found(error.message)
    })
}

fn suitable_engine<'a>(image: &ClusterImage, node: &'a Node) -> ApiResult<&'a Engine> {
    let name = &node.name;
    let Some(engine) = &node.engine else {
        let error = ApiError::unavailable(format!("{name} {}", node.absence()));
        return Err(error.with_hint(format!("run arpanet2 doctor on {name}")));
    };
    match image.obstacle(node) {
        Some(obstacle) => {
            let error = ApiError::conflict(format!("{name} {obstacle}"));
            Err(error.with_hint(format!("pull the image on {name}")))
        }
        None => Ok(engine),
    }
}
