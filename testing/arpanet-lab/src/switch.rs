//! The switch: a network namespace that routes packets between the hosts, and drops those that are cut or blocked.
//!
//! It routes instead of bridging, because routing rules can drop packets by host and protocol without a firewall tool. Both ends of a link
//! have the same MAC address and do not use ARP, so no packet waits for it.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::{Ipv6Blackhole, MacAddr, Namespace, Route, Rule, RuleAction, VethEnd};
use arpanet_util::process::ProcessIdentity;
use ipnet::{Ipv4Net, Ipv6Net};

use crate::lab::Protocol;
use crate::state::{HostState, LabState};

/// Priority of the lab's routing rules, before the main table.
const RULE_PRIORITY: u32 = 100;

/// Name of each host's network interface.
pub(crate) const HOST_LINK: &str = "eth0";

/// The switch's address, which is the default gateway of the hosts.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 8, 1);

/// Returns the IPv6 address with the same last two numbers: 2001:db8:8::120 for 192.168.8.120.
pub(crate) fn ipv6_twin(ip: Ipv4Addr) -> Ipv6Addr {
    let digits = |n: u16| n / 100 * 0x100 + n / 10 % 10 * 0x10 + n % 10;
    let [_, _, network, host] = ip.octets().map(u16::from).map(digits);
    Ipv6Addr::new(0x2001, 0xdb8, network, 0, 0, 0, 0, host)
}

/// Opens the network namespace of a process.
pub(crate) fn namespace_of(process: &ProcessIdentity) -> Result<Namespace> {
    Namespace::open(format!("/proc/{}/ns/net", process.pid))
}

