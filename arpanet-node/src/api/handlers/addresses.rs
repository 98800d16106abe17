//! Addresses of running containers, and of the node in the system subnets.

use std::net::Ipv4Addr;

use arpanet_client::HideableSubnet;
use arpanet_core::runtime::NetRequest;
use arpanet_core::{AppAddr, Cluster, ContainerName, Error, ErrorKind, Runtime};
use axum::Json;
use axum::extract::{Path, State};
use serde::Deserialize;

use super::target::{ContainerPath, Target};
use crate::api::error::ApiResult;
use crate::parts::NodeParts;

#[derive(Deserialize)]
pub(crate) struct AddressPath {
    name: ContainerName,
    ip: Ipv4Addr,
}

pub(crate) async fn attach(
    Target(node): Target,
    Path(path): Path<ContainerPath>,
    Json(net): Json<NetRequest>,
) -> ApiResult<AppAddr> {
    Ok(Json(node.attach(&path.name, net).await?))
}

pub(crate) async fn detach(
    Target(node): Target,
    Path(AddressPath { name, ip }): Path<AddressPath>,
) -> ApiResult<()> {
    let container = node.inspect(&name).await?;
    let mut addresses = Cluster::container_addresses(&container).into_iter();
    if !addresses.any(|addr| addr.ip() == ip) {
        let message = format!("the container {name} does not have the address {ip}");
        return Err(Error::new(ErrorKind::NotFound, message)
            .with_hint("arpanet2 ps lists the addresses of all containers")
            .into());
    }
    node.detach(&name, ip).await?;
    Ok(Json(()))
}

pub(crate) async fn expose(
    State(state): State<NodeParts>,
    Path(subnet): Path<HideableSubnet>,
) -> ApiResult<()> {
    state.operator_state.expose(&state.cluster, subnet).await?;
    Ok(Json(()))
}

pub(crate) async fn hide(
    State(state): State<NodeParts>,
    Path(subnet): Path<HideableSubnet>,
) -> ApiResult<()> {
    state.operator_state.hide(&state.cluster, subnet).await?;
    Ok(Json(()))
}
