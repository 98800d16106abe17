//! Brings an image to a node, for a container or for `arpanet2 push`.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::roster::NodeRef;
use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};

use super::lists::ClusterTags;
use super::local::{self, COMPARE_PATH, INSPECT_PATH, LocalImage, Overlap};
use super::lookup::{ClusterImage, is_same, resolve};
use super::transfer::{Order, Report, SEND_PATH};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::locks;
use crate::nodes::{Node, Nodes};
use crate::request::ApiRequest;
use crate::response::{self, JsonLines, Response, json_line};

/// The route of `arpanet2 push`.
pub(super) const PUSH_PATH: &str = "/arpanet2/images/push";

/// Receives the bytes that are sent, and their total.
type Progress<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// Makes the name mean this image on an engine.
pub(crate) async fn provide(
    context: &Context,
    image: &ClusterImage,
    target: &Engine,
) -> ApiResult<()> {
    copy(context, image, target, &|_, _| {}).await.map(drop)
}

/// Updates the tags of the entry node before a build, whose base images the endpoint cannot see.
///
/// A failed copy is only logged: one image that this engine cannot load must not prevent all builds.
pub(super) async fn update_outdated(context: &Context) -> ApiResult<()> {
    let (nodes, local) = (context.nodes(), &context.local);
    let info = nodes.0.get(&local.node).and_then(Node::info);
    for name in ClusterTags::read(context).await?.superseded(local.node) {
        if let Some(image) = resolve(context, name).await?
            && info.is_some_and(|info| info.architecture == image.architecture())
            && let Err(error) = provide(context, &image, local).await
        {
            tracing::warn!(%error, "a build can use an outdated image");
        }
    }
    Ok(())
}

/// Returns the number of transferred bytes.
async fn copy(
    context: &Context,
    image: &ClusterImage,
    target: &Engine,
    progress: Progress<'_>,
) -> ApiResult<u64> {
    let name = &image.name;
    let Some(tagging) = image.latest.tagging() else {
        let error = ApiError::invalid(format!("{name} is no tag, so the image cannot be copied"));
        return match image.is_on(target.node) {
            true => Ok(0),
            false => Err(error.with_hint(format!("name it first: docker tag {name} NAME"))),
        };
    };
    let present = image.copies.iter().find(|it| it.0.node == target.node);
    let copied = async {
        let (_lock, (local_id, bytes)) = match present {
            Some((_, local)) if local.id == tagging.id => return Ok(0),
            Some((_, local)) => (None, (local.local_id.clone(), 0)),
            None => {
                let names = [format!("image {name} {}", target.node)].into();
                let lock = locks::lock(context, names).await;
                (Some(lock), load(image, target, progress).await?)
            }
        };
        local::set_tag_on(target, name, &local_id, &tagging).await?;
        Ok(bytes)
    };
    copied.await.map_err(|error: ApiError| {
        let message = format!(
            "could not copy the image {name} to {}: {error}",
            target.name
        );
        // After a 404, clients would pull the image.
        match error.status.is_server_error() {
            true => ApiError::new(error.status, message),
            false => ApiError::internal(message),
        }
    })
}

/// Returns the id of the image's content on the target, and the bytes that were transferred for it.
async fn load(
    image: &ClusterImage,
    target: &Engine,
    progress: Progress<'_>,
) -> ApiResult<(String, u64)> {
    // The previous holder of the lock has usually made the same copy.
    let inspection = ApiRequest::get(INSPECT_PATH).param("name", &image.name);
    if let Ok(local) = target.typed::<LocalImage>(inspection).await
        && is_same(&local, &image.latest)
    {
        return Ok((local.local_id, 0));
    }
    let comparison = ApiRequest::post(COMPARE_PATH).json(&json!(image.latest.content));
    let overlap: Overlap = target.typed(comparison).await?;
    if let Some(id) = overlap.equal_id {
        return Ok((id, 0));
    }
    let mut failure = ApiError::internal("no node has it");
    for (source, local) in &image.copies {
        if local.content.architecture != image.architecture() {
            continue;
        }
        let order = Order {
            local_id: local.local_id.clone(),
            target: target.node,
            present_layers: overlap.layers,
        };
        match send_from(source, &order, progress).await {
            Ok(Ok(loaded)) => return Ok(loaded),
            Ok(Err(error)) => return Err(error),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// The outer error is the source's, so that another one can succeed. The inner one is the target's.
async fn send_from(
    source: &Engine,
    order: &Order,
    progress: Progress<'_>,
) -> ApiResult<ApiResult<(String, u64)>> {
    let request = ApiRequest::post(SEND_PATH).json(&json!(order));
    let mut lines = JsonLines::new(source.call(request).await?);
    loop {
        let line = lines.next().await;
        let line = line.map_err(|error| source.unreachable(&error))?;
        let line = line.ok_or_else(|| source.unreachable(&"its agent has stopped"))?;
        match serde_json::from_value(line) {
            Ok(Report::Progress { current, total }) => progress(current, total),
            Ok(Report::Loaded { id, bytes }) => return Ok(Ok((id, bytes))),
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

/// Copies the image `name` to each `node`, or else to all that can run it. Each line of the response is the progress or result of a node.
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
        targets.clone_from(&nodes.0);
    }
    let (shared, (sender, response)) = (Arc::clone(context), response::json_stream());
    context.spawn(async move {
        let push_to = async |node: &Node| {
            let progress = |current: u64, total: u64| {
                let line = json!({"node": node.name, "current": current, "total": total});
                let _ = sender.try_send(Ok(json_line(&line)));
            };
            let result = match suitable_engine(&image, node) {
                Ok(target) => copy(&shared, &image, target, &progress).await,
                Err(error) if is_optional => return json!({"skipped": error.message}),
                Err(error) => Err(error),
            };
            result.map_or_else(
                |error| json!({"error": error.message, "status": error.status.as_u16()}),
                |bytes| json!({"bytes": bytes}),
            )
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
    let (name, wanted) = (&node.name, image.architecture());
    let Some(engine) = &node.engine else {
        let error = ApiError::unavailable(format!("{name} {}", node.absence()));
        return Err(error.with_hint(format!("run arpanet2 doctor on {name}")));
    };
    match node.info().map(|info| &info.architecture) {
        Some(actual) if actual != wanted && !wanted.is_empty() && !image.is_on(node.address) => {
            let message = format!("{name} has the architecture {actual}, not {wanted}");
            Err(ApiError::conflict(message).with_hint(format!("pull the image on {name}")))
        }
        _ => Ok(engine),
    }
}
