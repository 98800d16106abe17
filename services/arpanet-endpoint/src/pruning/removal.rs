//! Removes a container of this node for an endpoint, together with its spare.

use std::sync::Arc;

use super::spares;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{self, vanished};
use crate::json::Json;
use crate::labels;
use crate::request::ApiRequest;
use crate::response::Response;

/// `DELETE` of this path and a container works as in Docker's API. With the parameter `prune`, a container with a spare is refused.
pub(crate) const PATH_PREFIX: &str = "/arpanet2/containers/";

pub(crate) async fn respond(context: &Arc<Context>, request: ApiRequest) -> ApiResult<Response> {
    let shared = Arc::clone(context);
    context
        .complete(async move { remove(&shared, request).await })
        .await
}

async fn remove(context: &Context, mut request: ApiRequest) -> ApiResult<Response> {
    let reference = request.path.split_off(PATH_PREFIX.len());
    request.path = format!("/containers/{reference}");
    let Ok(inspected) = context.local.inspect(&reference).await else {
        return context.local.send(request).await;
    };
    let id = inspected["Id"].text();
    let key = labels::key(&inspected["Config"]["Labels"], id);
    let _lock = spares::lock(context, key).await;
    let (has_spare, is_prune) = (spares::exists(context, key), request.query.is_true("prune"));
    if has_spare && is_prune {
        return Err(ApiError::conflict("the container is about to start"));
    }
    let nodes = context.nodes();
    let response = context.local.send(request).await?;
    if !response.status().is_success() {
        return Ok(response);
    }
    let local = nodes.0.get(&context.local.node);
    let summary = local.and_then(|node| node.inventory.as_ref()?.containers.get(id));
    // A full disk must not fail a removal. The background tasks repeat these steps.
    let _ = spares::discard(context, key).await;
    if let Some((node, summary)) = local.zip(summary) {
        // A prune is no command for a container that should run.
        let _ = match is_prune && summary.is_expected() {
            true => vanished::note_loss(context, summary).await,
            false => vanished::settle_removed(context, node, summary).await,
        };
    }
    // Its deputies then release its image before the client's next request.
    if summary.is_some_and(|it| it.protection().is_some()) {
        let _ = inventory::refresh_containers(context, [id]).await;
    }
    Ok(response)
}
