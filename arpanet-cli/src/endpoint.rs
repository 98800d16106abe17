//! Underlay addresses on the command line: `HOST`, `HOST:PORT`, `IPV6` and `[IPV6]:PORT`.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::Namespace;
use arpanet_node::host::{is_underlay_address, underlay_addresses};
use arpanet_node::settings::OverlayKind;
use arpanet_util::dual_stack::{canonical, open_socket};

use crate::block_on;
use crate::error_output::usage_error;

/// Time limit for each address of a name that has several.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds the port to a host that has none.
pub(crate) fn with_port(text: &str, default_port: u16) -> String {
    if text.parse::<Ipv6Addr>().is_ok() {
        format!("[{text}]:{default_port}")
    } else if text.ends_with(']') || !text.contains(':') {
        format!("{text}:{default_port}")
    } else {
        text.to_owned()
    }
}

/// Returns the addresses that a node with this overlay can use, at least one. IPv4 is first, because all nodes listen on it.
pub(crate) fn resolve(
    text: &str,
    default_port: u16,
    overlay: OverlayKind,
) -> Result<Vec<SocketAddr>> {
    let host = with_port(text, default_port);
    // The C library would read a node address such as 0.1 as an IP address.
    let is_name = text.contains(char::is_alphabetic) && host.matches(':').count() == 1;
    let mut addresses: Vec<SocketAddr> = match host.parse() {
        Ok(address) => vec![address],
        Err(_) if is_name => host.to_socket_addrs().into_iter().flatten().collect(),
        Err(_) => Vec::new(),
    };
    if addresses.is_empty() && !text.contains('%') {
        return Err(usage_error(
            format!("{text:?} is neither an IP address nor a name that has one"),
            "use HOST or HOST:PORT, such as 192.168.8.120, 192.168.8.120:51820, 2001:db8::1, [2001:db8::1]:51820 or node1.example.com",
        ));
    }
    addresses = addresses.into_iter().map(canonical).collect();
    addresses.retain(|at| at.is_ipv4() || at.ip().is_loopback() || is_underlay_address(at.ip()));
    if addresses.is_empty() {
        return Err(usage_error(
            format!(
                "nodes cannot use {text}: it is a link-local, multicast or unspecified address"
            ),
            "use a global or unique local address of the host; ip address show scope global lists them",
        ));
    }
    addresses.retain(|address| address.is_ipv4() || overlay != OverlayKind::Weave);
    if addresses.is_empty() {
        return Err(usage_error(
            format!("the overlay weave does not work over IPv6, and {text} has no IPv4 address"),
            "use an IPv4 address, or --overlay wireguard on all nodes",
        ));
    }
    addresses.sort_by_key(SocketAddr::is_ipv6);
    Ok(addresses)
}

/// Returns the address of another node at which this host reaches it.
pub(crate) fn resolve_peer(
    text: &str,
    default_port: u16,
    overlay: OverlayKind,
) -> Result<SocketAddr> {
    let addresses = resolve(text, default_port, overlay)?;
    let mut routable = addresses.clone();
    routable.retain(has_route);
    let accepts = |address: &&SocketAddr| {
        routable.len() == 1 || TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok()
    };
    if let Some(address) = routable.iter().find(accepts).or(routable.first()) {
        return Ok(*address);
    }
    // The connection attempt reports a missing route.
    let mut candidates = addresses.iter().copied();
    candidates.find(|address| has_family(address.is_ipv6())).ok_or_else(|| {
        let family = if addresses[0].is_ipv6() { "IPv6" } else { "IPv4" };
        let message = format!("no common address family: {text} has only {family}, and this host has no {family} address");
        Error::new(ErrorKind::Unavailable, message).with_hint(format!(
            "use an address of the other family if the node has one, or give this host an {family} address"
        ))
    })
}

/// Rejects an advertised address or an overlay that needs an address family which this host lacks.
pub(crate) fn check_host_families(
    advertise: Option<SocketAddr>,
    overlay: OverlayKind,
) -> Result<()> {
    if let Some(address @ SocketAddr::V6(_)) = advertise
        && !has_family(true)
    {
        return Err(usage_error(
            format!("this host cannot advertise {address}, because it has no IPv6 address"),
            "advertise an IPv4 address, or give this host an IPv6 address",
        ));
    }
    match overlay {
        OverlayKind::Weave => check_weave_family(&host_addresses().unwrap_or_default()),
        OverlayKind::Wireguard => Ok(()),
    }
}

/// Fails for a host with only IPv6 addresses.
pub(crate) fn check_weave_family(host_addresses: &[IpAddr]) -> Result<()> {
    if host_addresses.is_empty() || host_addresses.iter().any(IpAddr::is_ipv4) {
        return Ok(());
    }
    let message = "the overlay weave does not work over IPv6, and this host has no IPv4 address";
    Err(Error::new(ErrorKind::Unsupported, message)
        .with_hint("give this host an IPv4 address, or use --overlay wireguard on all nodes"))
}

/// Whether this host has a route to an address, and a source address that is not link-local IPv6. Sends nothing.
fn has_route(to: &SocketAddr) -> bool {
    let source = || {
        let socket = UdpSocket::from(open_socket(*to, socket2::Type::DGRAM)?);
        socket.connect(to)?;
        socket.local_addr()
    };
    source()
        .is_ok_and(|from| from.is_ipv4() || to.ip().is_loopback() || is_underlay_address(from.ip()))
}

/// Whether this host may have an address of a family. Only root can find out.
fn has_family(is_ipv6: bool) -> bool {
    host_addresses().is_none_or(|addresses| addresses.iter().any(|ip| ip.is_ipv6() == is_ipv6))
}

fn host_addresses() -> Option<Vec<IpAddr>> {
    block_on(async { underlay_addresses(&Namespace::current()?.netlink()?).await }).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_addresses_with_and_without_a_port() {
        for (text, expected) in [
            ("192.0.2.1", "192.0.2.1:51820"),
            ("192.0.2.1:7", "192.0.2.1:7"),
            ("2001:DB8::1", "[2001:db8::1]:51820"),
            ("[2001:db8::1]", "[2001:db8::1]:51820"),
            ("[2001:db8::1]:7", "[2001:db8::1]:7"),
            ("::ffff:192.0.2.1", "192.0.2.1:51820"),
        ] {
            let addresses = resolve(text, 51820, OverlayKind::Wireguard).unwrap();
            assert_eq!(addresses, [expected.parse().unwrap()], "{text}");
        }
    }

    #[test]
    fn rejects_addresses_that_cannot_work() {
        for (text, expected) in [
            ("0.1", "neither an IP address"),
            ("2001:db8::1:51820", "neither an IP address"),
            ("2001:db8::1/64", "neither an IP address"),
            ("[192.0.2.1]", "neither an IP address"),
            ("fe80::1", "link-local"),
            ("fe80::1%eth0", "link-local"),
            ("[fe80::1%2]:7", "link-local"),
            ("ff02::1", "multicast"),
            ("::", "unspecified"),
            ("2001:db8::1", "weave does not work over IPv6"),
        ] {
            let error = resolve(text, 51820, OverlayKind::Weave).unwrap_err();
            assert!(error.to_string().contains(expected), "{text}: {error}");
        }
    }
}