/// Configures a new namespace as a switch.
pub(crate) async fn configure(switch: &Namespace) -> Result<()> {
    switch.set_sysctl("net.ipv4.ip_forward", "1")?;
    // Only the links of hosts with IPv6 get it.
    match switch.set_sysctl("net.ipv6.conf.all.disable_ipv6", "1") {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let netlink = switch.netlink()?;
    netlink.set_link_up("lo", true).await?;
    netlink.add_address("lo", GATEWAY.into()).await
}

/// Connects a host that was just started to the switch.
pub(crate) async fn connect_host(
    switch: &Namespace,
    name: &str,
    state: &HostState,
    host: &Namespace,
) -> Result<()> {
    let netlink = switch.netlink()?;
    netlink.delete_link(name).await?;
    let [_, _, _, last] = state.ip.octets();
    // A locally administered address that is unique in the lab.
    let mac = MacAddr::new([0x02, 0xA2, 0x1A, 0xB0, 0x00, last]);
    netlink
        .add_veth(
            &VethEnd::new(name, switch).mac(mac).no_arp(),
            &VethEnd::new(HOST_LINK, host).mac(mac).no_arp(),
        )
        .await?;
    let host_netlink = host.netlink()?;
    host_netlink.set_link_up("lo", true).await?;
    host_netlink.set_link_up(HOST_LINK, true).await?;
    netlink.set_link_up(name, true).await?;
    add_addresses(switch, name, state, host).await
}

/// Configures the addresses and default routes of a host. [`apply_rules`] adds the routes to it.
async fn add_addresses(
    switch: &Namespace,
    name: &str,
    state: &HostState,
    host: &Namespace,
) -> Result<()> {
    let host = host.netlink()?;
    if let Some(ip) = state.ipv4() {
        let net = Ipv4Net::new_assert(ip, 24);
        host.add_address(HOST_LINK, net).await?;
        if !net.contains(&GATEWAY) {
            host.set_route(&Route::new(GATEWAY.into()).link(HOST_LINK))
                .await?;
        }
        let default_route = Route::new(Ipv4Net::default()).link(HOST_LINK).via(GATEWAY);
        host.set_route(&default_route).await?;
    }
    if let Some(ip) = state.ipv6() {
        enable_ipv6(switch, name).await?;
        host.add_ipv6_address(HOST_LINK, Ipv6Net::new_assert(ip, 64))
            .await?;
        // Without neighbour discovery, all packets reach the switch.
        host.set_ipv6_route(Ipv6Net::default(), HOST_LINK, None)
            .await?;
    }
    Ok(())
}

async fn enable_ipv6(switch: &Namespace, link: &str) -> Result<()> {
    let enabled = switch.set_sysctls(&[
        ("net.ipv6.conf.all.forwarding", "1"),
        ("net.ipv6.conf.lo.disable_ipv6", "0"),
        (&format!("net.ipv6.conf.{link}.disable_ipv6"), "0"),
    ]);
    enabled.map_err(|error| match error.kind() {
        ErrorKind::NotFound => Error::new(
            ErrorKind::NotFound,
            "the kernel of this machine has no IPv6",
        )
        .with_hint("use hosts with only IPv4, or boot the machine without ipv6.disable=1"),
        _ => error,
    })?;
    let netlink = switch.netlink()?;
    netlink
        .add_ipv6_address("lo", ipv6_twin(GATEWAY).into())
        .await
}

/// Changes the addresses of a running host.
pub(crate) async fn readdress(
    switch: &Namespace,
    name: &str,
    old: &HostState,
    new: &HostState,
    host: &Namespace,
) -> Result<()> {
    if new.ipv6().is_some() {
        // Fails before anything has changed.
        enable_ipv6(switch, name).await?;
    }
    let (netlink, host_netlink) = (switch.netlink()?, host.netlink()?);
    // Must be first: the kernel deletes later addresses of a subnet together with its primary address.
    if let Some(ip) = old
        .public_ipv4()
        .filter(|ip| new.public_ipv4() != Some(*ip))
    {
        netlink
            .delete_route(&Route::new(ip.into()).link(name))
            .await?;
    }
    if let Some(ip) = old.ipv4().filter(|ip| new.ipv4() != Some(*ip)) {
        host_netlink
            .delete_address(HOST_LINK, Ipv4Net::new_assert(ip, 24))
            .await?;
    }
    if let Some(ip) = old.ipv6().filter(|ip| new.ipv6() != Some(*ip)) {
        netlink.delete_ipv6_route(ip.into()).await?;
        host_netlink.delete_ipv6_route(Ipv6Net::default()).await?;
        host_netlink
            .delete_ipv6_address(HOST_LINK, Ipv6Net::new_assert(ip, 64))
            .await?;
    }
    add_addresses(switch, name, new, host).await
}

/// Updates links and rules, so that exactly the cuts and blocks of the state apply.
pub(crate) async fn apply_rules(switch: &Namespace, state: &LabState) -> Result<()> {
    let netlink = switch.netlink()?;
    for (name, host) in &state.hosts {
        if host.init.is_some() {
            netlink.set_link_up(name, !host.unplugged).await?;
            // The kernel deletes the routes when the link goes down.
            if let Some(ip) = host.public_ipv4().filter(|_| !host.unplugged) {
                netlink.set_route(&Route::new(ip.into()).link(name)).await?;
            }
            if let Some(ip) = host.ipv6().filter(|_| !host.unplugged) {
                netlink.set_ipv6_route(ip.into(), name, None).await?;
            }
        }
    }
    let rules = drop_rules(state);
    for rule in &netlink.rules().await? {
        if rule.priority == RULE_PRIORITY && !rules.contains(rule) {
            netlink.delete_rule(rule).await?;
        }
    }
    for rule in &rules {
        netlink.add_rule(rule).await?;
    }
    if state.hosts.values().any(|host| host.ipv6().is_some()) {
        let twin = |rule: &Rule| {
            let to = rule.to.map(|net| ipv6_twin(net.addr()));
            Ipv6Blackhole::new(rule.iif.as_deref(), to, rule.ip_protocol)
        };
        let rules: Vec<_> = rules.iter().map(twin).collect();
        netlink.set_ipv6_blackholes(RULE_PRIORITY, &rules).await?;
    }
    Ok(())
}

/// The rules that drop packets without a response, like a disconnected cable.
fn drop_rules(state: &LabState) -> BTreeSet<Rule> {
    let drop_packets = || Rule::new(RULE_PRIORITY, RuleAction::Blackhole);
    let mut rules = BTreeSet::new();
    for (a, b) in &state.cuts {
        for (from, to) in [(a, b), (b, a)] {
            if let Some(host) = state.hosts.get(to) {
                rules.insert(
                    drop_packets()
                        .iif(from.as_str())
                        .to(host.nat.public_ip(host.ip).into()),
                );
            }
        }
    }
    for (name, host) in &state.hosts {
        for protocol in &host.blocked {
            let number = match protocol {
                Protocol::Tcp => 6,
                Protocol::Udp => 17,
            };
            rules.insert(drop_packets().iif(name.as_str()).ip_protocol(number));
            rules.insert(
                drop_packets()
                    .to(host.nat.public_ip(host.ip).into())
                    .ip_protocol(number),
            );
        }
    }
    rules
}
