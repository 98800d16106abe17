//! Roles of nodes, and problems of the membership.

use arpanet_core::Cluster;
use arpanet_core::cluster::{MembershipProblem, RoleChange};
use arpanet_core::roster::NodeRef;
use axum::Json;
use axum::extract::{Path, Query, State};
use serde::Deserialize;

use super::cluster::node_address;
use crate::api::error::ApiResult;

pub(crate) async fn promote(
    State(cluster): State<Cluster>,
    Path(node): Path<NodeRef>,
) -> ApiResult<RoleChange> {
    let node = node_address(&cluster, &node).await?;
    Ok(Json(cluster.promote(node).await?))
}

pub(crate) async fn demote(
    State(cluster): State<Cluster>,
    Path(node): Path<NodeRef>,
) -> ApiResult<RoleChange> {
    let node = node_address(&cluster, &node).await?;
    Ok(Json(cluster.demote(node).await?))
}

#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RecoveryQuery {
    /// Whether to continue without the confirmations of nodes that are down.
    #[serde(default)]
    ignore_down: bool,
}

pub(crate) async fn recover(
    State(cluster): State<Cluster>,
    Path(node): Path<NodeRef>,
    Query(query): Query<RecoveryQuery>,
) -> ApiResult<RoleChange> {
    let node = node_address(&cluster, &node).await?;
    let change = cluster.confirm_recovery(node, query.ignore_down).await?;
    Ok(Json(change))
}

pub(crate) async fn list_problems(
    State(cluster): State<Cluster>,
) -> ApiResult<Vec<MembershipProblem>> {
    Ok(Json(cluster.membership_problems().await?))
}

/// Returns the problems of the membership as advice for the status.
pub(crate) async fn advice(cluster: &Cluster) -> Vec<String> {
    let problems = cluster.membership_problems().await.unwrap_or_default();
    let to_advice = |problem: &MembershipProblem| format!("{}; {}", problem.message, problem.hint);
    problems.iter().map(to_advice).collect()
}
