//! Keeps idle UDP flows, so that a server can write to its client later.
//!
//! Linux forgets a short flow after 30 s. The late datagrams of a container on one engine still arrive, because Docker masquerades them.
//! Those of ingress need the tracked flow on the client's host, and in the routers of both nodes.

use arpanet_core::Result;
use arpanet_netlink::Namespace;
use arpanet_netlink::TransportProtocol::Udp;
use arpanet_netlink::nftables::Statement::{Accept, Destination, DestinationPort, SetUdpTimeout};
use arpanet_netlink::nftables::Table;

use super::INGRESS_ADDRESS;
use super::keys::range;

/// Time after which an idle flow ends. RFC 4787 recommends at least five minutes for NAT.
pub(super) const IDLE_SECONDS: u16 = 300;
/// DNS servers only respond, and each query is a new flow.
const DNS_PORT: u16 = 53;

/// The host's table. It is separate, because the kernel's support is optional, and replacing it resets the timeouts of open flows.
fn table() -> Table {
    let to_router = |ports, action| {
        vec![
            Destination(range(INGRESS_ADDRESS)),
            DestinationPort(Udp, ports),
            action,
        ]
    };
    let rules = vec![
        to_router(DNS_PORT..=DNS_PORT, Accept),
        to_router(1..=u16::MAX, SetUdpTimeout(IDLE_SECONDS)),
    ];
    Table::new("arpanet2-udp").postrouting_filter(0, rules)
}

/// Sets the timeout for the flows of ingress on the host. A kernel without `NF_CONNTRACK_TIMEOUT` keeps its own. Blocks.
pub(super) fn install(host: &Namespace) {
    let table = table();
    if !table.is_installed(host).unwrap_or(false)
        && let Err(error) = table.install(host)
    {
        tracing::debug!(%error, "idle UDP flows of ingress keep the timeouts of the host");
    }
}

/// Reverts [`install`]. A second call does nothing.
pub(super) fn remove(host: &Namespace) -> Result<()> {
    let table = table();
    match table.is_installed(host) {
        Ok(true) => table.delete(host),
        _ => Ok(()),
    }
}

/// Sets the timeout for all UDP flows of the router.
pub(super) fn set_in_router(router: &Namespace) -> Result<()> {
    ["timeout", "timeout_stream"].iter().try_for_each(|name| {
        let name = format!("net.netfilter.nf_conntrack_udp_{name}");
        router.set_sysctl(&name, &IDLE_SECONDS.to_string())
    })
}
