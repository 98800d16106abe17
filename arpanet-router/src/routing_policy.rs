//! The rules and routes that isolate networks, as pure functions.
//!
//! Rules of the host select the packets that may reach the router. Rules of the router select the containers that may reach
//! each other. Packets without a route are rejected with the ICMP error "administratively prohibited".

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use arpanet_core::addr::{OVERLAY, ROUTER_ADDRESS, application_range, system_range};
use arpanet_core::{AppAddr, AppNet, NodeAddr, SystemSubnet};
use arpanet_netlink::{
    MacAddr, PROTOCOL_KERNEL, RecordedChange, Route, RouteKind, RouteScope, Rule, RuleAction,
    TABLE_LOCAL, TABLE_MAIN, VethPair,
};
use ipnet::Ipv4Net;

use crate::config::RouterConfig;
use crate::router::{HOST_LINK, ROUTER_LINK};
use crate::uplink::{Uplink, UplinkKind};

/// Routing table of the host with the route to the overlay.
const TABLE_OVERLAY: u32 = 1010;
/// Routing table of the host for destinations that only root may reach. It delivers packets of other users to the host
/// itself.
const TABLE_ROOT_ONLY: u32 = 1002;
/// Routing table of the router for senders outside of networks. In the application range, it contains flat addresses only.
pub(crate) const TABLE_FLAT: u32 = 90;

/// Firewall mark (SO_MARK) of the tunnel's packets on the underlay.
///
/// Packets with exactly this mark take the host's own routes, even to addresses in 10/8, and never the overlay.
pub const UNDERLAY_MARK: u32 = 0xA2;

/// Firewall mark of connections from the overlay to a port that a container engine has published on the host.
///
/// Packets with exactly this mark are the only ones that the host forwards into the overlay.
pub const PUBLISHED_PORT_MARK: u32 = 0xA3;

/// `IPPROTO_TCP` and `IPPROTO_UDP`.
const TCP: u8 = 6;
const UDP: u8 = 17;
/// Port of the cluster's DNS servers.
const DNS_PORT: u16 = 53;

/// Router: rejects packets to the node's disabled addresses.
pub(crate) const PRIORITY_DISABLED_ADDRESS: u32 = 40;
/// Router: lowest of the three priorities for packets from flat addresses.
pub(crate) const PRIORITY_FLAT: u32 = 88;
/// Router: lets containers of the same network reach each other.
pub(crate) const PRIORITY_SAME_NETWORK: u32 = 100;
/// Host: rejects forwarded packets to networks and flat addresses in use.
const PRIORITY_NETWORK_IN_USE: u32 = 1016;

const fn lookup(priority: u32, table: u32) -> Rule {
    Rule::new(priority, RuleAction::Lookup(table))
}

const fn prohibit(priority: u32) -> Rule {
    Rule::new(priority, RuleAction::Prohibit)
}

fn host_prefix(ip: Ipv4Addr) -> Ipv4Net {
    Ipv4Net::from(ip)
}

/// Derives a locally administered MAC address from an overlay address.
pub(crate) fn mac_address_for(ip: Ipv4Addr) -> MacAddr {
    let [a, b, c, d] = ip.octets();
    MacAddr::new([0x02, 0xA2, a, b, c, d])
}

/// Returns the changes that create the host's link to the router.
pub(crate) fn host_link_changes(
    config: &RouterConfig,
    node: NodeAddr,
    mtu: u16,
) -> Vec<RecordedChange> {
    let pair = VethPair::new(
        HOST_LINK,
        ROUTER_LINK,
        config.pin.clone(),
        mac_address_for(node.overlay()),
        u32::from(mtu),
    );
    vec![RecordedChange::AddVeth(pair)]
}

/// Returns the host's address, route and rules. They require that the link is up.
///
/// The kernel's own rules stay unchanged, so the host keeps its other connections if any of these rules disappears. Above
/// all, rule 0 delivers packets to the host's addresses.
pub(crate) fn host_route_changes(
    config: &RouterConfig,
    node: NodeAddr,
    max_user: Option<u32>,
) -> Vec<RecordedChange> {
    let host_address = host_prefix(node.overlay());
    let mut overlay = Route::new(OVERLAY)
        .link(HOST_LINK)
        .source(node.overlay())
        .table(TABLE_OVERLAY);
    overlay.protocol = PROTOCOL_KERNEL;
    // The kernel adds this route together with the address, but does not restore it.
    let mut local = Route::new(host_address)
        .link(HOST_LINK)
        .source(node.overlay())
        .table(TABLE_LOCAL);
    local.kind = RouteKind::Local;
    local.scope = RouteScope::Host;
    local.protocol = PROTOCOL_KERNEL;
    let address = RecordedChange::AddAddress {
        link: HOST_LINK.to_owned(),
        address: host_address,
    };
    let rules = host_rules(config, host_address, max_user).into_iter();
    let root_only = root_only_subnets(config, max_user).map(|(_, subnet)| {
        let mut route = local.clone();
        route.destination = subnet;
        route.table = TABLE_ROOT_ONLY;
        RecordedChange::AddRoute(route)
    });
    [
        address,
        RecordedChange::AddRoute(local.clone()),
        RecordedChange::AddRoute(overlay),
    ]
    .into_iter()
    .chain(root_only)
    .chain(rules.map(with_kernel_protocol).map(RecordedChange::AddRule))
    .collect()
}

