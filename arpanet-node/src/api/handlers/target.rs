//! The node and the container that a path names.

use arpanet_core::cluster::NodeRuntime;
use arpanet_core::roster::NodeRef;
use arpanet_core::{Cluster, ContainerName};
use axum::extract::{FromRef, FromRequestParts, Path};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::cluster::node_address;
use crate::api::error::ApiError;
use crate::api::openapi::Input;

/// The runtime of the node in the path, or else of this one.
pub(crate) struct Target(pub(super) NodeRuntime);

#[derive(Deserialize)]
struct NodePath {
    node: Option<NodeRef>,
}

#[derive(Deserialize)]
pub(crate) struct ContainerPath {
    pub(super) name: ContainerName,
}

impl Input for Target {}

impl<S: Send + Sync> FromRequestParts<S> for Target
where
    Cluster: FromRef<S>,
{
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let cluster = Cluster::from_ref(state);
        let path = Path::<NodePath>::from_request_parts(parts, state).await;
        let node = match &path.map_err(IntoResponse::into_response)?.node {
            Some(node) => node_address(&cluster, node).await,
            None => Ok(cluster.local_node()),
        };
        let node = node.map_err(|error| ApiError::from(error).into_response())?;
        Ok(Self(cluster.on(node)))
    }
}
