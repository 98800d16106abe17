//! Receives datagrams from the network, and writes decrypted packets to the TUN device.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::clock::BootInstant;
use super::demux::DEMUX_MAGIC;
use super::engine::{PeerMap, TunnelEngine, increment};
use super::index_table::IndexEntry;
use super::peer::TunnelPeer;
use super::protocol::{Keypair, MacCheck, MessageType, data_receiver_index, receiver_index};
use super::queue::TunQueue;
use super::socket::{ReceiveBuffers, TunnelSocket};
use super::writer::TunWriter;

/// Runs until the tunnel stops. Fails if the device has been deleted.
pub(super) fn run(
    engine: &TunnelEngine,
    device: &TunQueue,
    socket: &TunnelSocket,
    demux_queue: &mpsc::Sender<(Bytes, SocketAddr)>,
) -> io::Result<()> {
    let mut buffers = ReceiveBuffers::new();
    while !engine.is_stopped() {
        match buffers.receive(socket) {
            Ok(()) => {
                let mut batch = ReceiveBatch {
                    engine,
                    device,
                    demux_queue,
                    now: BootInstant::now(),
                    writer: TunWriter::new(device),
                };
                for (bytes, message) in buffers.messages() {
                    batch.process_datagrams(bytes, message.segment_size, message.from)?;
                }
                batch.writer.flush(device)?;
            }
            // Nothing was buffers, or an ICMP error was reported. The socket remains usable.
            Err(_) => engine.wait(Some(socket.as_fd()), None),
        }
    }
    Ok(())
}

/// The datagrams of one receive call. Packets are decrypted in place and written from there.
struct ReceiveBatch<'a, 'b> {
    engine: &'a TunnelEngine,
    device: &'a TunQueue,
    demux_queue: &'a mpsc::Sender<(Bytes, SocketAddr)>,
    now: BootInstant,
    writer: TunWriter<'b>,
}

impl<'b> ReceiveBatch<'_, 'b> {
    /// Processes datagrams of one sender. All of them have the same size, except for a shorter last one.
    fn process_datagrams(
        &mut self,
        bytes: &'b mut [u8],
        segment_size: usize,
        from: SocketAddr,
    ) -> io::Result<()> {
        let mut remaining = bytes;
        while !remaining.is_empty() {
            let index = remaining
                .chunks(segment_size)
                .next()
                .and_then(data_receiver_index);
            let Some(index) = index else {
                let mut length =
                    self.engine
                        .relay
                        .receive(remaining, segment_size, from, self.demux_queue);
                if length == 0 {
                    length = segment_size.min(remaining.len());
                    self.process_other(&remaining[..length], from);
                }
                remaining = &mut remaining[length..];
                continue;
            };
            let count = remaining
                .chunks(segment_size)
                .take_while(|datagram| data_receiver_index(datagram) == Some(index))
                .count();
            let (datagrams, next) =
                remaining.split_at_mut((count * segment_size).min(remaining.len()));
            remaining = next;
            match self.engine.index_table.get(index) {
                Some(IndexEntry {
                    peer,
                    keypair: Some(keypair),
                }) => self.process_data(&peer, &keypair, datagrams, segment_size, from)?,
                _ => self.count_rejected(count),
            }
        }
        Ok(())
    }

    fn count_rejected(&self, datagrams: usize) {
        let rejected = &self.engine.counters.rejected;
        rejected.fetch_add(datagrams as u64, Ordering::Relaxed);
    }

    /// Decrypts packets of one session and writes them to the device.
    fn process_data(
        &mut self,
        peer: &Arc<TunnelPeer>,
        keypair: &Arc<Keypair>,
        datagrams: &'b mut [u8],
        segment_size: usize,
        from: SocketAddr,
    ) -> io::Result<()> {
        let (length, count) = (datagrams.len(), datagrams.len().div_ceil(segment_size));
        let mut packets = Vec::with_capacity(count);
        if keypair.is_usable(self.now) {
            let opened = datagrams
                .chunks_mut(segment_size)
                .map(|datagram| keypair.open(datagram));
            packets.extend(opened.flatten());
            keypair.remove_replays(&mut packets);
        }
        self.count_rejected(count - packets.len());
        if packets.is_empty() {
            return Ok(());
        }
        let has_data = packets.iter().any(|(_, packet)| !packet.is_empty());
        peer.traffic.received(length as u64, has_data, self.now);
        self.engine
            .update_peer_after_receive(peer, keypair, from, self.now);
        let peer_map = self.engine.peer_map();
        // Most packets have the same source, so the last check is reused.
        let mut allowed = None;
        for (_, packet) in packets {
            let packet: &'b [u8] = packet;
            if packet.is_empty() {
                continue;
            }
            match parse_source_and_length(packet) {
                Some((source, length))
                    if allowed == Some(source) || is_allowed_source(&peer_map, peer, source) =>
                {
                    allowed = Some(source);
                    self.writer.push(&packet[..length], self.device)?;
                }
                _ => increment(&self.engine.counters.disallowed_source),
            }
        }
        Ok(())
    }

    /// Processes handshakes and datagrams of other protocols.
    fn process_other(&self, datagram: &[u8], from: SocketAddr) {
        if datagram.first() == Some(&DEMUX_MAGIC) {
            let item = (Bytes::copy_from_slice(datagram), from);
            if self.demux_queue.try_send(item).is_err() {
                increment(&self.engine.counters.demux_queue_full);
            }
            return;
        }
        if self.process_handshake(datagram, from).is_none() {
            increment(&self.engine.counters.rejected);
        }
    }

    fn process_handshake(&self, datagram: &[u8], from: SocketAddr) -> Option<()> {
        let (engine, now) = (self.engine, self.now);
        let kind = MessageType::of(datagram)?;
        if kind == MessageType::CookieReply {
            return engine.consume_cookie_reply(receiver_index(kind, datagram), datagram, now);
        }
        let check = engine.cookie_checker.lock().check_macs(datagram, from, now);
        match check {
            MacCheck::Accept => {}
            MacCheck::SendCookie(reply) => {
                engine.send(&reply, from);
                return Some(());
            }
            MacCheck::Drop => return None,
        }
        let started = BootInstant::now();
        let result = match kind {
            MessageType::Initiation => engine.consume_initiation(datagram, from, now),
            MessageType::Response => {
                engine.consume_response(receiver_index(kind, datagram), datagram, from, now)
            }
            MessageType::CookieReply | MessageType::Data => None,
        };
        let elapsed = BootInstant::now().saturating_duration_since(started);
        engine.cookie_checker.lock().add_processing_time(elapsed);
        result
    }
}

/// Returns the source of an IPv4 packet, and its length without padding.
fn parse_source_and_length(packet: &[u8]) -> Option<(Ipv4Addr, usize)> {
    if packet.len() < 20 || packet[0] >> 4 != 4 {
        return None;
    }
    let length = usize::from(u16::from_be_bytes([packet[2], packet[3]]));
    let source = Ipv4Addr::new(packet[12], packet[13], packet[14], packet[15]);
    (20..=packet.len())
        .contains(&length)
        .then_some((source, length))
}

fn is_allowed_source(peer_map: &PeerMap, peer: &Arc<TunnelPeer>, source: Ipv4Addr) -> bool {
    let owner = peer_map.allowed_ips.lookup(source);
    owner.is_some_and(|owner| Arc::ptr_eq(owner, peer))
}
