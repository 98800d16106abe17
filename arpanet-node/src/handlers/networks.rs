//! Application networks.

use arpanet_client::{ListedNetwork, NetworkRequest};
use arpanet_core::cluster::NamedNetwork;
use arpanet_core::{Cluster, ServiceName};
use axum::Json;
use axum::extract::{Path, State};

use crate::api_error::ApiResult;
use crate::node_builder::NodeParts;

pub(crate) async fn list(State(state): State<NodeParts>) -> ApiResult<Vec<ListedNetwork>> {
    let named = state.cluster.networks().into_iter();
    let named = named.map(|network| ListedNetwork {
        name: network.name.to_string(),
        net: network.net,
        driver: None,
        removed: false,
    });
    let docker = state.docker_networks.iter();
    let docker = docker.flat_map(|driver| driver.networks());
    let mut networks: Vec<ListedNetwork> = named.chain(docker).collect();
    networks.sort_by(|a, b| (&a.name, a.net).cmp(&(&b.name, b.net)));
    Ok(Json(networks))
}

pub(crate) async fn create(
    State(cluster): State<Cluster>,
    Json(request): Json<NetworkRequest>,
) -> ApiResult<NamedNetwork> {
    let network = cluster.create_network(request.name, request.net).await?;
    Ok(Json(network))
}

pub(crate) async fn remove(
    State(cluster): State<Cluster>,
    Path(name): Path<ServiceName>,
) -> ApiResult<()> {
    cluster.remove_network(&name).await?;
    Ok(Json(()))
}
