//! Sends packets over links, and makes links when they are missing.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;
use rand::RngExt;

use super::traffic::TrafficKind;
use super::{GossipEngine, Transmit};
use crate::link::{LinkToken, MAC_LENGTH, NodeId};
use crate::link_table::{LinkHeader, ReplayCheck, SenderId};
use crate::seal::PreviousKeyRef;
use crate::wire::{MAX_PACKET_BYTES, Packet, encode};

/// Age up to which packets are sent again over a new link.
const RESEND_WINDOW: Duration = Duration::from_millis(500);
const MAX_RECENT_PACKETS: usize = 1_024;
/// Length of the sender's address, key prefix, counter and MAC before the packets.
const HEADER_LENGTH: usize = 2 + 4 + 8 + MAC_LENGTH;

/// A packet that was sent recently, or that waits for a link.
#[derive(Debug)]
pub(super) struct RecentPacket {
    to: NodeAddr,
    sent_at: Duration,
    packet: Vec<u8>,
    kind: TrafficKind,
}

/// Splits decrypted data into the sender's address, its key prefix, the link header and the packets.
pub(super) fn split_header(plaintext: &[u8]) -> Option<(u16, u32, LinkHeader, &[u8])> {
    let (prefix, content) = plaintext.split_at_checked(HEADER_LENGTH)?;
    let (node, prefix) = prefix.split_first_chunk()?;
    let (key_prefix, prefix) = prefix.split_first_chunk()?;
    let (counter, prefix) = prefix.split_first_chunk()?;
    let header = LinkHeader {
        counter: u64::from_be_bytes(*counter),
        mac: *prefix.first_chunk()?,
    };
    let (node, key_prefix) = (u16::from_be_bytes(*node), u32::from_be_bytes(*key_prefix));
    Some((node, key_prefix, header, content))
}

impl GossipEngine {
    pub(super) const fn local_id(&self) -> NodeId {
        NodeId {
            node: self.local_node,
            public_key: self.public_key,
        }
    }

    /// Returns the full id of the node to send to: a member, or a non-member that has proven its address.
    fn destination_id(&self, node: NodeAddr) -> Option<NodeId> {
        if node == self.local_node {
            return None;
        }
        let non_member = || Some(self.links.find_non_member(node)?.0);
        self.member_id(node).or_else(non_member)
    }

    /// Sends a packet to a member. If there is no link, starts one, and sends the packet when it is ready.
    pub(super) fn send_encoded(&mut self, to: NodeAddr, packet: &[u8], kind: TrafficKind) {
        let Some(peer_id) = self.destination_id(to) else {
            return;
        };
        self.store_recent_packet(to, packet, kind);
        // A member that was down has probably restarted and lost its links.
        let down_since = self.down_since(to);
        let link_created_at = self.links.outbound_created_at(&peer_id);
        if link_created_at.is_some_and(|since| down_since.is_none_or(|down| down < since)) {
            for at in self.addresses_of(to) {
                self.send_at(&peer_id, at, packet, kind);
            }
        } else {
            for at in self.candidate_addresses(to) {
                self.send_hello(&peer_id, at, None);
            }
        }
    }

    /// Sends a packet over an existing link to this address.
    pub(super) fn send_at(
        &mut self,
        to: &NodeId,
        at: SocketAddr,
        packet: &[u8],
        kind: TrafficKind,
    ) {
        if let Some(header) = self.links.next_header(to, packet) {
            let datagram = self.seal(to, &header, packet, None);
            self.transmit(at, datagram, kind);
        }
    }

    /// Sends a `Hello` to start a link, at most once per [`HELLO_INTERVAL`](crate::link_table).
    pub(super) fn send_hello(
        &mut self,
        to: &NodeId,
        at: SocketAddr,
        previous_key: Option<PreviousKeyRef>,
    ) {
        let random_token = self.rng.random();
        if let Some(token) = self
            .links
            .create_hello_token(to, at, self.clock, random_token)
        {
            self.protect_tokens_if_known(to, at);
            let public_key = *self.public_key.as_bytes();
            let hello = encode(&Packet::Hello { public_key, token });
            let datagram = self.seal(to, &LinkHeader::UNLINKED, &hello, previous_key);
            self.transmit(at, datagram, TrafficKind::Other);
        }
    }

    /// Answers a `Hello` with the content that `content` makes for a new token. `previous_key` is set if the peer
    /// has no newer key. Returns `false` for a replayed `Hello`.
    pub(super) fn answer_hello(
        &mut self,
        (peer_id, token): (&NodeId, LinkToken),
        at: SocketAddr,
        previous_key: Option<PreviousKeyRef>,
        content: impl FnOnce(LinkToken) -> Vec<u8>,
    ) -> bool {
        let (random_token, now) = (self.rng.random(), self.clock);
        let answer = self
            .links
            .answer_hello((peer_id, token), at, now, random_token, content);
        let Some((header, content)) = answer else {
            return false;
        };
        self.protect_tokens_if_known(peer_id, at);
        let datagram = self.seal(peer_id, &header, &content, previous_key);
        self.transmit(at, datagram, TrafficKind::Other);
        true
    }

