//! The problems of the cluster, its applications and their data.

use std::time::Duration;

use arpanet_client::ErrorReport;
use arpanet_client::problems::Problem;
use arpanet_core::application::Applications;
use arpanet_core::cluster::StateChange;
use arpanet_core::{Cluster, Result};
use arpanet_problems::ClusterState;
use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;

use super::status;
use crate::api::error::ApiResult;
use crate::parts::NodeParts;

/// Longer than the interval at which the web page of a large cluster asks for the links.
const LINK_LIFETIME: Duration = Duration::from_secs(30);

#[derive(Deserialize, schemars::JsonSchema)]
pub(crate) struct ProblemQuery {
    /// Whether to add the problems of all single containers, and of the links that `/v1/links` has returned in the last 30 s. The node
    /// then connects to all others, as for `/v1/events`.
    #[serde(default)]
    all: bool,
}

pub(crate) async fn list(
    State(node): State<NodeParts>,
    Query(query): Query<ProblemQuery>,
) -> ApiResult<Vec<Problem>> {
    let mut state = read_state(&node).await?;
    if let Some(endpoint) = node.running_endpoint().await {
        state.unused_nodes = endpoint.unused_nodes(&state.unusable_nodes()).await;
    }
    if query.all {
        state.links = node.recent_links.get(LINK_LIFETIME).unwrap_or_default();
        let mut events = node.cluster.state_events();
        while let Some(event) = events.next().await {
            match event.change {
                StateChange::Container {
                    node, container, ..
                } => state.containers.push((node, *container)),
                StateChange::Health {
                    node,
                    container,
                    health,
                    ..
                } => drop(state.health.insert((node, container), health)),
                StateChange::Synced => break,
                _ => {}
            }
        }
    }
    Ok(Json(state.problems()))
}

/// Returns the input of the rules, as this node knows it. It calls no other node, because alerts and metrics read it often.
pub(crate) async fn read_state(node: &NodeParts) -> Result<ClusterState> {
    let cluster = &node.cluster;
    let host = status::host_problems(node).await;
    let mut state = ClusterState::from(status::collect(node, &host).await?);
    state.host = host.iter().map(ErrorReport::from).collect();
    state.membership = cluster.membership_problems().await.unwrap_or_default();
    state.networks = cluster.networks().into_iter().map(Into::into).collect();
    state.ingress = [cluster.ingress(), cluster.published_ports()].concat();
    state.applications = cluster.applications();
    state.https = node.https.status();
    let backups = async { node.backups.backups()?.list().await };
    state.backups = backups.await.unwrap_or_default();
    state.jobs = node.deployments().jobs().await.unwrap_or_default();
    state.receivers = node
        .alerts()
        .map(|alerts| alerts.list(&cluster.live_nodes()))
        .unwrap_or_default();
    if let Some(endpoint) = node.running_endpoint().await {
        state.unused_nodes = endpoint.nodes_unused_here();
    }
    Ok(state)
}

pub(crate) async fn list_applications(State(cluster): State<Cluster>) -> Json<Applications> {
    Json(Applications::clone(&cluster.applications()))
}

pub(crate) async fn list_missing_data(State(node): State<NodeParts>) -> ApiResult<Vec<String>> {
    Ok(Json(match node.running_endpoint().await {
        Some(endpoint) => endpoint.missing_data().await?,
        None => Vec::new(),
    }))
}
