//! The veth pair between weave's bridge and the router namespace. arpanet2 adds nothing else to the bridge.
//!
//! The host has no address on the bridge. Such an address (`weave expose`) would be reachable from all containers through
//! Docker's bridge, masqueraded after each start of weave, and deleted together with the bridge's first address.

use std::time::Duration;

use arpanet_core::{ErrorKind, NodeAddr, Result};
use arpanet_netlink::{Netlink, VethEnd};
use arpanet_router::uplink_mac_address;

use crate::error::backend_error;
use crate::offload;

/// The end on the host, a port of the bridge.
const PORT: &str = "arpanet-weave";
/// The end in the router namespace.
pub(crate) const UPLINK: &str = "weave0";
const CARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates the veth pair, or repairs it: the bridge and its ports disappear after `weave reset`.
/// `bridge` is `None` while the router has yet to start.
///
/// # Errors
/// [`ErrorKind::Unavailable`] if the bridge does not exist.
pub(crate) async fn attach_namespace(
    host: &Netlink,
    inside: &Netlink,
    bridge: Option<&str>,
    node: NodeAddr,
    mtu: u16,
) -> Result<()> {
    let (near, far) = (host.link(PORT).await?, inside.link(UPLINK).await?);
    let is_complete = matches!((&near, &far), (Some(near), Some(far))
        if near.peer == Some(far.index) && far.peer == Some(near.index) && far.mac == Some(uplink_mac_address(node)));
    if !is_complete {
        host.delete_link(PORT).await?;
        inside.delete_link(UPLINK).await?;
        host.add_veth(
            &VethEnd::new(PORT, host.namespace()).mtu(mtu.into()),
            &VethEnd::new(UPLINK, inside.namespace())
                .mtu(mtu.into())
                .mac(uplink_mac_address(node)),
        )
        .await?;
    }
    if near.is_none_or(|near| !is_complete || near.mtu != u32::from(mtu)) {
        host.set_mtu(PORT, mtu.into()).await?;
        inside.set_mtu(UPLINK, mtu.into()).await?;
    }
    if let Some(bridge) = bridge {
        add_to_bridge(host, bridge).await?;
    }
    offload::disable_transmit_checksums(inside.namespace(), UPLINK)?;
    host.set_link_up(PORT, true).await?;
    inside.set_link_up(UPLINK, true).await?;
    host.wait_for_carrier(PORT, CARRIER_TIMEOUT).await?;
    inside.wait_for_carrier(UPLINK, CARRIER_TIMEOUT).await
}

async fn add_to_bridge(host: &Netlink, bridge: &str) -> Result<()> {
    let Some(bridge) = host.link(bridge).await? else {
        let message =
            format!("the bridge {bridge} of weave does not exist, although its router is running");
        return Err(backend_error(ErrorKind::Unavailable, message));
    };
    if host.require_link(PORT).await?.master != Some(bridge.index) {
        host.set_master(PORT, Some(&bridge.name)).await?;
    }
    Ok(())
}

/// Disconnects the node from weave's network, and keeps the veth pair for the next launch. Disables the end on the host,
/// because disabling the other one would delete the routes to peers.
pub(crate) async fn disable(host: &Netlink) -> Result<()> {
    match host.set_link_up(PORT, false).await {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
