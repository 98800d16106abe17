//! The addresses at which other hosts may reach this one.

use std::collections::BTreeSet;
use std::net::IpAddr;

use arpanet_core::Result;
use arpanet_netlink::{Link, Netlink, container_bridges};
use arpanet_router::HOST_LINK;
use ipnet::IpNet;

/// The bridge of weave on a host.
pub const WEAVE_BRIDGE: &str = "weave";

/// Returns the indexes of the links on which only this host and its containers can send: the loopback interface, and bridges whose
/// ports all lead to containers.
pub(crate) fn local_links(links: &[Link]) -> Vec<u32> {
    let loopback = links.iter().filter(|link| link.name == "lo");
    let local = loopback.chain(container_bridges(links.iter()));
    local.map(|link| link.index).collect()
}

/// Whether an address can identify a host to other hosts. Link-local addresses cannot, because they are valid on one link only.
#[must_use]
pub fn is_underlay_address(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// Returns the addresses of this host outside of the overlay and of container networks. Temporary IPv6 addresses are omitted
/// if there are stable ones.
///
/// # Errors
/// Netlink errors.
pub async fn underlay_addresses(host: &Netlink) -> Result<Vec<IpAddr>> {
    let addresses = addresses_with_links(host).await?.into_iter();
    Ok(addresses.map(|(address, _)| address.addr()).collect())
}

/// Like [`underlay_addresses`], with the prefix and the link of each address.
pub(crate) async fn addresses_with_links(host: &Netlink) -> Result<Vec<(IpNet, Link)>> {
    let mut links = host.links().await?;
    let local = local_links(&links);
    // Hosts that run a routing protocol often have their address on the loopback interface.
    links.retain(|link| link.name == "lo" || !local.contains(&link.index));
    links.retain(|link| ![HOST_LINK, WEAVE_BRIDGE].contains(&link.name.as_str()));
    let addresses = host.addresses_on(&links).await?.into_iter();
    let mut addresses: Vec<(IpNet, Link)> = addresses
        .filter(|address| is_underlay_address(address.address.addr()))
        .filter_map(|address| {
            let link = links.iter().find(|link| link.name == address.link)?;
            Some((address.address, link.clone()))
        })
        .collect();
    let ips = addresses.iter().map(|(address, _)| address.addr());
    let ipv6: BTreeSet<IpAddr> = ips.filter(IpAddr::is_ipv6).collect();
    if ipv6.len() > 1 {
        let transient = host.transient_ipv6_addresses().await?;
        if !ipv6.is_subset(&transient) {
            addresses.retain(|(address, _)| !transient.contains(&address.addr()));
        }
    }
    Ok(addresses)
}
