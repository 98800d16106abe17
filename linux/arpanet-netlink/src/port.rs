//! Finds the process that uses a TCP or UDP port, for error messages.

use std::net::{SocketAddrV4, SocketAddrV6};
use std::path::{Path, PathBuf};

use crate::socket_owner::format_address;

/// The transport protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
#[display(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TransportProtocol {
    /// TCP. Only listening sockets are considered.
    Tcp,
    /// UDP.
    Udp,
}

impl TransportProtocol {
    /// Returns the number of the protocol in the IP header.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => libc::IPPROTO_TCP as u8,
            Self::Udp => libc::IPPROTO_UDP as u8,
        }
    }
}

/// The state `TCP_LISTEN` in `/proc/net/tcp` (proc_pid_net(5)).
const TCP_LISTEN: &str = "0A";

/// Finds the process that uses a port at any address, in the calling thread's network namespace. Returns a description such as
/// `name (process 7)`, or `None` if the port is free.
///
/// ```
/// use arpanet_netlink::{TransportProtocol, process_using_port};
/// let socket = std::net::UdpSocket::bind("127.0.0.1:0")?;
/// let port = socket.local_addr()?.port();
/// assert!(process_using_port(TransportProtocol::Udp, port).unwrap().contains(&std::process::id().to_string()));
/// # Ok::<(), std::io::Error>(())
/// ```
#[must_use]
pub fn process_using_port(transport: TransportProtocol, port: u16) -> Option<String> {
    find_process(transport, port, |_| true)
}

/// Finds the process that prevents others from binding to an address: it uses the same address, or the port at all addresses.
/// Otherwise the same as [`process_using_port`].
#[must_use]
pub fn process_using_address(
    transport: TransportProtocol,
    address: SocketAddrV4,
) -> Option<String> {
    let exact = format!("{:08X}", u32::from_ne_bytes(address.ip().octets()));
    let blocks_address =
        |address: &str| address == exact || address.bytes().all(|digit| digit == b'0');
    find_process(transport, address.port(), blocks_address)
}

/// Same as [`process_using_address`], for IPv6.
#[must_use]
pub fn process_using_ipv6_address(
    transport: TransportProtocol,
    address: SocketAddrV6,
) -> Option<String> {
    let (exact, any) = (format_address(address.into(), true), "0".repeat(32));
    let blocks_address = |address: &str| address == any || address == &exact[..any.len()];
    find_process(transport, address.port(), blocks_address)
}

/// Describes the owner of a socket with this port whose address, as written in `/proc/net`, satisfies the predicate.
fn find_process(
    transport: TransportProtocol,
    port: u16,
    matches_address: impl Fn(&str) -> bool,
) -> Option<String> {
    let inode = ["", "6"].iter().find_map(|version| {
        let table = format!("/proc/thread-self/net/{transport}{version}");
        let table = std::fs::read_to_string(table).ok()?;
        parse_socket_inode(&table, transport, port, &matches_address)
    })?;
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut processes = processes.filter_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        Some((pid, process.path()))
    });
    let Some((pid, process)) = processes.find(|(_, process)| has_socket_open(process, &socket))
    else {
        return Some("a process that is not visible from here".to_owned());
    };
    let name = std::fs::read_to_string(process.join("comm")).unwrap_or_default();
    Some(format!("{} (process {pid})", name.trim()))
}

/// Finds a socket's inode in a table of `/proc/net`.
fn parse_socket_inode(
    table: &str,
    transport: TransportProtocol,
    port: u16,
    matches_address: impl Fn(&str) -> bool,
) -> Option<String> {
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (address, local) = fields.get(1)?.rsplit_once(':')?;
        let is_bound = transport != TransportProtocol::Tcp || *fields.get(3)? == TCP_LISTEN;
        let is_match = u16::from_str_radix(local, 16).ok()? == port && matches_address(address);
        let inode = *fields.get(9)?;
        (is_bound && is_match).then(|| inode.to_owned())
    })
}

fn has_socket_open(process: &Path, socket: &Path) -> bool {
    std::fs::read_dir(process.join("fd"))
        .into_iter()
        .flatten()
        .flatten()
        .any(|fd| std::fs::read_link(fd.path()).is_ok_and(|target| target == socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_process_that_uses_a_port() {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = std::net::TcpListener::bind("[::1]:0")
            .or_else(|_| std::net::TcpListener::bind("127.0.0.1:0"))
            .unwrap();
        let sockets = [
            (TransportProtocol::Udp, udp.local_addr().unwrap().port()),
            (TransportProtocol::Tcp, tcp.local_addr().unwrap().port()),
        ];
        for (transport, port) in sockets {
            let owner = process_using_port(transport, port).unwrap();
            let this_process = format!("(process {})", std::process::id());
            assert!(owner.ends_with(&this_process), "{owner}");
        }
        drop(udp);
        assert_eq!(
            process_using_port(TransportProtocol::Udp, sockets[0].1),
            None
        );
    }

    #[test]
    fn ignores_sockets_with_other_addresses() {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = udp.local_addr().unwrap().port();
        let at = |ip: [u8; 4]| SocketAddrV4::new(ip.into(), port);
        assert!(process_using_address(TransportProtocol::Udp, at([127, 0, 0, 1])).is_some());
        assert_eq!(
            process_using_address(TransportProtocol::Udp, at([127, 0, 0, 2])),
            None
        );
        let all = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        let port = all.local_addr().unwrap().port();
        let at = SocketAddrV4::new([127, 0, 0, 2].into(), port);
        assert!(process_using_address(TransportProtocol::Udp, at).is_some());
    }

    #[test]
    fn ignores_tcp_connections() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0100007F:CA6C 00000000:0000 01 00000000:00000000 00:00000000 00000000     0        0 77 1\n";
        assert_eq!(
            parse_socket_inode(table, TransportProtocol::Tcp, 51820, |_| true),
            None
        );
        let listening = table.replace(" 01 ", " 0A ");
        assert_eq!(
            parse_socket_inode(&listening, TransportProtocol::Tcp, 51820, |_| true).unwrap(),
            "77"
        );
    }
}
