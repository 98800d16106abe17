//! The link, rules and routes that connect the host to the router, as pure functions. The crate's README has a table of the rules.
//!
//! The kernel's own rules stay unchanged, so the host keeps its other connections if any of these rules disappears.

use std::collections::BTreeSet;

use arpanet_core::addr::OVERLAY;
use arpanet_core::{NodeAddr, SystemSubnet};
use arpanet_netlink::{
    HostSnapshot, PROTOCOL_KERNEL, RecordedChange, Route, RouteKind, RouteScope, Rule, RuleAction,
    TABLE_LOCAL, VethPair,
};
use ipnet::Ipv4Net;

use crate::config::RouterConfig;
use crate::ingress::INGRESS_ADDRESS;
use crate::router::{HOST_LINK, ROUTER_LINK};
use crate::routing_policy::{lookup, mac_address_for, prohibit};

/// Routes all of 10.0.0.0/8 to the router. Only packets from 10.255.A.B use this table.
const TABLE_OVERLAY: u32 = 1010;
/// Delivers packets for the subnets that only root may reach to the host itself.
const TABLE_ROOT_ONLY: u32 = 1002;
/// Routes the claimed prefixes to the router.
const TABLE_CLAIMED: u32 = 41601;
/// Rejects packets to the claimed prefixes. Unlike those of [`TABLE_CLAIMED`], its routes outlive the link to the router.
const TABLE_PROHIBITED: u32 = 41602;

/// Firewall mark (SO_MARK) of the tunnel's packets on the underlay.
///
/// Packets with exactly this mark take the host's own routes, even to addresses of the cluster, and never the overlay.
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

/// Priority of the first rule, unless rules of other programs would precede it.
const DEFAULT_FIRST_PRIORITY: u32 = 1001;
/// Leaves two priorities for wg-quick, which puts its rules before all others, and fails if both get priority 0.
const MIN_FIRST_PRIORITY: u32 = 3;

/// The priorities of the host's rules, relative to the first one.
#[derive(Debug, Clone, Copy)]
enum RulePriority {
    /// Packets that no later rule may reject.
    Exceptions,
    /// Packets of other users than root, from a socket that is bound to the overlay.
    BoundUsers,
    /// Packets from 10.255.A.B, and the remaining packets of other users than root.
    Senders,
    /// Packets that must not enter the overlay.
    Underlay,
    /// Packets to claimed prefixes that may enter the overlay.
    Claimed,
    /// The remaining packets to claimed prefixes.
    Prohibited,
    /// The target of the rules at `Underlay`.
    End,
}

/// Returns the change that creates the host's link to the router.
pub(crate) fn link_change(config: &RouterConfig, node: NodeAddr, mtu: u16) -> RecordedChange {
    RecordedChange::AddVeth(VethPair::new(
        HOST_LINK,
        ROUTER_LINK,
        config.pin.clone(),
        mac_address_for(node.overlay()),
        u32::from(mtu),
    ))
}

/// Returns a route to the router. Its protocol number keeps systemd-networkd from removing it.
fn route_to_router(node: NodeAddr, destination: Ipv4Net, table: u32) -> Route {
    let mut route = Route::new(destination)
        .link(HOST_LINK)
        .source(node.overlay())
        .table(table);
    route.protocol = PROTOCOL_KERNEL;
    route
}

/// Returns the host's address and its permanent routes. They require that the link is up.
pub(crate) fn address_changes(node: NodeAddr) -> Vec<RecordedChange> {
    let local = |destination, table| {
        let mut route = route_to_router(node, destination, table);
        route.kind = RouteKind::Local;
        route.scope = RouteScope::Host;
        route
    };
    let address = Ipv4Net::from(node.overlay());
    // The kernel adds the first route together with the address, but does not restore it.
    let routes = [
        local(address, TABLE_LOCAL),
        route_to_router(node, OVERLAY, TABLE_OVERLAY),
    ];
    let root_only = root_only_subnets().map(|subnet| local(subnet, TABLE_ROOT_ONLY));
    let routes = routes
        .into_iter()
        .chain(root_only)
        .map(RecordedChange::AddRoute);
    let link = HOST_LINK.to_owned();
    std::iter::once(RecordedChange::AddAddress { link, address })
        .chain(routes)
        .collect()
}

/// Returns the subnets that only root may reach. The APIs of Docker and Consul give root access to every host.
fn root_only_subnets() -> [Ipv4Net; 2] {
    [SystemSubnet::Docker.cidr(), SystemSubnet::Discovery.cidr()]
}

