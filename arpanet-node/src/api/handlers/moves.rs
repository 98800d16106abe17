//! Moves of containers, and archives of volumes.

use std::io;
use std::sync::Arc;

use arpanet_core::relocation::{MoveEvent, MoveRequest, VolumeImport};
use arpanet_core::{Error, ErrorKind};
use arpanet_endpoint::Endpoint;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use futures_util::{TryStreamExt, stream};

use crate::api::error::{ApiError, ApiResult};
use crate::api::responses::{JsonLines, VolumeArchive};
use crate::parts::NodeParts;

async fn endpoint(node: &NodeParts) -> Result<Arc<Endpoint>, Error> {
    node.running_endpoint().await.ok_or_else(|| {
        Error::new(
            ErrorKind::Unavailable,
            "this node serves no cluster endpoint",
        )
        .with_hint("run this command on a node with Docker")
    })
}

pub(crate) async fn run(
    State(node): State<NodeParts>,
    Json(request): Json<MoveRequest>,
) -> Result<JsonLines<MoveEvent>, ApiError> {
    let mut events = endpoint(&node).await?.move_containers(request).await?;
    Ok(JsonLines::new(stream::poll_fn(move |context| {
        events.poll_recv(context)
    })))
}

pub(crate) async fn export_volume(
    State(node): State<NodeParts>,
    Path(name): Path<String>,
) -> Result<VolumeArchive, ApiError> {
    let export = endpoint(&node).await?.export_volume(&name).await?;
    Ok(VolumeArchive(
        Body::from_stream(export.archive),
        export.writers,
    ))
}

pub(crate) async fn import_volume(
    State(node): State<NodeParts>,
    Path(name): Path<String>,
    Query(options): Query<VolumeImport>,
    body: Body,
) -> ApiResult<String> {
    let archive = body.into_data_stream().map_err(io::Error::other);
    Ok(Json(
        endpoint(&node)
            .await?
            .import_volume(&name, &options, archive)
            .await?,
    ))
}
