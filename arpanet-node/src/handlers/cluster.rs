//! Nodes of the cluster, and the end of the agent.

use arpanet_client::{ErrorReport, ListedNode, NodeRemoval, Shutdown};
use arpanet_core::cluster::NodeStatus;
use arpanet_core::{Cluster, Error, ErrorKind, NodeAddr};
use axum::extract::{Path, State};
use axum::{Extension, Json};
use tokio::sync::mpsc;

use crate::api_error::ApiResult;
use crate::node_builder::NodeParts;

fn to_listed_node(node: NodeStatus) -> ListedNode {
    ListedNode {
        address: node.address,
        name: node.name,
        role: node.role,
        state: node.state,
        drained: node.drained,
        version: node.version,
        endpoint: node.endpoint,
        path_mtu: node.path_mtu,
        // Rounded to microseconds.
        rtt_ms: node
            .round_trip
            .map(|rtt| (rtt.as_secs_f64() * 1e6).round() / 1e3),
    }
}

pub(crate) async fn list_nodes(State(cluster): State<Cluster>) -> ApiResult<Vec<ListedNode>> {
    let nodes = cluster.nodes().await?;
    Ok(Json(nodes.into_iter().map(to_listed_node).collect()))
}

pub(crate) async fn remove_node(
    State(cluster): State<Cluster>,
    Path(node): Path<NodeAddr>,
) -> ApiResult<NodeRemoval> {
    if node == cluster.local_node() {
        return Err(
            Error::new(ErrorKind::InvalidInput, format!("{node} is this node"))
                .with_hint("arpanet2 reset removes this node from the cluster")
                .into(),
        );
    }
    cluster.remove_node(node).await?;
    Ok(Json(NodeRemoval {
        key_rotated: cluster.discovery().capabilities().key_rotation,
    }))
}

pub(crate) async fn find_peer(
    State(state): State<NodeParts>,
    Json(endpoint): Json<std::net::SocketAddr>,
) -> ApiResult<()> {
    let search = state
        .peer_search
        .ok_or_else(|| Error::unsupported("this node", "search for peers"))?;
    Ok(Json(search.find_at(endpoint).await?))
}

pub(crate) async fn family_mismatch(State(state): State<NodeParts>) -> Json<Option<ErrorReport>> {
    let mismatch = state
        .family_table()
        .await
        .and_then(|table| table.local_mismatch());
    Json(mismatch.as_ref().map(ErrorReport::from))
}

pub(crate) async fn drain(
    State(cluster): State<Cluster>,
    Path(node): Path<NodeAddr>,
) -> ApiResult<()> {
    cluster.drain(node).await?;
    Ok(Json(()))
}

pub(crate) async fn undrain(
    State(cluster): State<Cluster>,
    Path(node): Path<NodeAddr>,
) -> ApiResult<()> {
    cluster.undrain(node).await?;
    Ok(Json(()))
}

pub(crate) async fn shut_down(
    Extension(requests): Extension<mpsc::Sender<Shutdown>>,
    Json(shutdown): Json<Shutdown>,
) -> ApiResult<()> {
    // Fails if an earlier request is being processed, which has the same effect.
    let _ = requests.try_send(shutdown);
    Ok(Json(()))
}