/// Returns the routes for a claimed prefix.
pub(crate) fn claim_routes(node: NodeAddr, prefix: Ipv4Net) -> [Route; 2] {
    let mut prohibited = Route::prohibit(prefix).table(TABLE_PROHIBITED);
    prohibited.protocol = PROTOCOL_KERNEL;
    [route_to_router(node, prefix, TABLE_CLAIMED), prohibited]
}

/// Whether a route was made by [`claim_routes`].
pub(crate) const fn is_claim_route(route: &Route) -> bool {
    matches!(route.table, TABLE_CLAIMED | TABLE_PROHIBITED) && route.protocol == PROTOCOL_KERNEL
}

/// Returns the rules of the host, from the priority `first` on, in the order in which they have to be added.
///
/// The order of rules with the same priority does not matter, so each can be restored alone.
pub(crate) fn host_rules(
    config: &RouterConfig,
    node: NodeAddr,
    max_user: Option<u32>,
    first: u32,
) -> Vec<Rule> {
    use RulePriority::{BoundUsers, Claimed, End, Exceptions, Prohibited, Senders, Underlay};
    let at = |priority: RulePriority| first + priority as u32;
    let sent = |priority, table| lookup(at(priority), table).iif("lo");
    let host = Ipv4Net::from(node.overlay());
    let mut rules = vec![Rule::new(at(End), RuleAction::NOP)];
    // The kernel considers ports for return routes only if a rule for incoming packets has one (fib_rule_requires_fldissect).
    let incoming = lookup(at(Exceptions), TABLE_LOCAL).to(host);
    rules.push(
        incoming
            .clone()
            .iif(HOST_LINK)
            .ip_protocol(UDP)
            .source_port(config.port),
    );
    // Hosts with VRFs look up their own addresses later than at priority 0.
    rules.push(incoming);
    if let Some(max_user) = max_user.filter(|_| !config.unprivileged_api_access) {
        // All users may query the cluster's DNS.
        rules.extend([TCP, UDP].map(|protocol| {
            let rule = sent(Exceptions, TABLE_CLAIMED).to(SystemSubnet::Discovery.cidr());
            rule.ip_protocol(protocol).destination_port(DNS_PORT)
        }));
        // Local routes instead of prohibitions: without a route, the kernel sends the packets of a socket that is bound to a
        // link through that link (ip_route_output_key_hash_rcu), and every user can bind a socket.
        let bound = sent(BoundUsers, TABLE_ROOT_ONLY).uids(1, max_user);
        rules.extend([bound.clone().oif(HOST_LINK), bound.from(host)]);
        let unbound = |subnet| sent(Senders, TABLE_PROHIBITED).uids(1, max_user).to(subnet);
        rules.extend(root_only_subnets().map(unbound));
    }
    // The kernel accepts packets to 10.255.A.B on every link. Replies leave through the overlay or not at all, so hosts on
    // the LAN and containers on a Docker bridge cannot connect to that address.
    rules.push(sent(Senders, TABLE_OVERLAY).from(host));
    rules.push(prohibit(at(Underlay)).iif("lo").from(host));
    // Another host can have an address that the cluster uses, too. The ports are needed beside the mark: join connections
    // have no mark, and a strict reverse path filter looks up the return route without it.
    let skip = Rule::goto(at(Underlay), at(End)).iif("lo");
    let from_port = |(protocol, port)| skip.clone().ip_protocol(protocol).source_port(port);
    let tunnel_port = config.tunnel_port.map(|port| (UDP, port));
    let ports = [(TCP, config.port), (UDP, config.port)]
        .into_iter()
        .chain(tunnel_port);
    rules.extend(ports.map(from_port));
    rules.push(skip.fwmark(UNDERLAY_MARK));
    rules.push(sent(Claimed, TABLE_CLAIMED));
    rules.push(lookup(at(Claimed), TABLE_CLAIMED).fwmark(PUBLISHED_PORT_MARK));
    rules.push(lookup(at(Prohibited), TABLE_PROHIBITED));
    // systemd-networkd removes foreign rules with other protocol numbers.
    for rule in &mut rules {
        rule.protocol = PROTOCOL_KERNEL;
    }
    rules
}

/// Returns the rule that lets the host forward the packets of ingress. It has the priority `first`.
pub(crate) fn ingress_rule(first: u32) -> Rule {
    let mut rule = lookup(first, TABLE_CLAIMED).to(INGRESS_ADDRESS.into());
    rule.protocol = PROTOCOL_KERNEL;
    rule
}

pub(crate) fn is_ingress_rule(rule: &Rule) -> bool {
    *rule == ingress_rule(rule.priority)
}

