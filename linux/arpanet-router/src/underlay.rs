//! The network between hosts, without the overlay.

use std::net::SocketAddr;

use arpanet_core::Result;
use arpanet_netlink::Netlink;

use crate::router::HOST_LINK;

/// Assumed if the MTU of the underlay is unknown.
const DEFAULT_MTU: u16 = 1500;

/// Returns the MTU of the link to other nodes, in bytes.
///
/// That is the link with the advertised address, or the one with the default route for IPv4 or else IPv6, or the smallest
/// MTU of all active links.
///
/// # Errors
/// Netlink errors.
pub async fn underlay_mtu(host: &Netlink, advertised: Option<SocketAddr>) -> Result<u16> {
    let snapshot = host.snapshot().await?;
    let advertised = advertised.map(|endpoint| endpoint.ip());
    let advertised = advertised.filter(|ip| !ip.is_unspecified());
    let by_address = snapshot
        .addresses
        .iter()
        .find(|address| Some(address.address.addr()) == advertised)
        .map(|address| address.link.clone());
    let by_default = || {
        let routes = snapshot.routes.iter();
        routes
            .filter(|route| route.destination.prefix_len() == 0)
            .min_by_key(|route| route.metric)
            .and_then(|route| route.link.clone())
    };
    let mut link = by_address.or_else(by_default);
    if link.is_none() {
        let index = host.ipv6_default_link().await?;
        let default = snapshot.links.iter().find(|link| Some(link.index) == index);
        link = default.map(|link| link.name.clone());
    }
    let candidates = snapshot.links.iter().filter(|other| match &link {
        Some(link) => other.name == *link,
        None => other.up && other.name != "lo" && other.name != HOST_LINK,
    });
    let mtu = candidates.map(|link| link.mtu).min();
    Ok(mtu
        .and_then(|mtu| u16::try_from(mtu).ok())
        .unwrap_or(DEFAULT_MTU))
}
