//! The HTTP API of a node: JSON on a Unix socket that only root can open.
//!
//! [`routes`] lists all operations, and the [`handlers`] implement them. [`openapi`] describes each from the signature of its handler.
//! [`error`] turns all errors into JSON. Requests and responses are types of `arpanet-client` and `arpanet-core`.

mod error;
mod forms;
mod handlers;
mod json_object;
pub(crate) mod metrics;
mod openapi;
mod responses;
mod routes;
mod service_metrics;
mod socket;

use std::sync::Arc;

use arpanet_client::Shutdown;
use arpanet_core::{Cluster, Deployments};
use axum::extract::FromRef;
use axum::middleware::map_response;
use axum::{Extension, Router};
use tokio::sync::mpsc;

use self::error::report_errors_as_json;

pub(crate) use self::handlers::alerts::report_problems;
pub(crate) use self::handlers::why::serve_diagnoses;
pub(crate) use self::socket::ApiSocket;
use crate::parts::NodeParts;

impl FromRef<NodeParts> for Cluster {
    fn from_ref(state: &NodeParts) -> Self {
        state.cluster.clone()
    }
}

impl FromRef<NodeParts> for Arc<dyn Deployments> {
    fn from_ref(state: &NodeParts) -> Self {
        state.deployments()
    }
}

/// The whole API.
pub(crate) fn router(state: NodeParts, shutdown_requests: mpsc::Sender<Shutdown>) -> Router {
    let router = routes::all().router.with_state(state);
    router
        .layer(Extension(shutdown_requests))
        .layer(map_response(report_errors_as_json))
}

/// The routes for images and the key-value store, which need only a [`Cluster`].
pub fn cluster_router<S: Clone + Send + Sync + 'static>(cluster: Cluster) -> Router<S> {
    let routes = routes::images().merge(routes::key_value());
    routes.router.with_state(cluster)
}
