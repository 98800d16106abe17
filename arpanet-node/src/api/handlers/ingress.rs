//! Public ports.

use arpanet_client::ListedIngress;
use arpanet_core::ingress::IngressStatus;
use axum::Json;
use axum::extract::State;

use crate::api::error::ApiResult;
use crate::parts::NodeParts;

pub(crate) async fn list(State(state): State<NodeParts>) -> ApiResult<Vec<ListedIngress>> {
    let counts = state.cluster.overlay().ingress_connections().await?;
    let with_count = |status: IngressStatus| {
        let count = counts.get(&status.port).copied();
        ListedIngress::new(status, count)
    };
    let ports = state.cluster.ingress().into_iter();
    Ok(Json(ports.map(with_count).collect()))
}