/// Returns the subnets that only root may reach, each with the highest user id. The APIs of Docker and Consul give root
/// access to every host.
fn root_only_subnets(
    config: &RouterConfig,
    max_user: Option<u32>,
) -> impl Iterator<Item = (u32, Ipv4Net)> {
    let max_user = max_user.filter(|_| !config.unprivileged_api_access);
    let subnets = [SystemSubnet::Docker.cidr(), SystemSubnet::Discovery.cidr()];
    max_user
        .into_iter()
        .flat_map(move |max_user| subnets.map(|subnet| (max_user, subnet)))
}

/// Returns the rules of the host. The order of rules with the same priority does not matter, so each can be restored alone.
fn host_rules(config: &RouterConfig, host_address: Ipv4Net, max_user: Option<u32>) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (max_user, subnet) in root_only_subnets(config, max_user) {
        // All users may query the cluster's DNS.
        if subnet == SystemSubnet::Discovery.cidr() {
            rules.extend([TCP, UDP].map(|protocol| {
                let rule = lookup(1001, TABLE_OVERLAY).iif("lo").to(subnet);
                rule.ip_protocol(protocol).destination_port(DNS_PORT)
            }));
        }
        // A route instead of a `prohibit` rule: without a route, the kernel sends packets of a socket that is bound to a
        // link through that link (ip_route_output_key_hash_rcu), and every user can bind a socket.
        let redirect = lookup(1002, TABLE_ROOT_ONLY).iif("lo").uids(1, max_user);
        rules.push(redirect.to(subnet));
    }
    // A peer's underlay address can be in 10/8, behind the default route. Packets to it must never take the overlay.
    let marked = |rule: Rule| rule.iif("lo").fwmark(UNDERLAY_MARK);
    rules.push(marked(lookup(1003, TABLE_MAIN)));
    // The port is needed too: a strict reverse path filter looks up the return route without the mark.
    let from_port = |protocol, port| {
        let rule = lookup(1003, TABLE_MAIN).iif("lo");
        rule.ip_protocol(protocol).source_port(port)
    };
    let tunnels = [Some(config.port), config.tunnel_port];
    rules.extend(
        tunnels
            .into_iter()
            .flatten()
            .map(|port| from_port(UDP, port)),
    );
    // The kernel considers ports for return routes only if a rule for incoming packets has one
    // (fib_rule_requires_fldissect). This rule has no other effect.
    let port_rule = lookup(1002, TABLE_LOCAL).iif(HOST_LINK).to(host_address);
    rules.push(port_rule.ip_protocol(UDP).source_port(config.port));
    // Join connections use TCP. Connections inside the overlay can have the same port, so the destination is limited.
    rules.extend(application_range().map(|range| from_port(TCP, config.port).to(range)));
    rules.push(marked(Rule::new(1004, RuleAction::Unreachable)));
    // The kernel accepts packets to 10.255.A.B on every link. Replies leave through the overlay or not at all, so hosts on
    // the LAN and containers on a Docker bridge cannot connect to that address.
    rules.push(lookup(1005, TABLE_OVERLAY).iif("lo").from(host_address));
    rules.push(prohibit(1006).iif("lo").from(host_address));
    rules.push(lookup(1007, TABLE_MAIN).iif("lo").suppress_prefixlength(8));
    rules.push(lookup(1010, TABLE_OVERLAY).iif("lo").to(OVERLAY));
    // Connections to published ports take the host's routes to its bridges, and their replies return to the overlay.
    rules.push(
        lookup(1012, TABLE_MAIN)
            .fwmark(PUBLISHED_PORT_MARK)
            .suppress_prefixlength(8),
    );
    rules.push(lookup(1013, TABLE_OVERLAY).fwmark(PUBLISHED_PORT_MARK));
    rules.extend(system_range().map(|range| prohibit(1015).to(range)));
    rules
}

/// Sets the kernel's protocol number, so that systemd-networkd does not remove the rule.
const fn with_kernel_protocol(mut rule: Rule) -> Rule {
    rule.protocol = PROTOCOL_KERNEL;
    rule
}

