//! Lists the sockets that wait for clients.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use rtnetlink::sys::Socket;
use rtnetlink::sys::protocols::NETLINK_SOCK_DIAG;

use crate::{TransportProtocol, netfilter};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// Size of `struct nlmsghdr` and `struct inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
const TCP_LISTEN: u8 = 10;
/// The state of a UDP socket that is not connected.
const TCP_CLOSE: u8 = 7;

/// Returns the IPv4 addresses at which sockets of the calling thread's network namespace wait for clients.
///
/// A socket at `[::]` counts as one at 0.0.0.0.
#[must_use]
pub fn listening_sockets(transport: TransportProtocol) -> Vec<SocketAddrV4> {
    let state = match transport {
        TransportProtocol::Tcp => TCP_LISTEN,
        TransportProtocol::Udp => TCP_CLOSE,
    };
    let families = [libc::AF_INET, libc::AF_INET6].into_iter();
    let sockets = families.flat_map(|family| {
        // The table costs time for each connection of the machine, but needs no kernel module.
        query(transport, family, state).unwrap_or_else(|_| read_table(transport, family, state))
    });
    sockets.collect()
}

/// Uses sock_diag(7).
fn query(transport: TransportProtocol, family: i32, state: u8) -> io::Result<Vec<SocketAddrV4>> {
    let mut request = Vec::from(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((NLM_F_REQUEST | NLM_F_DUMP).to_ne_bytes());
    request.extend([0; 8]);
    request.extend([family as u8, transport.number(), 0, 0]);
    request.extend((1_u32 << state).to_ne_bytes());
    request.resize(REQUEST_BYTES as usize, 0);
    let length = if family == libc::AF_INET { 4 } else { 16 };
    // `struct inet_diag_sockid` starts with both ports and the local address.
    let parse = |id: &[u8]| {
        to_socket(
            id.get(4..4 + length)?,
            u16::from_be_bytes(*id.first_chunk()?),
        )
    };
    let (socket, mut sockets) = (Socket::new(NETLINK_SOCK_DIAG)?, Vec::new());
    netfilter::query_on(&socket, &request, |id| sockets.extend(parse(id)))?;
    Ok(sockets)
}

/// Uses `/proc/net`, whose addresses consist of 32-bit words in the host's byte order.
fn read_table(transport: TransportProtocol, family: i32, state: u8) -> Vec<SocketAddrV4> {
    let version = if family == libc::AF_INET { "" } else { "6" };
    let table = std::fs::read_to_string(format!("/proc/thread-self/net/{transport}{version}"));
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let (address, port) = fields.nth(1)?.split_once(':')?;
        u8::from_str_radix(fields.nth(1)?, 16)
            .ok()
            .filter(|it| *it == state)?;
        let mut ip = Vec::new();
        for start in (0..address.len()).step_by(8) {
            ip.extend(
                u32::from_str_radix(address.get(start..start + 8)?, 16)
                    .ok()?
                    .to_ne_bytes(),
            );
        }
        to_socket(&ip, u16::from_str_radix(port, 16).ok()?)
    };
    table
        .unwrap_or_default()
        .lines()
        .filter_map(parse)
        .collect()
}

fn to_socket(ip: &[u8], port: u16) -> Option<SocketAddrV4> {
    let ip = match <[u8; 16]>::try_from(ip).map(Ipv6Addr::from) {
        Ok(Ipv6Addr::UNSPECIFIED) => Ipv4Addr::UNSPECIFIED,
        Ok(ip) => ip.to_ipv4_mapped()?,
        Err(_) => Ipv4Addr::from(*ip.first_chunk::<4>()?),
    };
    Some(SocketAddrV4::new(ip, port))
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::TransportProtocol::{Tcp, Udp};

    #[test]
    fn lists_the_sockets_that_wait_for_clients() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("0.0.0.0:0").unwrap();
        let is_listed = |transport, state, addr: SocketAddr| {
            // The kernel can skip a socket while other tests close theirs.
            let has = |list: &dyn Fn() -> Vec<SocketAddrV4>| {
                (0..3).flat_map(|_| list()).any(|it| addr == it.into())
            };
            [
                has(&|| listening_sockets(transport)),
                has(&|| read_table(transport, libc::AF_INET, state)),
            ]
        };
        let addr = server.local_addr().unwrap();
        let client = TcpStream::connect(addr).unwrap();
        assert_eq!(is_listed(Tcp, TCP_LISTEN, addr), [true; 2]);
        assert_eq!(
            is_listed(Tcp, TCP_LISTEN, client.local_addr().unwrap()),
            [false; 2]
        );
        assert_eq!(
            is_listed(Udp, TCP_CLOSE, udp.local_addr().unwrap()),
            [true; 2]
        );
        udp.connect(addr).unwrap();
        assert_eq!(
            is_listed(Udp, TCP_CLOSE, udp.local_addr().unwrap()),
            [false; 2]
        );
        assert_eq!(to_socket(&[0; 16], 22), "0.0.0.0:22".parse().ok());
    }
}
