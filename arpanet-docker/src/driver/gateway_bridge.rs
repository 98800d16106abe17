//! The bridge network that carries the default route and the published ports of containers in networks of the driver.

use std::collections::HashMap;
use std::path::Path;
use std::time::SystemTime;

use arpanet_core::Result;
use bollard::Docker;
use bollard::models::NetworkCreateRequest;

use crate::client::{EngineClient, QUERY_TIMEOUT};
use crate::engine_settings::EngineSettings;
use crate::error::if_found;

/// The name of the network that Docker adds to containers without another default route, and of its bridge.
pub const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// The options that the gateway bridge needs. Containers of different networks would otherwise reach each other through it.
pub const GATEWAY_BRIDGE_OPTIONS: [(&str, &str); 2] = [
    ("com.docker.network.bridge.name", GATEWAY_BRIDGE),
    ("com.docker.network.bridge.enable_icc", "false"),
];

/// Creates the missing network if the engine has `default-network-opts`. The engine ignores them if it creates the network itself.
pub(super) async fn create_with_default_options(socket: &Path) -> Result<()> {
    let client = EngineClient::new(socket.to_owned());
    if if_found(client.inspect_network(GATEWAY_BRIDGE).await)?.is_some()
        || EngineSettings::fetch(socket)
            .await
            .bridge_options
            .is_empty()
    {
        return Ok(());
    }
    let options = GATEWAY_BRIDGE_OPTIONS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let request = NetworkCreateRequest {
        name: GATEWAY_BRIDGE.to_owned(),
        options: Some(HashMap::from(options)),
        ..NetworkCreateRequest::default()
    };
    let create = async |docker: Docker| docker.create_network(request).await;
    client.request(QUERY_TIMEOUT, create).await.map(drop)
}

/// Removes the network `docker_gwbridge` if it is unused and was created after `since`. An engine creates it for the first container
/// in a network of the driver, and never removes it.
///
/// # Errors
/// Those of the engine.
pub async fn remove_gateway_bridge(socket: &Path, since: SystemTime) -> Result<()> {
    let client = EngineClient::new(socket.to_owned());
    if let Some(network) = if_found(client.inspect_network(GATEWAY_BRIDGE).await)?
        && network.created.is_some_and(|created| created > since)
        && network
            .containers
            .is_none_or(|containers| containers.is_empty())
    {
        let remove = async |docker: Docker| docker.remove_network(GATEWAY_BRIDGE).await;
        if_found(client.request(QUERY_TIMEOUT, remove).await)?;
    }
    Ok(())
}