/// Returns the host's rule that rejects forwarded packets to a network or flat address.
pub(crate) fn prohibit_forwarding(net: Ipv4Net) -> RecordedChange {
    RecordedChange::AddRule(with_kernel_protocol(
        prohibit(PRIORITY_NETWORK_IN_USE).to(net),
    ))
}

/// Declares all rules of [`prohibit_forwarding`] in the undo log at once, so that a new network causes no disk write.
pub(crate) fn allow_prohibit_changes() -> RecordedChange {
    RecordedChange::DeclareRulesWithin(with_kernel_protocol(
        prohibit(PRIORITY_NETWORK_IN_USE).to(OVERLAY),
    ))
}

/// Returns the network of a rule that was made by [`prohibit_forwarding`].
pub(crate) fn prohibited_net(rule: &Rule) -> Option<Ipv4Net> {
    rule.to.filter(|_| rule.priority == PRIORITY_NETWORK_IN_USE)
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
    [ROUTER_ADDRESS, node.docker(), node.discovery()].map(host_prefix)
}

/// Returns the router's permanent rules.
pub(crate) fn static_rules() -> Vec<Rule> {
    let mut rules = vec![lookup(50, TABLE_LOCAL).to(host_prefix(ROUTER_ADDRESS))];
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
    let disabled = [SystemSubnet::Docker, SystemSubnet::Discovery]
        .into_iter()
        .filter(|subnet| !enabled.contains(subnet))
        .map(|subnet| prohibit(PRIORITY_DISABLED_ADDRESS).to(host_prefix(node.in_subnet(subnet))));
    let flat = flat.iter().flat_map(|ip| {
        let from = |priority, table| lookup(priority, table).from(host_prefix(*ip));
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

/// Whether a rule was made by any call of [`dynamic_rules`].
pub(crate) const fn is_dynamic_rule(rule: &Rule) -> bool {
    matches!(
        rule.priority,
        PRIORITY_DISABLED_ADDRESS | PRIORITY_SAME_NETWORK
    ) || (rule.priority >= PRIORITY_FLAT && rule.priority <= PRIORITY_FLAT + 2)
}

/// Returns the addresses that a node always has.
pub(crate) fn node_addresses(node: NodeAddr) -> impl Iterator<Item = Ipv4Addr> {
    SystemSubnet::all().map(move |subnet| node.in_subnet(subnet))
}

/// Returns the addresses that are routed to a peer, and that it may use as sources.
pub(crate) fn peer_addresses(node: NodeAddr, allowed_ips: &[AppAddr]) -> BTreeSet<Ipv4Addr> {
    node_addresses(node)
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
    let route = Route::new(host_prefix(ip))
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
    Route::new(host_prefix(node.overlay()))
        .link(ROUTER_LINK)
        .source(node.docker())
}

/// Returns the router's route to a container.
pub(crate) fn route_to_container(link: &str, ip: Ipv4Addr) -> Route {
    Route::new(host_prefix(ip))
        .link(link)
        .source(ROUTER_ADDRESS)
}

/// Moves a route to [`TABLE_FLAT`].
pub(crate) const fn in_flat_table(route: Route) -> Route {
    route.table(TABLE_FLAT)
}

/// Returns the highest user id of a user namespace, from the text of its `uid_map`. `None` if root is the only user.
pub(crate) fn max_user_id(uid_map: &str) -> Option<u32> {
    uid_map
        .lines()
        .filter_map(|line| {
            let mut numbers = line.split_whitespace().map(str::parse::<u64>);
            let (first, _, count) = (numbers.next()?, numbers.next()?, numbers.next()?);
            Some(first.ok()? + count.ok()? - 1)
        })
        .max()
        .and_then(|max_user| u32::try_from(max_user.min(u64::from(u32::MAX - 1))).ok())
        .filter(|max_user| *max_user > 0)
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
    use super::*;

    #[test]
    fn reads_the_highest_user_id_from_uid_map() {
        assert_eq!(
            max_user_id("         0          0 4294967295\n"),
            Some(4_294_967_294)
        );
        assert_eq!(max_user_id("0 1000 1\n"), None);
        assert_eq!(max_user_id("0 1000 1\n1 100000 65536\n"), Some(65_536));
        assert_eq!(max_user_id("garbage"), None);
    }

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
                        && !is_peer_route(&uplink, &in_flat_table(route))
                );
            }
        }
    }

    #[test]
    fn prohibit_rules_contain_the_network() {
        let net: Ipv4Net = "10.1.0.0/16".parse().unwrap();
        let RecordedChange::AddRule(rule) = prohibit_forwarding(net) else {
            panic!("not a rule");
        };
        assert_eq!(prohibited_net(&rule), Some(net));
        assert_eq!(prohibited_net(&prohibit(1015).to(net)), None);
    }
}
