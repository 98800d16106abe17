//! Checks the address families of this host, and whether its firewall accepts other nodes over IPv6.

use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use arpanet_core::Result;
use arpanet_core::addr::UNDERLAY_PORT;
use arpanet_netlink::{MacAddr, Namespace, Netlink, Route, VethEnd};
use arpanet_node::host::underlay_addresses;
use arpanet_node::settings::{OverlayKind, TunnelMode};
use arpanet_node::state_files::NodeState;
use arpanet_wireguard::default_tunnel_port;
use arpanet_wireguard::tunnel::kernel_has_wireguard;
use itertools::Itertools;
use socket2::{Domain, Protocol, Socket, Type};

use super::Finding;
use super::firewall::rule_hint;
use crate::context::CommandContext;
use crate::endpoint::check_weave_family;

const PROBE_LINK: &str = "probe0";
/// The senders of probes: an address for documentation (RFC 5737), and a unique local one.
pub(super) const PROBE_IPV4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 162);
const PROBE_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd61, 0x7270, 0x616e, 0, 0, 0, 0, 0xa2);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_COUNT: u32 = 6;

/// A protocol, `tcp` or `udp`, and a port.
type Port = (&'static str, u16);

/// Omits the checks that are not possible on this host.
pub(super) async fn findings(context: &CommandContext) -> Option<Vec<Finding>> {
    let host = Namespace::current().ok()?.netlink().ok()?;
    let addresses = underlay_addresses(&host).await.ok()?;
    let config = &context.config;
    let state = NodeState::read(&context.paths()).ok().flatten();
    let (overlay, port, tunnel) = match state.map(|state| state.settings) {
        Some(settings) => (settings.overlay, settings.port, settings.tunnel),
        None => (
            config.overlay_kind(),
            config.port.unwrap_or(UNDERLAY_PORT),
            config.tunnel.unwrap_or_default(),
        ),
    };
    if overlay == OverlayKind::Weave {
        let error = check_weave_family(&addresses).err()?;
        return Some(vec![Finding::from_error("underlay", &error)]);
    }
    let ipv4 = addresses.iter().copied().find(IpAddr::is_ipv4);
    let ipv6 = addresses.iter().copied().find(IpAddr::is_ipv6);
    let families = match (ipv4, ipv6) {
        (Some(ipv4), Some(ipv6)) => format!("IPv4 ({ipv4}) and IPv6 ({ipv6})"),
        (Some(ipv4), None) => format!("only IPv4 ({ipv4})"),
        (None, Some(ipv6)) => format!("only IPv6 ({ipv6})"),
        (None, None) => return None,
    };
    let mut findings = vec![match context.client().ok()?.family_mismatch().await {
        Ok(Some(error)) => Finding::fail("underlay", error.message, error.hint.unwrap_or_default()),
        _ => Finding::pass("underlay", format!("this host has {families}")),
    }];
    if let Some(ipv6) = ipv6 {
        let mut ports = vec![("tcp", port), ("udp", port)];
        if tunnel != TunnelMode::User && matches!(kernel_has_wireguard().await, Ok(true)) {
            ports.push((
                "udp",
                config.tunnel_port.unwrap_or(default_tunnel_port(port)),
            ));
        }
        findings.extend(check_ipv6_firewall(&host, ipv4, ipv6, ports).await);
    }
    Some(findings)
}

/// Finds ports that are closed for IPv6 only. If IPv4 probes are dropped too, the rules probably select senders or links, and
/// the probes prove nothing.
async fn check_ipv6_firewall(
    host: &Netlink,
    ipv4: Option<IpAddr>,
    ipv6: IpAddr,
    mut ports: Vec<Port>,
) -> Option<Finding> {
    let link = probe_link_name();
    let sender = connect_dual_stack_namespace(host, &link).await;
    let mut is_conclusive = sender.is_ok();
    if let Ok(sender) = &sender {
        let arrives = |ip, port| arrives(sender, &link, ip, port);
        ports.retain(|port| {
            let over_ipv6 = arrives(ipv6, *port);
            let is_closed = over_ipv6 == Some(false)
                && ipv4.is_none_or(|ipv4| arrives(ipv4, *port) == Some(true));
            is_conclusive &= is_closed || over_ipv6 == Some(true);
            is_closed
        });
    }
    host.delete_link(&link).await.ok()?;
    let Some((protocol, port)) = ports.first().filter(|_| sender.is_ok()) else {
        let message = "the ports of the node accept IPv6";
        return is_conclusive.then(|| Finding::pass("firewall", message));
    };
    let mut closed = ports
        .iter()
        .map(|(protocol, port)| format!("{port}/{protocol}"));
    let message = format!(
        "the firewall drops IPv6 packets of unknown hosts to {}; other nodes need these ports",
        closed.join(", ")
    );
    let rule = rule_hint(
        &format!("{port}/{protocol}"),
        &format!("--add-port={port}/{protocol}"),
        &format!("{protocol} dport {port}"),
    );
    let hint = format!(
        "for each port, {rule}; for ip6tables, run: ip6tables -I INPUT -p {protocol} --dport {port} -j ACCEPT"
    );
    Some(Finding::note("firewall", message, hint))
}

pub(super) fn probe_link_name() -> String {
    format!("arpanetu{}", std::process::id())
}

/// Creates a namespace with the address [`PROBE_IPV4`] that is connected to the host like a neighbour.
pub(super) async fn connect_namespace(host: &Netlink, link: &str) -> Result<Namespace> {
    let namespace = Namespace::create()?;
    let inside = namespace.netlink()?;
    // With equal Ethernet addresses, the ends need no neighbour discovery.
    let mac = MacAddr::new([0xFE; 6]);
    let near = VethEnd::new(link, host.namespace()).mac(mac).no_arp();
    let far = VethEnd::new(PROBE_LINK, &namespace).mac(mac).no_arp();
    host.add_veth(&near, &far).await?;
    inside.set_link_up(PROBE_LINK, true).await?;
    host.set_link_up(link, true).await?;
    host.wait_for_carrier(link, Duration::from_secs(2)).await?;
    inside.add_address(PROBE_LINK, PROBE_IPV4.into()).await?;
    inside
        .set_route(&Route::new(Default::default()).link(PROBE_LINK))
        .await?;
    // For replies and reverse path filters.
    host.set_route(&Route::new(PROBE_IPV4.into()).link(link))
        .await?;
    Ok(namespace)
}

async fn connect_dual_stack_namespace(host: &Netlink, link: &str) -> Result<Namespace> {
    let namespace = connect_namespace(host, link).await?;
    let inside = namespace.netlink()?;
    inside
        .add_ipv6_address(PROBE_LINK, PROBE_IPV6.into())
        .await?;
    inside
        .set_ipv6_route(Default::default(), PROBE_LINK, None)
        .await?;
    host.set_ipv6_route(PROBE_IPV6.into(), link, None).await?;
    Ok(namespace)
}

/// Whether a packet passes the firewall. A raw socket receives it, also if a process has bound the port.
fn arrives(sender: &Namespace, link: &str, ip: IpAddr, (protocol, port): Port) -> Option<bool> {
    let target = SocketAddr::new(ip, port);
    let domain = Domain::for_address(target);
    let (kind, protocol) = match protocol {
        "tcp" => (Type::STREAM, Protocol::TCP),
        _ => (Type::DGRAM, Protocol::UDP),
    };
    let mut receiver = Socket::new(domain, Type::RAW, Some(protocol)).ok()?;
    receiver.bind_device(Some(link.as_bytes())).ok()?;
    // Discards the packets of other links that arrived before.
    receiver.set_nonblocking(true).ok()?;
    while receiver.read(&mut [0]).is_ok() {}
    receiver.set_nonblocking(false).ok()?;
    receiver.set_read_timeout(Some(PROBE_INTERVAL)).ok()?;
    for _ in 0..PROBE_COUNT {
        let client = sender.run(|| Socket::new(domain, kind, None)).ok()?.ok()?;
        client.set_nonblocking(true).ok()?;
        // TCP sends its first packet and returns an error, because the connection is not established yet.
        if client.connect(&target.into()).is_ok() && kind == Type::DGRAM {
            client.send(&[0]).ok()?;
        }
        if receiver.read(&mut [0]).is_ok() {
            return Some(true);
        }
    }
    Some(false)
}
