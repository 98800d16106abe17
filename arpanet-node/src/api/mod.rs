//! The HTTP API of the agent: JSON on a Unix socket that only root can open.
//!
//! [`router`] lists all routes. The [`handlers`](crate::api::handlers) implement them, and
//! [`api_error`](crate::api::error) turns all errors into JSON. Requests and responses are types of
//! `arpanet-client`.

mod error;
mod handlers;
pub(crate) mod metrics;

use arpanet_client::Shutdown;
use arpanet_core::Cluster;
use axum::extract::FromRef;
use axum::middleware::map_response;
use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use tokio::sync::mpsc;

use crate::api::error::report_errors_as_json;
use crate::api::handlers::{
    addresses, cluster, containers, images, keys, kv, networks, roles, services, status, why,
};
use crate::node::parts::NodeParts;

impl FromRef<NodeParts> for Cluster {
    fn from_ref(state: &NodeParts) -> Self {
        state.cluster.clone()
    }
}

/// The whole API.
pub(crate) fn router(state: NodeParts, shutdown_requests: mpsc::Sender<Shutdown>) -> Router {
    Router::new()
        .route("/v1/ping", get(async || Json(())))
        .route("/v1/status", get(status::read))
        .route("/v1/host-problems", get(status::list_host_problems))
        .route("/v1/shutdown", post(cluster::shut_down))
        .route("/v1/nodes", get(cluster::list_nodes))
        .route("/v1/nodes/{node}", delete(cluster::remove_node))
        .route(
            "/v1/nodes/{node}/drain",
            post(cluster::drain).delete(cluster::undrain),
        )
        .route("/v1/nodes/{node}/promote", post(roles::promote))
        .route("/v1/nodes/{node}/demote", post(roles::demote))
        .route("/v1/nodes/{node}/recover", post(roles::recover))
        .route("/v1/membership-problems", get(roles::list_problems))
        .route("/v1/peers", post(cluster::find_peer))
        .route("/v1/family-mismatch", get(cluster::family_mismatch))
        .route("/v1/key", post(keys::rotate))
        .route("/v1/password", post(keys::change_password))
        .route("/v1/why", get(why::diagnose_path))
        .route("/v1/services", get(services::list))
        .route("/v1/summary", get(services::summarize))
        .route("/v1/resolve", get(services::resolve))
        .route("/v1/instances", post(services::register))
        .route("/v1/instances/{id}", delete(services::deregister))
        .route("/v1/networks", get(networks::list).post(networks::create))
        .route("/v1/networks/{name}", delete(networks::remove))
        .route(
            "/v1/system-subnets/{subnet}",
            post(addresses::expose).delete(addresses::hide),
        )
        .route(
            "/v1/containers",
            get(containers::list).post(containers::run),
        )
        .route("/v1/containers/{name}", delete(containers::remove))
        .route("/v1/containers/{name}/stop", post(containers::stop))
        .route("/v1/containers/{name}/logs", get(containers::logs))
        .route("/v1/containers/{name}/exec", post(containers::exec))
        .route("/v1/containers/{name}/addresses", post(addresses::attach))
        .route(
            "/v1/containers/{name}/addresses/{ip}",
            delete(addresses::detach),
        )
        // The paths of the first release.
        .route("/v1/end", post(cluster::shut_down))
        .route(
            "/v1/planes/{subnet}",
            post(addresses::expose).delete(addresses::hide),
        )
        .route("/metrics", get(metrics::render))
        .merge(cluster_router(state.cluster.clone()))
        .with_state(state)
        .layer(Extension(shutdown_requests))
        .layer(map_response(report_errors_as_json))
}

/// The routes for images and the key-value store, which need only a [`Cluster`].
pub fn cluster_router<S: Clone + Send + Sync + 'static>(cluster: Cluster) -> Router<S> {
    Router::new()
        .route("/v1/images/pull", post(images::pull))
        .nest("/v1/kv", kv::router())
        .with_state(cluster)
}
