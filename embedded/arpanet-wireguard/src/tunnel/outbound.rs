//! Reads packets from the TUN device, and sends them encrypted to the network.

use std::io::{self, IoSlice};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::sys::socket::MsgFlags;
use tun_rs::VIRTIO_NET_HDR_LEN;

use super::clock::BootInstant;
use super::engine::TunnelEngine;
use super::peer::TunnelPeer;
use super::protocol::{DATA_HEADER_LEN, DATA_OVERHEAD, Keypair, TAG_LEN};
use super::queue::TunQueue;
use super::socket::{Delivery, TunnelSocket};

/// Maximum length of a packet. It limits the device's MTU.
pub(super) const MAX_PACKET: usize = 2048;
/// Maximum number of packets that result from one segmented read.
const MAX_PACKETS_PER_READ: usize = 128;
/// Number of packets after which a batch is sent. Larger batches cause fewer wakeups on the receiver, but exceed the CPU
/// caches.
const BATCH_TARGET: usize = 128;
const BUFFER_COUNT: usize = BATCH_TARGET + MAX_PACKETS_PER_READ;

/// A packet with space for the data header and the authentication tag, so that it can be encrypted in place.
struct PacketBuffer([u8; DATA_OVERHEAD + MAX_PACKET]);

impl PacketBuffer {
    fn packet(&self, size: usize) -> &[u8] {
        &self.0[DATA_HEADER_LEN..][..size]
    }
}

impl AsRef<[u8]> for PacketBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0[..DATA_HEADER_LEN + MAX_PACKET]
    }
}

impl AsMut<[u8]> for PacketBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.0[..DATA_HEADER_LEN + MAX_PACKET]
    }
}

/// Runs until the tunnel stops. Fails if the device has been deleted.
pub(super) fn run(
    engine: &TunnelEngine,
    device: &TunQueue,
    socket: &TunnelSocket,
) -> io::Result<()> {
    let mut batch = SendBatch {
        engine,
        socket,
        buffers: (0..BUFFER_COUNT)
            .map(|_| PacketBuffer([0; DATA_OVERHEAD + MAX_PACKET]))
            .collect(),
        sizes: vec![0; BUFFER_COUNT],
    };
    let mut read_buffer = vec![0; VIRTIO_NET_HDR_LEN + 65_535];
    while !engine.is_stopped() {
        let mut used = 0;
        while used < BATCH_TARGET {
            match device.receive(
                &mut read_buffer,
                &mut batch.buffers[used..],
                &mut batch.sizes[used..],
                DATA_HEADER_LEN,
            ) {
                Ok(read) => used += read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.raw_os_error() == Some(libc::EBADFD) => return Err(error),
                Err(error) => {
                    tracing::debug!(%error, "can't read a packet from the TUN device");
                    break;
                }
            }
        }
        if used == 0 {
            engine.wait(Some(device.as_fd()), None);
        } else {
            batch.send(used);
        }
    }
    Ok(())
}

struct SendBatch<'a> {
    engine: &'a TunnelEngine,
    socket: &'a TunnelSocket,
    buffers: Vec<PacketBuffer>,
    sizes: Vec<usize>,
}

impl SendBatch<'_> {
    fn send(&mut self, count: usize) {
        let (now, engine) = (BootInstant::now(), self.engine);
        let peer_map = engine.peer_map();
        let mut next = 0;
        while next < count {
            let destination = self.destination(next);
            let count_same = (next..count)
                .take_while(|index| self.destination(*index) == destination)
                .count();
            let indices = next..next + count_same;
            next = indices.end;
            match destination.and_then(|addr| peer_map.allowed_ips.lookup(addr)) {
                Some(peer) => self.send_to_peer(peer, indices, now),
                None => {
                    let dropped = indices.len() as u64;
                    engine
                        .counters
                        .no_peer
                        .fetch_add(dropped, Ordering::Relaxed);
                }
            }
        }
    }

    fn destination(&self, index: usize) -> Option<Ipv4Addr> {
        destination(self.buffers[index].packet(self.sizes[index]))
    }

    /// Encrypts and sends packets for one peer.
    fn send_to_peer(&mut self, peer: &Arc<TunnelPeer>, indices: Range<usize>, now: BootInstant) {
        let (send_path, engine) = (peer.send_path(), self.engine);
        let session = send_path
            .usable_keypair(now)
            .and_then(|keypair| Some((keypair, keypair.reserve_counters(indices.len() as u64)?)));
        let Some((keypair, counters)) = session else {
            let packets = indices.map(|index| self.buffers[index].packet(self.sizes[index]));
            engine.stage_packets(peer, packets, now);
            return;
        };
        let mut datagrams = Vec::with_capacity(indices.len());
        let (mut bytes, length) = (0, indices.len());
        let buffers = self.buffers[indices.clone()]
            .iter_mut()
            .zip(&self.sizes[indices]);
        for ((buffer, size), counter) in buffers.zip(counters) {
            if let Some(datagram) = pad_and_seal(engine, keypair, counter, buffer, *size) {
                bytes += datagram.len();
                datagrams.push(IoSlice::new(datagram));
            }
        }
        let not_encrypted = length - datagrams.len();
        let not_sent = match send_path.endpoint {
            Some(to) => self.socket.send_all(
                &datagrams,
                Delivery {
                    to,
                    source: None,
                    flags: MsgFlags::empty(),
                    gso_fallback: &peer.gso_fallback,
                },
            ),
            None => datagrams.len() as u64,
        };
        engine
            .counters
            .send_failed
            .fetch_add(not_sent + not_encrypted as u64, Ordering::Relaxed);
        peer.traffic.sent(bytes as u64, true, now);
        engine.rekey_after_send(peer, keypair, now);
    }
}

fn pad_and_seal<'a>(
    engine: &TunnelEngine,
    keypair: &Keypair,
    counter: u64,
    buffer: &'a mut PacketBuffer,
    size: usize,
) -> Option<&'a [u8]> {
    let padded_len = engine.padded_len(size);
    let message = buffer.0.get_mut(..DATA_OVERHEAD + padded_len)?;
    message[DATA_HEADER_LEN + size..DATA_HEADER_LEN + padded_len].fill(0);
    keypair.seal(counter, message).ok()?;
    debug_assert_eq!(message.len(), DATA_HEADER_LEN + padded_len + TAG_LEN);
    Some(message)
}

/// Returns the destination of an IPv4 packet.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    if packet.first()? >> 4 != 4 {
        return None;
    }
    let octets: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    Some(octets.into())
}
