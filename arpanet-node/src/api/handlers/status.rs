//! The status of the node and its cluster.

use std::time::Duration;

use arpanet_client::{ErrorReport, NodeSummary, StackInfo, Status};
use arpanet_core::cluster::NodeStatus;
use arpanet_core::discovery::MemberState;
use arpanet_core::overlay::PeerState;
use arpanet_core::{Cluster, Error, ErrorKind, Result};
use arpanet_wireguard::TunnelKind;
use axum::Json;
use axum::extract::State;
use tokio::time::timeout;

use crate::api::error::ApiResult;
use crate::api::handlers::services::to_listed_services;
use crate::config::settings::name_of;
use crate::parts::NodeParts;

/// The status must be available while weave or Consul hang.
const BACKEND_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn read(State(state): State<NodeParts>) -> ApiResult<Status> {
    Ok(Json(collect(&state, &host_problems(&state).await).await?))
}

/// Returns the problems of this host's routes and address families.
pub(super) async fn host_problems(state: &NodeParts) -> Vec<Error> {
    let families = state.family_table().await;
    let mut problems = Vec::from_iter(families.and_then(|table| table.local_mismatch()));
    if let Ok(Ok(of_host)) = timeout(BACKEND_TIMEOUT, state.host_network.problems()).await {
        problems.extend(of_host);
    }
    problems
}

pub(super) async fn collect(state: &NodeParts, host_problems: &[Error]) -> Result<Status> {
    let cluster = &state.cluster;
    let membership = cluster
        .membership()
        .await
        .ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node is still starting"))?;
    let catalog = cluster.catalog().await?;
    let nodes = cluster.nodes().await?;
    let closed = nodes.iter().filter(|node| node.has_closed_ingress);
    let closed_ingress_nodes = closed.map(|node| node.address).collect();
    let mut advice = super::roles::advice(cluster).await;
    if let Some(consul) = &state.consul {
        let servers = nodes.iter().filter(|node| node.role.admits()).count();
        advice.extend(consul.advice(servers, catalog.is_stale).await);
    }
    advice.extend(state.dns.advice());
    for problem in host_problems {
        advice.push(format!("{problem}; {}", problem.hint().unwrap_or_default()));
    }
    let connections = timeout(BACKEND_TIMEOUT, state.overlay.weave_connections()).await;
    let connections = connections.ok().and_then(Result::ok).unwrap_or_else(|| {
        advice
            .push("the weave router does not respond; see arpanet2 doctor and the log".to_owned());
        Vec::new()
    });
    let tunnel = state.overlay.tunnel_kind();
    let local = membership.local_node;
    let node = NodeSummary::new(local.node, local.name, local.role);
    let runtime = cluster.runtime().map_or("none", |runtime| runtime.name());
    let stack = StackInfo::new(
        cluster.overlay().name().to_owned(),
        tunnel.map(|kind| match kind {
            TunnelKind::Kernel => "kernel".to_owned(),
            _ => "user".to_owned(),
        }),
        cluster.discovery().name().to_owned(),
        runtime.to_owned(),
        name_of(state.dns.kind()),
    );
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let mut status = Status::new(node, stack, version, membership.cluster.to_string());
    status.key = membership.key.id;
    status.nodes = nodes;
    status.closed_ingress_nodes = closed_ingress_nodes;
    status.services = to_listed_services(cluster, catalog.instances);
    status.groups = cluster.groups();
    status.stale = catalog.is_stale;
    status.hidden = state.operator_state.hidden_subnets();
    status.advice = advice;
    status.connections = connections;
    if state.is_embedded {
        status.embedded_in = Some(crate::host::current_program()?.display().to_string());
    }
    add_outages(cluster, &mut status).await?;
    Ok(status)
}

async fn add_outages(cluster: &Cluster, status: &mut Status) -> Result<()> {
    // After `arpanet2 stop`, a node is only in the roster.
    let roster = match cluster.discovery().roster().await {
        Err(error) if error.kind() == ErrorKind::Unsupported => Default::default(),
        roster => roster?,
    };
    let stopped = roster
        .holders()
        .filter(|holder| status.nodes.iter().all(|node| node.address != holder.node));
    status.stopped_nodes = stopped
        .map(|holder| {
            let name = holder.name.clone();
            let mut node = NodeStatus::new(holder.node, name, holder.role, MemberState::Down);
            (node.drained, node.endpoint) = (cluster.is_drained(holder.node), holder.endpoint);
            node
        })
        .collect();
    status.downtimes_s = status
        .all_nodes()
        .filter_map(|node| Some((node.address, cluster.downtime(node.address)?.as_secs())))
        .collect();
    status.uptime_s = cluster.uptime().map(|uptime| uptime.as_secs());
    status.disconnected_nodes = cluster.disconnected_nodes().await?;
    for peer in cluster.overlay().peers().await? {
        let paths = match peer.state {
            PeerState::Up => &mut status.relayed_nodes,
            _ => &mut status.last_relays,
        };
        paths.extend(peer.relayed.map(|path| (peer.node, path)));
    }
    Ok(())
}

pub(crate) async fn list_host_problems(
    State(state): State<NodeParts>,
) -> ApiResult<Vec<ErrorReport>> {
    let problems = state.host_network.problems().await?;
    Ok(Json(problems.iter().map(ErrorReport::from).collect()))
}
