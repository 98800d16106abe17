//! ICMP echo (RFC 792) from the host to the overlay addresses of peers.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arpanet_core::task::spawn_boxed;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::Namespace;
use parking_lot::Mutex;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;
/// Length of type, code, checksum, identifier and sequence number, in bytes.
const HEADER_LEN: usize = 8;
const IP_HEADER_LEN: usize = 20;

/// Sends echo requests and waits for their replies. Dropping it closes the socket.
#[derive(Debug)]
pub struct Pinger {
    shared: Arc<PingSocket>,
    receive_task: JoinHandle<()>,
}

#[derive(Debug)]
struct PingSocket {
    /// A raw ICMP socket. Tokio has no type for it, but sending and receiving work as with UDP.
    socket: UdpSocket,
    identifier: u16,
    pending: Mutex<PendingPings>,
}

#[derive(Debug, Default)]
struct PendingPings {
    last_sequence: u16,
    reply_senders: HashMap<(u16, Ipv4Addr), oneshot::Sender<Instant>>,
}

impl PingSocket {
    async fn receive_replies(&self) {
        let mut buffer = [0; 256];
        loop {
            // The kernel reports ICMP errors of earlier requests here. Replies to others can still arrive.
            let Ok((length, SocketAddr::V4(from))) = self.socket.recv_from(&mut buffer).await
            else {
                tokio::task::yield_now().await;
                continue;
            };
            let now = Instant::now();
            if let Some(sequence) = parse_reply(&buffer[..length], self.identifier)
                && let Some(reply_sender) = self
                    .pending
                    .lock()
                    .reply_senders
                    .remove(&(sequence, *from.ip()))
            {
                // The caller may have stopped waiting.
                let _ = reply_sender.send(now);
            }
        }
    }
}

impl Pinger {
    /// Opens a raw socket in this namespace. Requires a Tokio runtime.
    ///
    /// # Errors
    /// [`ErrorKind::PermissionDenied`] without CAP_NET_RAW.
    ///
    /// # Panics
    /// Panics outside of a Tokio runtime.
    pub fn new(namespace: &Namespace) -> Result<Self> {
        let failed = |error: io::Error| {
            let kind = match error.kind() {
                io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
                _ => ErrorKind::Internal,
            };
            Error::new(kind, "can't open an ICMP socket")
                .with_hint("CAP_NET_RAW is required")
                .with_source(error)
        };
        let identifier = rand::random();
        let open = || {
            let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
            socket.set_nonblocking(true)?;
            // A kernel that rejects the filter only wakes this process more often.
            let _ = socket.attach_filter(&reply_filter(identifier));
            Ok(socket)
        };
        let socket = namespace.run(open)?.map_err(failed)?;
        let shared = Arc::new(PingSocket {
            socket: UdpSocket::from_std(OwnedFd::from(socket).into()).map_err(failed)?,
            identifier,
            pending: Mutex::default(),
        });
        let socket_reader = Arc::clone(&shared);
        Ok(Self {
            shared,
            receive_task: spawn_boxed(async move { socket_reader.receive_replies().await }),
        })
    }

    /// Sends requests unfragmented, even if they exceed the MTU of their route.
    pub(crate) fn ignoring_path_mtu(self) -> Result<Self> {
        set_ip_mtu_discover(&self.shared.socket, Ipv4PathMtuDiscovery::PROBE).map_err(
            |source| {
                Error::new(ErrorKind::Internal, "can't configure an ICMP socket")
                    .with_source(source)
            },
        )?;
        Ok(self)
    }

    /// Pings an address once and returns the round trip, or `None` after `timeout`.
    pub async fn ping(&self, to: Ipv4Addr, timeout: Duration) -> Option<Duration> {
        self.ping_with_size(to, 0, timeout).await
    }

    /// Like [`ping`](Self::ping), but pads the IP packet to `size` bytes. The kernel fragments it if necessary.
    pub async fn ping_with_size(
        &self,
        to: Ipv4Addr,
        size: u16,
        timeout: Duration,
    ) -> Option<Duration> {
        let (sender, receiver) = oneshot::channel();
        let sequence = {
            let mut pending = self.shared.pending.lock();
            pending.last_sequence = pending.last_sequence.wrapping_add(1);
            let sequence = pending.last_sequence;
            pending.reply_senders.insert((sequence, to), sender);
            sequence
        };
        let _guard = PendingGuard(&self.shared, (sequence, to));
        let mut packet = encode_request(self.shared.identifier, sequence).to_vec();
        // Zeros do not change the checksum.
        packet.resize(
            usize::from(size)
                .saturating_sub(IP_HEADER_LEN)
                .max(HEADER_LEN),
            0,
        );
        let sent_at = Instant::now();
        if let Err(error) = self
            .shared
            .socket
            .send_to(&packet, SocketAddr::from((to, 0)))
            .await
        {
            tracing::trace!(%to, %error, "can't send an echo request");
        }
        let received_at = tokio::time::timeout(timeout, receiver).await.ok()?.ok()?;
        Some(received_at.saturating_duration_since(sent_at))
    }
}

