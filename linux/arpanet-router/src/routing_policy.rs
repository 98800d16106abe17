//! The rules and routes of the router, which isolate networks, as pure functions.
//!
//! They select the containers that may reach each other. Packets without a route are rejected with the ICMP error
//! "administratively prohibited". [`host_policy`](crate::host_policy) selects the packets of the host that reach the router.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use arpanet_core::addr::{ROUTER_ADDRESS, application_range};
use arpanet_core::{AppAddr, AppNet, NodeAddr, SystemSubnet};
use arpanet_netlink::{MacAddr, PROTOCOL_KERNEL, Route, Rule, RuleAction, TABLE_LOCAL, TABLE_MAIN};
use ipnet::Ipv4Net;

use crate::router::ROUTER_LINK;
use crate::uplink::{Uplink, UplinkKind};

/// Routing table of the router for senders outside of networks. In the application range, it contains flat addresses only.
pub(crate) const TABLE_FLAT: u32 = 90;

/// Rejects packets to the node's disabled addresses.
pub(crate) const PRIORITY_DISABLED_ADDRESS: u32 = 40;
/// Lowest of the three priorities for packets from flat addresses.
pub(crate) const PRIORITY_FLAT: u32 = 88;
/// Lets containers of the same network reach each other.
pub(crate) const PRIORITY_SAME_NETWORK: u32 = 100;

pub(crate) const fn lookup(priority: u32, table: u32) -> Rule {
    Rule::new(priority, RuleAction::Lookup(table))
}

pub(crate) const fn prohibit(priority: u32) -> Rule {
    Rule::new(priority, RuleAction::Prohibit)
}

/// Derives a locally administered MAC address from an overlay address.
pub(crate) fn mac_address_for(ip: Ipv4Addr) -> MacAddr {
    let [a, b, c, d] = ip.octets();
    MacAddr::new([0x02, 0xA2, a, b, c, d])
}

/// Kernel settings of the router. The order matters: enabling forwarding resets other settings.
pub(crate) const ROUTER_SYSCTLS: &[(&str, &str)] = &[
    ("net.ipv4.ip_forward", "1"),
    ("net.ipv4.conf.all.send_redirects", "0"),
    ("net.ipv4.conf.default.send_redirects", "0"),
    ("net.ipv4.conf.all.accept_redirects", "0"),
    ("net.ipv4.conf.default.accept_redirects", "0"),
    ("net.ipv4.conf.all.rp_filter", "0"),
    ("net.ipv4.conf.default.rp_filter", "1"),
    // The kernel answers five rejected packets of one source at once, and then one per second (ip_error). The general ICMP
    // rate limit uses the same counter and would exhaust it, so no ICMP type is subject to it.
    ("net.ipv4.icmp_ratemask", "0"),
];

/// Kernel settings that disable IPv6 in the router, before links exist. A kernel without IPv6 lacks them.
pub(crate) const DISABLE_IPV6_SYSCTLS: &[(&str, &str)] = &[
    ("net.ipv6.conf.all.disable_ipv6", "1"),
    ("net.ipv6.conf.default.disable_ipv6", "1"),
];

/// Returns the router's own addresses, on its link `lo`.
pub(crate) fn router_addresses(node: NodeAddr) -> [Ipv4Net; 3] {
    [ROUTER_ADDRESS, node.docker(), node.discovery()].map(Ipv4Net::from)
}

/// Returns the router's permanent rules.
pub(crate) fn static_rules() -> Vec<Rule> {
    let mut rules = vec![lookup(50, TABLE_LOCAL).to(Ipv4Net::from(ROUTER_ADDRESS))];
    rules.extend(application_range().map(|range| prohibit(200).from(range)));
    rules.push(lookup(300, TABLE_LOCAL));
    // The remaining sources are hosts, system subnets and plugins. They may reach flat addresses, but no networks.
    rules.push(lookup(400, TABLE_FLAT).from(Ipv4Net::new_assert(Ipv4Addr::new(10, 240, 0, 0), 12)));
    rules
}

