//! Handles received datagrams: decryption, sender, replay protection, and dispatch of the packets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::admission::SOLICITATION_PREFIX;
use arpanet_core::roster::NodePublicKey;
use arpanet_core::transport::relayed_node;
use arpanet_util::dual_stack::rate_limit_key;

use super::links::split_header;
use super::traffic::TrafficKind;
use super::validation::{is_valid_incarnation, is_valid_message};
use super::{GossipEngine, GossipEvent};
use crate::key_messages::KeyMessage;
use crate::link::{LinkToken, NodeId};
use crate::link_table::SenderId;
use crate::roster::{EntryMerge, SignedEntry};
use crate::seal::{OpenError, OpenedDatagram, PreviousKeyRef};
use crate::wire::{self, GossipMessage, Packet, decode, decode_packets};

/// Minimum interval between [`GossipEvent::OtherCluster`] events for one address.
const OTHER_CLUSTER_EVENT_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between removal notices to one address.
pub(super) const REMOVAL_NOTICE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RATE_LIMITS: usize = 256;
/// The share of one IPv4 address or IPv6 /64. It is more than one entry, because all members can be in one /64.
const MAX_RATE_LIMITS_PER_SOURCE: usize = 64;

/// The relation of a sender to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SenderStatus {
    /// It is in the roster.
    Member,
    /// It is not in the roster, or its address belongs to another node. Only signed roster entries are accepted from
    /// it.
    NonMember,
    /// It was removed from the cluster.
    Removed,
}

impl GossipEngine {
    /// Handles a received datagram.
    pub fn handle_datagram(&mut self, now: Duration, from: SocketAddr, datagram: &[u8]) {
        self.clock = now;
        // A host sends from its link-local address until it has another one. That address is useless on other links.
        let is_link_local = matches!(from, SocketAddr::V6(at) if at.ip().is_unicast_link_local());
        if self.has_left || is_link_local {
            return;
        }
        if let Some(content) = datagram.strip_prefix(&SOLICITATION_PREFIX) {
            return self.handle_solicitation(now, from, content);
        }
        if KeyMessage::is_key_message(datagram, self.sealer.cluster_tag()) {
            return self.handle_key_message(datagram, from, now);
        }
        let OpenedDatagram {
            plaintext,
            previous_key,
        } = match self.sealer.open(datagram, now) {
            Ok(opened) => opened,
            Err(OpenError::NotGossip) => return self.rejections.not_gossip += 1,
            Err(OpenError::UnknownKey) => {
                self.rejections.unknown_key += 1;
                return self.request_key(from, now);
            }
            Err(OpenError::NotAuthentic) => {
                self.rejections.not_authentic += 1;
                return self.request_key_with_same_id(from, now);
            }
            Err(OpenError::OtherCluster(tag)) => {
                self.rejections.other_cluster += 1;
                if check_rate_limit(
                    &mut self.rate_limits,
                    from,
                    OTHER_CLUSTER_EVENT_INTERVAL,
                    now,
                ) {
                    self.events
                        .push_back(GossipEvent::OtherCluster { from, tag });
                }
                return;
            }
        };
        let Some((node, key_prefix, header, content)) = split_header(&plaintext) else {
            return self.rejections.not_authentic += 1;
        };
        let Some(node) = wire::node_addr(node)
            .filter(|node| *node != self.local_node || key_prefix != self.local_key_prefix())
        else {
            return;
        };
        let sender = SenderId { node, key_prefix };
        let status = self.sender_status(sender);
        let Some(packets) = decode_packets(content) else {
            return self.rejections.not_authentic += 1;
        };
        if let Some(key) = previous_key {
            if status == SenderStatus::Member {
                self.grant_key_at(node, from, now);
            }
            if !key.is_accepted || status == SenderStatus::Removed {
                self.rejections.previous_key += 1;
                if status != SenderStatus::Member {
                    self.send_removal_notice(sender, &packets, Some(key), from, now);
                }
                return;
            }
        }
        if status == SenderStatus::Removed {
            self.rejections.removed_nodes += 1;
            return self.send_removal_notice(sender, &packets, None, from, now);
        }
        if header.counter == 0 {
            return self.handle_hello(sender, &packets, status, from, now);
        }
        let is_member = status == SenderStatus::Member;
        if !self.check_link(sender, &header, content, from, is_member) {
            return;
        }
        if is_member {
            self.mark_reachable(node, from, now);
        }
        for packet in packets {
            self.handle_packet(sender, status, from, packet, now);
        }
    }

