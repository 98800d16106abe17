//! Moves of containers.

use arpanet_core::relocation::{MoveEvent, MoveRequest};
use arpanet_core::{Error, ErrorKind};
use axum::Json;
use axum::extract::State;
use futures_util::stream;

use crate::api::error::ApiError;
use crate::api::responses::JsonLines;
use crate::node::parts::NodeParts;

pub(crate) async fn run(
    State(node): State<NodeParts>,
    Json(request): Json<MoveRequest>,
) -> Result<JsonLines<MoveEvent>, ApiError> {
    let endpoint = match &node.endpoint {
        Some(subsystem) => subsystem.endpoint().await,
        None => None,
    };
    let endpoint = endpoint.ok_or_else(|| {
        Error::new(
            ErrorKind::Unavailable,
            "this node serves no cluster endpoint",
        )
        .with_hint("run this command on a node with Docker")
    })?;
    let mut events = endpoint.move_containers(request).await?;
    Ok(JsonLines::new(stream::poll_fn(move |context| {
        events.poll_recv(context)
    })))
}
