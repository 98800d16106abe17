//! Addresses that stopped containers have requested with `--ip` in networks of our driver.
//!
//! The engine releases such an address when its container stops, and requests it again at the next start.

use arpanet_core::{AppAddr, AppNet, Result};
use bollard::models::{ContainerInspectResponse, ContainerSummary, ContainerSummaryStateEnum};

use crate::client::EngineClient;
use crate::driver::{DRIVER_NAME, listed_networks, requested_ip};
use crate::driver_endpoints::networks;
use crate::error::if_found;

/// Whether a listed container is stopped and has a fixed address in a network of any driver.
pub(crate) fn is_stopped_with_fixed_address(container: &ContainerSummary) -> bool {
    container.state != Some(ContainerSummaryStateEnum::RUNNING)
        && listed_networks(container).any(|(_, settings)| requested_ip(settings).is_some())
}

/// Returns the fixed addresses of a container in networks of our driver.
pub(crate) async fn fixed_addresses(
    client: &EngineClient,
    inspected: &ContainerInspectResponse,
) -> Result<Vec<AppAddr>> {
    let mut addrs = Vec::new();
    for (name, settings) in networks(inspected) {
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
