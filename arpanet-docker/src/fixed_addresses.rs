//! Addresses that stopped containers have requested with `--ip` in networks of our driver.
//!
//! The engine releases such an address when its container stops, and requests it again at the next start.

use std::net::Ipv4Addr;

use arpanet_core::{AppAddr, AppNet, Result};
use bollard::models::{
    ContainerInspectResponse, ContainerSummary, ContainerSummaryStateEnum, EndpointSettings,
};

use crate::client::EngineClient;
use crate::driver::DRIVER_NAME;
use crate::error::if_found;

fn requested_ip(settings: &EndpointSettings) -> Option<Ipv4Addr> {
    settings
        .ipam_config
        .as_ref()?
        .ipv4_address
        .as_ref()?
        .parse()
        .ok()
}

/// Whether a listed container is stopped and has a fixed address in a network of any driver.
pub(crate) fn is_stopped_with_fixed_address(container: &ContainerSummary) -> bool {
    let settings = container.network_settings.iter();
    let mut networks = settings.flat_map(|settings| settings.networks.iter().flatten());
    container.state != Some(ContainerSummaryStateEnum::RUNNING)
        && networks.any(|(_, settings)| requested_ip(settings).is_some())
}

/// Returns the fixed addresses of a container in networks of our driver.
pub(crate) async fn fixed_addresses(
    client: &EngineClient,
    inspected: &ContainerInspectResponse,
) -> Result<Vec<AppAddr>> {
    let settings = inspected.network_settings.iter();
    let networks: Vec<_> = settings
        .flat_map(|settings| settings.networks.iter().flatten())
        .collect();
    let mut addrs = Vec::new();
    for (name, settings) in networks {
        // Until its first start, a container has only the name or id that its creator has used.
        let id = settings.network_id.as_ref().filter(|id| !id.is_empty());
        if let Some(ip) = requested_ip(settings)
            && let Some(network) = if_found(client.inspect_network(id.unwrap_or(name)).await)?
            && network.driver.as_deref() == Some(DRIVER_NAME)
        {
            let pools = network
                .ipam
                .into_iter()
                .flat_map(|ipam| ipam.config)
                .flatten();
            let nets = pools.filter_map(|pool| pool.subnet?.parse::<AppNet>().ok());
            addrs.extend(nets.filter_map(|net| net.addr(ip).ok()));
        }
    }
    addrs.sort();
    Ok(addrs)
}