/// Returns the kernel's rule for local addresses. In the router, [`static_rules`] replace it.
pub(crate) fn default_local_rule() -> Rule {
    let mut rule = lookup(0, TABLE_LOCAL);
    rule.protocol = PROTOCOL_KERNEL;
    rule
}

/// Returns the routes of [`TABLE_FLAT`] that reject all other application addresses.
pub(crate) fn flat_prohibit_routes() -> [Route; 5] {
    application_range().map(|range| Route::prohibit(range).table(TABLE_FLAT))
}

/// Returns the router's rules that depend on enabled subnets, attached containers and flat addresses.
pub(crate) fn dynamic_rules(
    node: NodeAddr,
    enabled: &BTreeSet<SystemSubnet>,
    flat: &BTreeSet<Ipv4Addr>,
    networks: &BTreeSet<AppNet>,
) -> Vec<Rule> {
    let disabled = OPTIONAL_SUBNETS
        .into_iter()
        .filter(|subnet| !enabled.contains(subnet))
        .map(|subnet| disabling_rule(node, subnet));
    let flat = flat.iter().flat_map(|ip| {
        let from = |priority, table| lookup(priority, table).from(Ipv4Net::from(*ip));
        [
            from(PRIORITY_FLAT, TABLE_FLAT),
            from(PRIORITY_FLAT + 1, TABLE_LOCAL),
            from(PRIORITY_FLAT + 2, TABLE_MAIN),
        ]
    });
    let networks = networks.iter().map(|net| {
        lookup(PRIORITY_SAME_NETWORK, TABLE_MAIN)
            .from(net.cidr())
            .to(net.cidr())
    });
    disabled.chain(flat).chain(networks).collect()
}

/// The subnets in which the address of a node can be disabled.
const OPTIONAL_SUBNETS: [SystemSubnet; 2] = [SystemSubnet::Docker, SystemSubnet::Discovery];

fn disabling_rule(node: NodeAddr, subnet: SystemSubnet) -> Rule {
    prohibit(PRIORITY_DISABLED_ADDRESS).to(Ipv4Net::from(node.in_subnet(subnet)))
}

/// Returns the enabled subnets for which [`dynamic_rules`] has made these rules.
pub(crate) fn enabled_subnets(node: NodeAddr, rules: &[Rule]) -> BTreeSet<SystemSubnet> {
    let subnets = OPTIONAL_SUBNETS.into_iter();
    subnets
        .filter(|subnet| !rules.contains(&disabling_rule(node, *subnet)))
        .collect()
}

/// Whether a rule was made by any call of [`dynamic_rules`].
pub(crate) const fn is_dynamic_rule(rule: &Rule) -> bool {
    matches!(
        rule.priority,
        PRIORITY_DISABLED_ADDRESS | PRIORITY_SAME_NETWORK
    ) || (rule.priority >= PRIORITY_FLAT && rule.priority <= PRIORITY_FLAT + 2)
}

/// Returns the addresses that are routed to a peer, and that it may use as sources.
pub(crate) fn peer_addresses(node: NodeAddr, allowed_ips: &[AppAddr]) -> BTreeSet<Ipv4Addr> {
    SystemSubnet::all()
        .map(|subnet| node.in_subnet(subnet))
        .chain(allowed_ips.iter().map(|addr| addr.ip()))
        .collect()
}

/// Distinguishes routes to peers from other routes.
const PEER_METRIC: u32 = 100;

/// Returns the route to an address of a peer. The router's own packets, such as ICMP errors, use its source address.
///
/// On an Ethernet, the next hop is the address of the peer's host, with the MAC address of its router
/// ([`uplink_mac_address`](crate::uplink_mac_address)). An address that moves to another peer therefore takes effect with
/// its route.
pub(crate) fn route_to_peer(
    uplink: &Uplink,
    local_node: NodeAddr,
    peer: NodeAddr,
    ip: Ipv4Addr,
) -> Route {
    let route = Route::new(Ipv4Net::from(ip))
        .link(&uplink.link)
        .source(local_node.docker())
        .metric(PEER_METRIC);
    match uplink.kind {
        UplinkKind::Ethernet if ip != peer.overlay() => route.via(peer.overlay()).onlink(),
        _ => route,
    }
}