    /// Answers a `Hello`. It is not authenticated and therefore changes no link.
    fn handle_hello(
        &mut self,
        sender: SenderId,
        packets: &[Packet],
        status: SenderStatus,
        from: SocketAddr,
        now: Duration,
    ) {
        let offer = offered_token(sender, packets, None);
        // The key prefix may match while the full key does not.
        let is_valid = |peer_id: &NodeId| {
            status != SenderStatus::Member || self.member_id(sender.node).as_ref() == Some(peer_id)
        };
        let Some((peer_id, token)) = offer.filter(|(peer_id, _)| is_valid(peer_id)) else {
            return self.rejections.not_authentic += 1;
        };
        let welcome = |token| {
            let observed_endpoint = from;
            wire::encode(&Packet::Welcome {
                token,
                observed_endpoint,
            })
        };
        if !self.answer_hello((&peer_id, token), from, None, welcome) {
            self.rejections.replayed += 1;
        } else if status == SenderStatus::NonMember {
            self.links.record_non_member(sender, from, now);
        }
    }

    /// Sends a removed or replaced node the signed roster entry that proves it. The node accepts datagrams only over
    /// a link, so a link is made first.
    fn send_removal_notice(
        &mut self,
        sender: SenderId,
        packets: &[Packet],
        previous_key: Option<PreviousKeyRef>,
        from: SocketAddr,
        now: Duration,
    ) {
        let known_id = self.roster().entry(sender.node).map(NodeId::from);
        let known_id = known_id.filter(|known_id| SenderId::from(known_id) == sender);
        let known_id = known_id.or_else(|| self.links.node_id(sender));
        if let Some((peer_id, token)) = offered_token(sender, packets, known_id) {
            if let Some(removal_proof) = self.removal_proof(sender.node, from, now) {
                self.answer_hello((&peer_id, token), from, previous_key, |_| removal_proof);
            }
        } else if let Some(peer_id) = known_id {
            self.send_hello(&peer_id, from, previous_key);
        }
        self.links.record_non_member(sender, from, now);
    }

    pub(super) fn local_key_prefix(&self) -> u32 {
        SenderId::from(&self.local_id()).key_prefix
    }

    fn sender_status(&self, sender: SenderId) -> SenderStatus {
        match self.roster().entry(sender.node) {
            Some(entry) if SenderId::new(sender.node, &entry.public_key) != sender => {
                SenderStatus::NonMember
            }
            Some(entry) if entry.removed => SenderStatus::Removed,
            Some(_) => SenderStatus::Member,
            None => SenderStatus::NonMember,
        }
    }

    /// Returns the signed entry of the address, unless one was sent there a moment ago.
    fn removal_proof(&mut self, node: NodeAddr, at: SocketAddr, now: Duration) -> Option<Vec<u8>> {
        self.roster().entry(node)?;
        check_rate_limit(&mut self.rate_limits, at, REMOVAL_NOTICE_INTERVAL, now).then(|| {
            wire::encode(&Packet::Message(GossipMessage::Roster {
                id: self.fresh_id(),
                entries: self.roster.removal_proofs(node, &self.signing_key),
            }))
        })
    }

    /// Handles a packet that passed replay protection.
    pub(super) fn handle_packet(
        &mut self,
        sender: SenderId,
        status: SenderStatus,
        from: SocketAddr,
        packet: Packet,
        now: Duration,
    ) {
        let node = sender.node;
        let is_member = status == SenderStatus::Member;
        let message = match packet {
            Packet::Message(message) => message,
            Packet::Fragment {
                message_id,
                index,
                count,
                data,
            } => {
                let reassembled = self
                    .reassembly
                    .add_fragment(sender, message_id, index, count, data, now);
                match reassembled.map(|reassembled| decode::<Packet>(&reassembled)) {
                    Some(Some(Packet::Message(message))) => message,
                    Some(_) => return self.rejections.not_authentic += 1,
                    None => return,
                }
            }
            Packet::Swim(data) if is_member => return self.handle_swim_packet(node, &data, now),
            Packet::Echo if is_member => return self.send_incarnation(node),
            Packet::EchoReply { incarnation } if is_member && is_valid_incarnation(incarnation) => {
                self.handle_own_incarnation(node, incarnation, 0, now);
                return self.handle_echo_reply(node, now);
            }
            Packet::Welcome {
                token,
                observed_endpoint,
            } => {
                if is_member {
                    self.set_observed_endpoint(observed_endpoint);
                }
                return self.handle_welcome(sender, token, from);
            }
            Packet::Confirm { observed_endpoint } if is_member => {
                return self.set_observed_endpoint(observed_endpoint);
            }
            Packet::PathChallenge { number } => {
                let response = wire::encode(&Packet::PathResponse { number });
                return self.reply(sender, from, &response, TrafficKind::Other);
            }
            Packet::PathResponse { number } if is_member => {
                if relayed_node(from).is_none() {
                    self.handle_direct_answer(node, number, now);
                }
                return self.handle_path_response(node, number, now);
            }
            Packet::Addresses(addresses) if is_member => {
                return self.handle_addresses(node, addresses);
            }
            _ => return,
        };
        if !is_valid_message(&message) {
            return self.rejections.not_authentic += 1;
        }
        match message {
            GossipMessage::Roster { id, entries } => {
                // The acknowledgement is sent first, because a removal deletes the link.
                let ack = wire::encode(&Packet::Message(GossipMessage::ack(id)));
                self.reply(sender, from, &ack, TrafficKind::Change);
                for entry in entries {
                    self.merge_roster_entry(entry, now);
                }
            }
            GossipMessage::RosterDelta { entries, requested } => {
                self.handle_roster_delta(node, entries, &requested, now)
            }
            GossipMessage::RosterDigest {
                id,
                from,
                to,
                entries,
            } => {
                self.answer_roster_digest(node, id, from, to, &entries);
            }
            GossipMessage::HashesRequest { id } => self.answer_hashes_request(node, id),
            // All further messages are accepted only from members.
            _ if !is_member => {}
            GossipMessage::Ack { id, objection } => {
                self.handle_ack(node, id, objection.map(|objection| *objection), now)
            }
            GossipMessage::Push { id, delta } => {
                if self.apply_delta(node, &delta, now) {
                    self.send_message(node, &GossipMessage::ack(id));
                }
            }
            GossipMessage::RecordsDelta { delta } => {
                // The change may be unknown to other members, too.
                if self.apply_delta(node, &delta, now) {
                    self.sync_soon(now);
                }
            }
            GossipMessage::Propose { id, entry } => self.answer_proposal(node, id, *entry, now),
            GossipMessage::HashesResponse {
                id,
                hashes,
                your_incarnation,
            } => self.handle_hashes_response(node, id, hashes, your_incarnation, now),
            GossipMessage::MembersRequest { id, from } => {
                self.answer_members_request(node, id, from)
            }
            GossipMessage::MembersResponse { members } => {
                self.handle_members_response(node, members, now)
            }
            GossipMessage::RecordsDigest {
                id,
                from,
                to,
                digests,
            } => self.answer_records_digest(node, id, from, to, &digests, now),
            GossipMessage::DeltaRequest { digests } => {
                self.answer_delta_request(node, &digests, now)
            }
            GossipMessage::ResponseEnd { id, next } => {
                self.handle_response_end(node, id, next, now)
            }
        }
    }

