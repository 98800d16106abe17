//! The status of the node and its cluster.

use std::time::Duration;

use arpanet_client::{
    ErrorReport, ListedNode, NodeDetails, NodeSummary, StackInfo, Status, StatusDetails,
};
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

pub(crate) async fn read(State(state): State<NodeParts>) -> ApiResult<StatusDetails> {
    Ok(Json(details(&state, &host_problems(&state).await).await?))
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

pub(super) async fn details(state: &NodeParts, host_problems: &[Error]) -> Result<StatusDetails> {
    let cluster = &state.cluster;
    let membership = cluster
        .membership()
        .await
        .ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node is still starting"))?;
    let catalog = cluster.catalog().await?;
    let nodes = cluster.nodes().await?;
    let closed = nodes.iter().filter(|node| node.has_closed_ingress);
    let closed_ingress_nodes = closed.map(|node| node.address).collect();
    let nodes = Vec::from_iter(nodes.into_iter().map(|node| NodeDetails::from(node).listed));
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
    let status = Status {
        node: NodeSummary {
            address: membership.local_node.node,
            name: membership.local_node.name,
            role: membership.local_node.role,
        },
        ready: true,
        stack: StackInfo {
            overlay: cluster.overlay().name().to_owned(),
            tunnel: tunnel.map(|kind| match kind {
                TunnelKind::Kernel => "kernel".to_owned(),
                _ => "user".to_owned(),
            }),
            discovery: cluster.discovery().name().to_owned(),
            runtime: cluster
                .runtime()
                .map_or("none", |runtime| runtime.name())
                .to_owned(),
            dns: name_of(state.dns.kind()),
        },
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: membership.cluster.to_string(),
        key: membership.key.id,
        nodes,
        services: to_listed_services(cluster, catalog.instances),
        stale: catalog.is_stale,
        hidden: state.operator_state.hidden_subnets(),
        advice,
        connections,
    };
    let mut details = add_details(cluster, status).await?;
    details.closed_ingress_nodes = closed_ingress_nodes;
    if state.is_embedded {
        details.embedded_in = Some(crate::host::current_program()?.display().to_string());
    }
    Ok(details)
}

async fn add_details(cluster: &Cluster, status: Status) -> Result<StatusDetails> {
    let mut details = StatusDetails::from(status);
    let members = &details.status.nodes;
    // After `arpanet2 stop`, a node is only in the roster.
    let roster = match cluster.discovery().roster().await {
        Err(error) if error.kind() == ErrorKind::Unsupported => Default::default(),
        roster => roster?,
    };
    let stopped = roster
        .holders()
        .filter(|holder| members.iter().all(|node| node.address != holder.node));
    details.stopped_nodes = stopped
        .map(|holder| ListedNode {
            address: holder.node,
            name: holder.name.clone(),
            role: holder.role,
            state: MemberState::Down,
            drained: cluster.is_drained(holder.node),
            version: None,
            endpoint: holder.endpoint,
            rtt_ms: None,
            path_mtu: None,
        })
        .collect();
    let all = members.iter().chain(&details.stopped_nodes);
    details.downtimes_s = all
        .filter_map(|node| Some((node.address, cluster.downtime(node.address)?.as_secs())))
        .collect();
    details.uptime_s = cluster.uptime().map(|uptime| uptime.as_secs());
    details.disconnected_nodes = cluster.disconnected_nodes().await?;
    for peer in cluster.overlay().peers().await? {
        let paths = match peer.state {
            PeerState::Up => &mut details.relayed_nodes,
            _ => &mut details.last_relays,
        };
        paths.extend(peer.relayed.map(|path| (peer.node, path)));
    }
    Ok(details)
}

pub(crate) async fn list_host_problems(
    State(state): State<NodeParts>,
) -> ApiResult<Vec<ErrorReport>> {
    let problems = state.host_network.problems().await?;
    Ok(Json(problems.iter().map(ErrorReport::from).collect()))
}
