//! The desired state of a router, and what follows from it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use arpanet_core::overlay::AttachAddr;
use arpanet_core::{AppAddr, ContainerName, NodeAddr, SystemSubnet};
use arpanet_netlink::{Route, Rule};
use ipnet::Ipv4Net;

use crate::claims::{ClaimInputs, Claims};
use crate::container_links::AttachedLinks;
use crate::redirects::Redirects;
use crate::uplink::Uplink;
use crate::{container_links, routing_policy};

/// The desired state of the router, and the parts that the kernel already has.
#[derive(Debug, Default)]
pub(crate) struct RoutingState {
    /// MTU of all links, in bytes.
    pub(crate) mtu: u16,
    /// MTUs of the paths to peers, in bytes, where they are less than `mtu`.
    pub(crate) path_mtus: BTreeMap<NodeAddr, u16>,
    pub(crate) enabled_subnets: BTreeSet<SystemSubnet>,
    pub(crate) links: AttachedLinks,
    /// The redirects in the namespaces of containers. Those of a missing container are unknown.
    pub(crate) redirects: BTreeMap<ContainerName, Redirects>,
    /// Flat addresses (prefix /8) of the whole cluster.
    pub(crate) flat_addresses: BTreeSet<Ipv4Addr>,
    pub(crate) peer_allowed_ips: BTreeMap<NodeAddr, Vec<AppAddr>>,
    /// Routes to peers from a previous process, while their peers are not configured again.
    pub(crate) stale_routes: BTreeMap<Ipv4Addr, Route>,
    pub(crate) installed_rules: Vec<Rule>,
    pub(crate) installed_flat_routes: Vec<Route>,
    pub(crate) claim_inputs: ClaimInputs,
    /// The claims that the routes of the host and its containers have.
    pub(crate) claims: Claims,
    pub(crate) installed_claim_routes: Vec<Route>,
    /// The prefixes in the host's nftables table. `None` if they are unknown.
    pub(crate) guarded: Option<Vec<Ipv4Net>>,
    /// The reason why that table could not be installed.
    pub(crate) guard_error: Option<String>,
    /// Whether the host routes packets of ingress to the router.
    pub(crate) has_ingress_rule: bool,
    /// Whether changes to the kernel have begun and not been completed.
    pub(crate) is_syncing: bool,
}

impl RoutingState {
    pub(crate) fn local_app_addrs(&self) -> impl Iterator<Item = &AppAddr> {
        let attached = self.links.attached.keys().filter_map(|addr| match addr {
            AttachAddr::Application(addr) => Some(addr),
            _ => None,
        });
        attached.chain(self.links.endpoints.values())
    }

    /// Returns the cluster's flat addresses, and local ones that the cluster does not know yet.
    pub(crate) fn all_flat_addresses(&self) -> BTreeSet<Ipv4Addr> {
        let local = self.local_app_addrs().filter(|addr| addr.net().is_none());
        local
            .map(|addr| addr.ip())
            .chain(self.flat_addresses.iter().copied())
            .collect()
    }

    /// Returns the addresses of peers, each with one of the peers that have it.
    pub(crate) fn address_owners(&self) -> BTreeMap<Ipv4Addr, NodeAddr> {
        let allowed_ips = self.peer_allowed_ips.iter();
        allowed_ips
            .flat_map(|(peer, allowed_ips)| allowed_ips.iter().map(|addr| (addr.ip(), *peer)))
            .collect()
    }

    /// Returns the route to an address of a peer, with the MTU of its path.
    pub(crate) fn route_to_peer(
        &self,
        uplink: &Uplink,
        node: NodeAddr,
        peer: NodeAddr,
        ip: Ipv4Addr,
    ) -> Route {
        let mut route = routing_policy::route_to_peer(uplink, node, peer, ip);
        route.mtu = self
            .path_mtus
            .get(&peer)
            .copied()
            .filter(|mtu| *mtu < self.mtu)
            .map(u32::from);
        route
    }

    pub(crate) fn flat_routes(&self, uplink: &Uplink, node: NodeAddr) -> Vec<Route> {
        let flat_addresses = self.all_flat_addresses();
        if flat_addresses.is_empty() {
            return Vec::new();
        }
        let local: BTreeSet<Ipv4Addr> = self.local_app_addrs().map(|addr| addr.ip()).collect();
        let remote = self.address_owners();
        flat_addresses
            .into_iter()
            .filter_map(|ip| {
                if local.contains(&ip) {
                    Some(routing_policy::route_to_container(
                        &container_links::link_name(ip),
                        ip,
                    ))
                } else {
                    let peer = remote.get(&ip)?;
                    Some(self.route_to_peer(uplink, node, *peer, ip))
                }
            })
            .map(|route| route.table(routing_policy::TABLE_FLAT))
            .collect()
    }
}