/// Whether a route was made by [`route_to_peer`], for any peer.
pub(crate) fn is_peer_route(uplink: &Uplink, route: &Route) -> bool {
    route.link.as_deref() == Some(&uplink.link)
        && route.table == TABLE_MAIN
        && route.metric == PEER_METRIC
}

/// Returns the router's route to the host.
pub(crate) fn route_to_host(node: NodeAddr) -> Route {
    Route::new(Ipv4Net::from(node.overlay()))
        .link(ROUTER_LINK)
        .source(node.docker())
}

/// Returns the router's route to a container.
pub(crate) fn route_to_container(link: &str, ip: Ipv4Addr) -> Route {
    Route::new(Ipv4Net::from(ip))
        .link(link)
        .source(ROUTER_ADDRESS)
}

/// Returns the items that have to be removed from `current`, and those that have to be added.
pub(crate) fn removed_and_added<T: Clone + Ord>(current: &[T], desired: &[T]) -> (Vec<T>, Vec<T>) {
    let without = |all: &[T], other: &[T]| {
        let other: BTreeSet<&T> = other.iter().collect();
        all.iter()
            .filter(|item| !other.contains(item))
            .cloned()
            .collect()
    };
    (without(current, desired), without(desired, current))
}

/// Returns the networks of the given addresses. Flat addresses have none.
pub(crate) fn networks_of<'a>(attached: impl IntoIterator<Item = &'a AppAddr>) -> BTreeSet<AppNet> {
    // `collect` would sort all addresses first, although there are few networks.
    let mut networks = BTreeSet::new();
    networks.extend(attached.into_iter().filter_map(|addr| addr.net()));
    networks
}

#[cfg(test)]
mod tests {
    use arpanet_core::addr::{OVERLAY, system_range};

    use super::*;

    #[test]
    fn system_and_application_ranges_cover_the_overlay() {
        let all: Vec<Ipv4Net> = system_range()
            .into_iter()
            .chain(application_range())
            .collect();
        assert_eq!(Ipv4Net::aggregate(&all), [OVERLAY]);
    }

    #[test]
    fn peer_addresses_include_system_plugin_and_container_addresses() {
        let node: NodeAddr = "2.12".parse().unwrap();
        let addresses = peer_addresses(node, &["10.1.0.5/16".parse().unwrap()]);
        assert_eq!(addresses.len(), 16);
        for ip in [
            "10.255.2.12",
            "10.254.2.12",
            "10.253.2.12",
            "10.241.2.12",
            "10.252.2.12",
            "10.1.0.5",
        ] {
            assert!(addresses.contains(&ip.parse::<Ipv4Addr>().unwrap()), "{ip}");
        }
    }

    #[test]
    fn ethernet_routes_use_the_peers_router_as_next_hop() {
        let (local_node, peer): (NodeAddr, NodeAddr) =
            ("0.1".parse().unwrap(), "0.2".parse().unwrap());
        let container_ip: Ipv4Addr = "10.1.0.5".parse().unwrap();
        for (uplink, next_hop) in [
            (Uplink::tunnel("wg0"), None),
            (Uplink::ethernet("weave0"), Some(peer.overlay())),
        ] {
            for (ip, next_hop) in [
                (container_ip, next_hop),
                (peer.docker(), next_hop),
                (peer.overlay(), None),
            ] {
                let route = route_to_peer(&uplink, local_node, peer, ip);
                assert_eq!(
                    (route.via, route.onlink),
                    (next_hop, next_hop.is_some()),
                    "{ip}"
                );
                assert!(
                    is_peer_route(&uplink, &route)
                        && !is_peer_route(&uplink, &route.table(TABLE_FLAT))
                );
            }
        }
    }
}
