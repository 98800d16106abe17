//! The switch: a network namespace that routes packets between the hosts, and drops those that are cut or blocked.
//!
//! It routes instead of bridging, because routing rules can drop packets by host and protocol without a firewall tool. Both ends of a link
//! have the same MAC address and do not use ARP, so no packet waits for it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use arpanet_core::Result;
use arpanet_netlink::{MacAddr, Namespace, Netlink, Route, Rule, RuleAction, VethEnd};
use arpanet_util::process::ProcessIdentity;
use ipnet::Ipv4Net;

use crate::lab::Protocol;
use crate::state::LabState;

/// Priority of the lab's routing rules, before the main table.
const RULE_PRIORITY: u32 = 100;

/// Name of each host's network interface.
pub(crate) const HOST_LINK: &str = "eth0";

/// The switch's address, which is the default gateway of the hosts.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 8, 1);

/// Opens the network namespace of a process.
pub(crate) fn namespace_of(process: &ProcessIdentity) -> Result<Namespace> {
    Namespace::open(format!("/proc/{}/ns/net", process.pid))
}

/// Configures a new namespace as a switch.
pub(crate) async fn configure(switch: &Namespace) -> Result<()> {
    switch.set_sysctls(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv6.conf.all.disable_ipv6", "1"),
    ])?;
    let netlink = switch.netlink()?;
    netlink.set_link_up("lo", true).await?;
    netlink.add_address("lo", GATEWAY.into()).await
}

/// Connects a host that was just started to the switch.
pub(crate) async fn connect_host(
    switch: &Namespace,
    name: &str,
    ip: Ipv4Addr,
    host: &Namespace,
) -> Result<()> {
    let netlink = switch.netlink()?;
    netlink.delete_link(name).await?;
    let [_, _, _, last] = ip.octets();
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
    set_address(&netlink, &host_netlink, name, ip).await
}

async fn set_address(switch: &Netlink, host: &Netlink, name: &str, ip: Ipv4Addr) -> Result<()> {
    host.add_address(HOST_LINK, Ipv4Net::new_assert(ip, 24))
        .await?;
    let default_route = Route::new(Ipv4Net::default()).link(HOST_LINK).via(GATEWAY);
    host.set_route(&default_route).await?;
    switch.set_route(&Route::new(ip.into()).link(name)).await
}

/// Changes the address of a host.
pub(crate) async fn readdress(
    switch: &Namespace,
    name: &str,
    old: Ipv4Addr,
    new: Ipv4Addr,
    host: Option<&Namespace>,
) -> Result<()> {
    let netlink = switch.netlink()?;
    netlink
        .delete_route(&Route::new(old.into()).link(name))
        .await?;
    let Some(host) = host else { return Ok(()) };
    let host_netlink = host.netlink()?;
    // Must be first: the kernel deletes later addresses of a subnet together with its primary address.
    host_netlink
        .delete_address(HOST_LINK, Ipv4Net::new_assert(old, 24))
        .await?;
    set_address(&netlink, &host_netlink, name, new).await
}

/// Updates links and rules, so that exactly the cuts and blocks of the state apply.
pub(crate) async fn apply_rules(switch: &Namespace, state: &LabState) -> Result<()> {
    let netlink = switch.netlink()?;
    for (name, host) in &state.hosts {
        if host.init.is_some() {
            netlink.set_link_up(name, !host.unplugged).await?;
            if !host.unplugged {
                // The kernel deletes the route when the link goes down.
                netlink
                    .set_route(&Route::new(host.ip.into()).link(name))
                    .await?;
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
    Ok(())
}

/// The rules that drop packets without a response, like a disconnected cable.
fn drop_rules(state: &LabState) -> BTreeSet<Rule> {
    let drop_packets = || Rule::new(RULE_PRIORITY, RuleAction::Blackhole);
    let mut rules = BTreeSet::new();
    for (a, b) in &state.cuts {
        for (from, to) in [(a, b), (b, a)] {
            if let Some(host) = state.hosts.get(to) {
                rules.insert(drop_packets().iif(from.as_str()).to(host.ip.into()));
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
            rules.insert(drop_packets().to(host.ip.into()).ip_protocol(number));
        }
    }
    rules
}
