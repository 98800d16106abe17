//! Selects the source address of IPv6 datagrams.
//!
//! Hosts often have several IPv6 addresses. A stateful firewall accepts a reply only from the address that received the
//! request, so datagrams to a peer leave from the address at which its last one arrived. The kernel's WireGuard does the same.

use std::collections::HashMap;
use std::io::IoSlice;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6, UdpSocket};
use std::os::fd::{AsRawFd, BorrowedFd};

use arpanet_util::dual_stack::canonical;
use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, RecvMsg, SockaddrStorage, sendmsg, setsockopt,
    sockopt,
};
use parking_lot::RwLock;

/// Limits the memory that forged senders can use. A full table is cleared, and the next datagrams of peers refill it.
const MAX_PEERS: usize = 16_384;

/// The local address that each peer sends to.
#[derive(Debug, Default)]
pub(super) struct SourceAddresses {
    /// The source for peers that have sent nothing yet. Without it, the kernel selects one.
    advertised: Option<Ipv6Addr>,
    by_peer: RwLock<HashMap<SocketAddr, Ipv6Addr>>,
}

impl SourceAddresses {
    pub(super) fn new(advertised: Option<Ipv6Addr>) -> Self {
        Self {
            advertised,
            by_peer: RwLock::default(),
        }
    }

    /// Makes a socket report the destination of received datagrams.
    pub(super) fn enable(socket: &UdpSocket) {
        // Fails for IPv4 sockets, which do not need it.
        let _ = setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true);
    }

    /// Records the destination of a received message, and returns its sender.
    pub(super) fn record(&self, message: &RecvMsg<'_, '_, SockaddrStorage>) -> Option<SocketAddr> {
        let from = canonical(to_socket_addr(message.address.as_ref()?)?);
        if from.is_ipv4() {
            return Some(from);
        }
        let mut controls = message.cmsgs().into_iter().flatten();
        let destination = controls.find_map(|control| match control {
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                Some(Ipv6Addr::from(info.ipi6_addr.s6_addr))
            }
            _ => None,
        });
        if let Some(local) = destination.filter(|ip| !ip.is_multicast())
            && self.source_for(from) != Some(local)
        {
            let mut by_peer = self.by_peer.write();
            if by_peer.len() >= MAX_PEERS {
                by_peer.clear();
            }
            by_peer.insert(from, local);
        }
        Some(from)
    }

    /// Sends one datagram that consists of `parts`. With `segment_size`, each part is a datagram of that size; the last one
    /// may be shorter.
    pub(super) fn send(
        &self,
        socket: BorrowedFd<'_>,
        parts: &[IoSlice<'_>],
        segment_size: Option<&u16>,
        to: SocketAddr,
        flags: MsgFlags,
    ) -> nix::Result<()> {
        let address = SockaddrStorage::from(to);
        let send = |controls: &[ControlMessage<'_>]| loop {
            match sendmsg(socket.as_raw_fd(), parts, controls, flags, Some(&address)) {
                Err(Errno::EINTR) => {}
                result => break result.map(drop),
            }
        };
        let segments = segment_size.map(ControlMessage::UdpGsoSegments);
        if let Some(source) = self.source_for(to) {
            let info = libc::in6_pktinfo {
                ipi6_addr: libc::in6_addr {
                    s6_addr: source.octets(),
                },
                ipi6_ifindex: 0,
            };
            let source = ControlMessage::Ipv6PacketInfo(&info);
            let result = match segments {
                Some(segments) => send(&[source, segments]),
                None => send(&[source]),
            };
            match result {
                // The host no longer has the address, or a route from it.
                Err(Errno::EINVAL | Errno::ENETUNREACH) => self.by_peer.write().remove(&to),
                result => return result,
            };
        }
        send(segments.as_slice())
    }

    fn source_for(&self, peer: SocketAddr) -> Option<Ipv6Addr> {
        let IpAddr::V6(_) = peer.ip() else {
            return None;
        };
        let by_peer = self.by_peer.read();
        by_peer.get(&peer).copied().or(self.advertised)
    }
}

fn to_socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address
        .as_sockaddr_in()
        .map(|v4| SocketAddrV4::from(*v4).into());
    v4.or_else(|| {
        address
            .as_sockaddr_in6()
            .map(|v6| SocketAddrV6::from(*v6).into())
    })
}
