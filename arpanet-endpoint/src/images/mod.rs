//! Images, which stay on the engines that have them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use arpanet_core::NodeAddr;
use serde_json::Value;

use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::proxy;
use crate::request::ApiRequest;
use crate::response::Response;

/// The images' part of an endpoint.
#[derive(Debug)]
pub(crate) struct ImageState;

impl ImageState {
    pub(crate) async fn open(_state_dir: &Path) -> arpanet_core::Result<Self> {
        Ok(Self)
    }
}

/// The image that a name means in the cluster.
#[derive(Debug)]
pub(crate) struct ClusterImage {
    /// The CPU architecture, in Go's spelling.
    pub(crate) architecture: String,
    /// The nodes on which the name already means this image.
    pub(crate) holders: BTreeSet<NodeAddr>,
    /// Whether [`provide`] can bring it to other nodes.
    pub(crate) is_portable: bool,
}

/// Returns `None` if no reachable engine has the image.
pub(crate) async fn resolve(context: &Context, name: &str) -> ApiResult<Option<ClusterImage>> {
    let request = ApiRequest::get(format!("/images/{name}/json"));
    let found = context.nodes().ask_all(&request).await?.found;
    Ok(found.first().map(|(_, image)| ClusterImage {
        architecture: image["Architecture"].text().to_owned(),
        holders: found.iter().map(|(engine, _)| engine.node).collect(),
        is_portable: false,
    }))
}

/// Makes the name mean this image on an engine.
pub(crate) async fn provide(
    _context: &Arc<Context>,
    image: &ClusterImage,
    target: &Engine,
) -> ApiResult<()> {
    match image.holders.contains(&target.node) {
        true => Ok(()),
        false => Err(ApiError::not_found("No such image").on_node(&target.name)),
    }
}

/// Handles an image event of the local engine. `None` means that events can have been missed.
pub(crate) async fn on_event(_context: &Context, _event: Option<&Value>) {}

/// Handles `/images/PATH`.
pub(crate) async fn route(
    context: &Arc<Context>,
    _path: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    proxy::forward(context, &context.local, request).await
}

/// Handles `/arpanet2/PATH`, for the paths that no other module serves.
pub(crate) async fn route_peer(
    _context: &Arc<Context>,
    _path: &str,
    _request: ApiRequest,
) -> ApiResult<Response> {
    Err(ApiError::not_found("page not found"))
}