    /// Sends a packet to the address that a datagram came from.
    fn reply(&mut self, to: SenderId, at: SocketAddr, packet: &[u8], kind: TrafficKind) {
        if let Some(peer_id) = self.links.node_id(to) {
            self.send_at(&peer_id, at, packet, kind);
        }
    }

    pub(super) fn merge_roster_entry(&mut self, signed_entry: SignedEntry, now: Duration) {
        let node = signed_entry.entry().node;
        match self.roster.merge(signed_entry) {
            EntryMerge::Accepted => {
                self.handle_roster_change(node, now);
                while let Some(node) = self.roster.merge_next_pending() {
                    self.handle_roster_change(node, now);
                }
                self.sync_soon(now);
            }
            EntryMerge::InvalidSignature => self.rejections.roster_entries += 1,
            EntryMerge::Unchanged | EntryMerge::Superseded | EntryMerge::UnknownSigner => {}
        }
    }
}

/// Returns the token in a `Hello` or `Welcome`, and the full id of its sender.
fn offered_token(
    sender: SenderId,
    packets: &[Packet],
    known_id: Option<NodeId>,
) -> Option<(NodeId, LinkToken)> {
    let (peer_id, token) = match packets {
        [Packet::Hello { public_key, token }] => {
            let public_key = NodePublicKey::from_bytes(*public_key);
            let node = sender.node;
            (NodeId { node, public_key }, *token)
        }
        [Packet::Welcome { token, .. }] => (known_id?, *token),
        _ => return None,
    };
    (SenderId::from(&peer_id) == sender).then_some((peer_id, token))
}

/// Whether an action for this address is allowed now. If so, blocks the next one for `interval`.
pub(super) fn check_rate_limit(
    limits: &mut BTreeMap<SocketAddr, Duration>,
    at: SocketAddr,
    interval: Duration,
    now: Duration,
) -> bool {
    limits.retain(|_, until| now < *until);
    if limits.contains_key(&at) || limits.len() >= MAX_RATE_LIMITS {
        return false;
    }
    let source = rate_limit_key(at.ip());
    let of_source = limits
        .keys()
        .filter(|other| rate_limit_key(other.ip()) == source);
    if of_source.count() >= MAX_RATE_LIMITS_PER_SOURCE {
        return false;
    }
    limits.insert(at, now + interval);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_ipv6_network_cannot_use_up_the_rate_limits() {
        let mut limits = BTreeMap::new();
        let mut is_allowed = |network: u16, host: u16| {
            let at = ([0x2001, 0xdb8, 0, network, 0, 0, 0, host], 51820).into();
            check_rate_limit(&mut limits, at, Duration::from_secs(1), Duration::ZERO)
        };
        let allowed = (0..1000).filter(|host| is_allowed(1, *host)).count();
        assert_eq!(allowed, MAX_RATE_LIMITS_PER_SOURCE);
        assert!(is_allowed(2, 1));
    }
}