impl Drop for Pinger {
    fn drop(&mut self) {
        self.receive_task.abort();
    }
}

/// Removes a pending ping when its caller stops waiting.
struct PendingGuard<'a>(&'a PingSocket, (u16, Ipv4Addr));

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.pending.lock().reply_senders.remove(&self.1);
    }
}

/// Returns a BPF program that passes only the replies with this identifier. A raw socket also gets the requests of all peers.
const fn reply_filter(identifier: u16) -> [SockFilter; 7] {
    // The operation codes of linux/bpf_common.h.
    const LOAD_IP_HEADER_LEN: u16 = 0xb1;
    const LOAD_PAYLOAD_U8: u16 = 0x50;
    const LOAD_PAYLOAD_U16: u16 = 0x48;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    [
        SockFilter::new(LOAD_IP_HEADER_LEN, 0, 0, 0),
        SockFilter::new(LOAD_PAYLOAD_U8, 0, 0, 0),
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, ECHO_REPLY as u32),
        SockFilter::new(LOAD_PAYLOAD_U16, 0, 0, 4),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, identifier as u32),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

fn encode_request(identifier: u16, sequence: u16) -> [u8; HEADER_LEN] {
    let mut packet = [ECHO_REQUEST, 0, 0, 0, 0, 0, 0, 0];
    packet[4..6].copy_from_slice(&identifier.to_be_bytes());
    packet[6..8].copy_from_slice(&sequence.to_be_bytes());
    let checksum = checksum(&packet);
    packet[2..4].copy_from_slice(&checksum.to_be_bytes());
    packet
}

/// Returns the sequence number of a reply to this identifier. The packet begins with its IP header.
fn parse_reply(packet: &[u8], identifier: u16) -> Option<u16> {
    let header = usize::from(packet.first()? & 0x0F) * 4;
    let echo: &[u8; HEADER_LEN] = packet.get(header..header + HEADER_LEN)?.try_into().ok()?;
    let is_own_reply = echo[0] == ECHO_REPLY && echo[4..6] == identifier.to_be_bytes();
    is_own_reply.then(|| u16::from_be_bytes([echo[6], echo[7]]))
}

/// Computes the Internet checksum (RFC 1071).
pub(crate) fn checksum(bytes: &[u8]) -> u16 {
    let (pairs, _) = bytes.as_chunks();
    let sum: u32 = pairs
        .iter()
        .map(|pair| u32::from(u16::from_be_bytes(*pair)))
        .sum();
    let folded = (sum & 0xFFFF) + (sum >> 16);
    let folded = (folded & 0xFFFF) + (folded >> 16);
    !(folded as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_has_a_valid_checksum() {
        assert_eq!(checksum(&encode_request(0xBEEF, 7)), 0);
    }

    #[test]
    fn the_kernel_passes_only_own_replies() {
        let (sender, receiver) = Socket::pair(Domain::UNIX, Type::DGRAM, None).unwrap();
        receiver.attach_filter(&reply_filter(0xBEEF)).unwrap();
        let packet =
            |kind, identifier| [&[0x45; 20][..], &[kind, 0, 0, 0, 0xBE, identifier, 0, 7]].concat();
        let own = packet(ECHO_REPLY, 0xEF);
        for packet in [&packet(ECHO_REQUEST, 0xEF), &packet(ECHO_REPLY, 0xE0), &own] {
            sender.send(packet).unwrap();
        }
        let mut first = [0; 28];
        io::Read::read_exact(&mut &receiver, &mut first).unwrap();
        assert_eq!(first[..], own);
    }

    #[test]
    fn ignores_replies_to_other_programs() {
        let mut packet = vec![0x45; 20];
        packet.extend([ECHO_REPLY, 0, 0, 0, 0xBE, 0xEF, 0, 7]);
        assert_eq!(parse_reply(&packet, 0xBEEF), Some(7));
        assert_eq!(parse_reply(&packet, 0xBEE0), None);
        packet[20] = ECHO_REQUEST;
        assert_eq!(parse_reply(&packet, 0xBEEF), None);
        assert_eq!(parse_reply(&packet[..24], 0xBEEF), None);
        assert_eq!(parse_reply(&[], 0xBEEF), None);
    }
}