    fn protect_tokens_if_known(&mut self, peer_id: &NodeId, at: SocketAddr) {
        if self.candidate_addresses(peer_id.node).contains(&at) {
            self.links.protect_tokens(peer_id, at);
        }
    }

    /// Encrypts a datagram. `previous_key` is set if the peer has no newer key. Returns `None` if that key is too old.
    pub(super) fn seal(
        &mut self,
        to: &NodeId,
        header: &LinkHeader,
        content: &[u8],
        previous_key: Option<PreviousKeyRef>,
    ) -> Option<Vec<u8>> {
        let mut plaintext = Vec::with_capacity(HEADER_LENGTH + content.len());
        plaintext.extend_from_slice(&self.local_node.index().to_be_bytes());
        plaintext.extend_from_slice(&self.local_key_prefix().to_be_bytes());
        plaintext.extend_from_slice(&header.counter.to_be_bytes());
        plaintext.extend_from_slice(&header.mac);
        plaintext.extend_from_slice(content);
        let rng = &mut self.rng;
        match previous_key {
            None => Some(self.sealer.seal(&plaintext, to, rng)),
            Some(key) => self.sealer.seal_with_previous(key, &plaintext, to, rng),
        }
    }

    fn transmit(&mut self, to: SocketAddr, datagram: Option<Vec<u8>>, kind: TrafficKind) {
        if let Some(datagram) = datagram {
            self.count_traffic(kind, datagram.len());
            self.transmits.push_back(Transmit { to, datagram });
        }
    }

    fn store_recent_packet(&mut self, to: NodeAddr, packet: &[u8], kind: TrafficKind) {
        let now = self.clock;
        let is_old = |recent: &RecentPacket| now >= recent.sent_at + RESEND_WINDOW;
        while self.recent_packets.front().is_some_and(is_old)
            || self.recent_packets.len() >= MAX_RECENT_PACKETS
        {
            self.recent_packets.pop_front();
        }
        self.recent_packets.push_back(RecentPacket {
            to,
            sent_at: now,
            packet: packet.to_vec(),
            kind,
        });
    }

    /// Repeats recent packets over a new link, after the packet `first`.
    fn resend(&mut self, to: &NodeId, at: SocketAddr, first: Option<Vec<u8>>) {
        let now = self.clock;
        let (mut waiting, others): (VecDeque<RecentPacket>, _) =
            std::mem::take(&mut self.recent_packets)
                .into_iter()
                .filter(|recent| now < recent.sent_at + RESEND_WINDOW)
                .partition(|recent| recent.to == to.node);
        self.recent_packets = others;
        if let Some(first) = first {
            match waiting.front_mut() {
                Some(next) if first.len() + next.packet.len() <= MAX_PACKET_BYTES => {
                    next.packet = [&first[..], &next.packet[..]].concat();
                }
                _ => self.send_at(to, at, &first, TrafficKind::Other),
            }
        }
        for recent in waiting {
            self.send_at(to, at, &recent.packet, recent.kind);
        }
    }

    /// Applies replay protection, and handles the first datagram of a new link.
    pub(super) fn check_link(
        &mut self,
        sender: SenderId,
        header: &LinkHeader,
        content: &[u8],
        from: SocketAddr,
        is_member: bool,
    ) -> bool {
        let now = self.clock;
        match self.links.check_replay(sender, header, content, now) {
            ReplayCheck::Accepted => true,
            ReplayCheck::Replayed => {
                self.rejections.replayed += 1;
                false
            }
            ReplayCheck::UnknownLink => {
                self.rejections.replayed += 1;
                let peer_id = self
                    .links
                    .node_id(sender)
                    .or_else(|| self.destination_id(sender.node));
                if let Some(peer_id) = peer_id.filter(|peer_id| SenderId::from(peer_id) == sender) {
                    self.send_hello(&peer_id, from, None);
                }
                false
            }
            ReplayCheck::NewLink {
                verified_address,
                replaces_outbound,
            } => {
                if is_member {
                    self.handle_verified_address(sender.node, verified_address, now);
                } else {
                    self.links.record_non_member(sender, verified_address, now);
                }
                if replaces_outbound && let Some(peer_id) = self.links.node_id(sender) {
                    self.resend(&peer_id, verified_address, None);
                }
                true
            }
        }
    }

    /// Handles the answer to a `Hello`, which makes the link in the direction of the peer.
    pub(super) fn handle_welcome(&mut self, sender: SenderId, token: LinkToken, from: SocketAddr) {
        if self.links.handle_welcome(sender, token, self.clock)
            && let Some(peer_id) = self.links.node_id(sender)
        {
            let confirm = encode(&Packet::Confirm {
                observed_endpoint: from,
            });
            self.resend(&peer_id, from, Some(confirm));
        }
    }
}