/// Returns the priority of the first rule: the latest one at which all rules precede those of other programs that could divert
/// packets for the overlay, as far as there is room.
///
/// No other rule may be among them, because it would be skipped for packets of the tunnel.
pub(crate) fn first_priority(rules: &BTreeSet<Rule>) -> u32 {
    let last = RulePriority::End as u32;
    let foreign = || rules.iter().filter(|rule| rule.protocol != PROTOCOL_KERNEL);
    let is_free =
        |first: &u32| !foreign().any(|rule| (*first..=first + last).contains(&rule.priority));
    // The set is sorted by priority.
    let mut limits = foreign()
        .filter(|rule| can_divert(rule))
        .map(|rule| rule.priority);
    let free_before = |limit: u32| {
        let latest = limit.checked_sub(last + 1)?.min(DEFAULT_FIRST_PRIORITY);
        (MIN_FIRST_PRIORITY..=latest).rev().find(is_free)
    };
    limits
        .find_map(free_before)
        .or_else(|| free_before(u32::MAX))
        .unwrap_or(DEFAULT_FIRST_PRIORITY)
}

/// Returns a rule of another program that diverts the host's packets to other nodes, and that the host's rules cannot precede.
pub(crate) fn diverting_rule(host: &HostSnapshot) -> Option<&Rule> {
    let first = first_priority(&host.rules);
    let has_route = |rule: &Rule| match rule.action {
        RuleAction::Lookup(table) => host.routes.iter().any(|route| {
            let length = u32::from(route.destination.prefix_len());
            route.table == table
                && route.destination.contains(&OVERLAY)
                && rule.suppress_prefixlength.is_none_or(|max| length > max)
        }),
        _ => true,
    };
    let earlier = host.rules.iter().take_while(|rule| rule.priority < first);
    earlier
        .filter(|rule| rule.protocol != PROTOCOL_KERNEL && can_divert(rule))
        .filter(|rule| rule.from.is_none() && rule.to.is_none_or(|to| to.contains(&OVERLAY)))
        .find(|rule| rule.iif.as_deref().is_none_or(|link| link == "lo") && has_route(rule))
}

/// Whether a rule can match packets for the overlay, and route them elsewhere.
fn can_divert(rule: &Rule) -> bool {
    let has_effect = match rule.action {
        // Table 0 stands for that of a VRF.
        RuleAction::Lookup(0) => rule.goto.is_some(),
        RuleAction::Lookup(TABLE_LOCAL) | RuleAction::NOP => false,
        _ => true,
    };
    let matches_mark = |(mark, mask)| [0, PUBLISHED_PORT_MARK & mask].contains(&(mark & mask));
    let can_match = rule.fwmark.is_none_or(matches_mark)
        && rule
            .to
            .is_none_or(|to| to.contains(&OVERLAY) || OVERLAY.contains(&to))
        && rule.oif.is_none();
    has_effect && (rule.inverted || can_match)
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

#[cfg(test)]
mod tests {
    use arpanet_netlink::TABLE_MAIN;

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

    fn wg_quick(priority: u32) -> [Rule; 2] {
        let mut tunnel = lookup(priority + 1, 51820).fwmark(51820);
        tunnel.inverted = true;
        [
            lookup(priority, TABLE_MAIN).suppress_prefixlength(0),
            tunnel,
        ]
    }

    #[test]
    fn precedes_the_rules_that_could_divert_packets() {
        let first = |rules: &[Rule]| first_priority(&rules.iter().cloned().collect());
        assert_eq!(first(&[]), 1001);
        assert_eq!(first(&wg_quick(32764)), 1001);
        assert_eq!(first(&wg_quick(999)), 992);
        let marked = |priority| lookup(priority, 2004).fwmark(0x200);
        assert_eq!(
            first(&[marked(9), lookup(100, TABLE_LOCAL), lookup(5270, 52)]),
            1001
        );
        assert_eq!(first(&[marked(1004)]), 997);
        assert_eq!(first(&[marked(95), lookup(100, 7)]), 88);
    }

    #[test]
    fn reports_a_rule_without_room_before_it() {
        let mut host = HostSnapshot::default();
        host.rules.extend(wg_quick(500));
        host.rules.insert(lookup(5, 7));
        assert_eq!(first_priority(&host.rules), 493);
        assert_eq!(diverting_rule(&host), None);
        host.routes.insert(Route::new(Ipv4Net::default()).table(7));
        assert_eq!(diverting_rule(&host), Some(&lookup(5, 7)));
    }
}
