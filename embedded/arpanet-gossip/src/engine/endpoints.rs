//! Finds and verifies the endpoints of members.
//!
//! An address is verified when the member has received a random number that was sent there (path validation, RFC
//! 9000, section 8.2). Only verified addresses are published, and the tunnel uses only these. Addresses from the
//! roster, the disk or other members are hints.
//!
//! A verified address stays as long as it answers, even if datagrams arrive from another one. An attacker may have
//! forwarded them, and then both addresses answer.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::transport::relayed_node;
use rand::RngExt;

use super::GossipEngine;
use super::traffic::TrafficKind;
use crate::link::NodeId;
use crate::wire::{Packet, encode};

/// Time in which the current address has to answer before a new one replaces it. On slow paths, it has
/// [`ANSWER_ROUND_TRIPS`] times the round-trip time of the new address.
const MIN_ANSWER_TIME: Duration = Duration::from_millis(300);
const ANSWER_ROUND_TRIPS: u32 = 3;
/// Time in which the new address has to answer.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time in which a new address is ignored after the current one has answered. A host may always send from a second
/// address.
const REVALIDATION_INTERVAL: Duration = Duration::from_secs(10);

/// The address of a member.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemberEndpoint {
    pub(super) address: SocketAddr,
    pub(super) is_verified: bool,
}

impl MemberEndpoint {
    pub(super) const fn hint(at: SocketAddr) -> Self {
        Self {
            address: at,
            is_verified: false,
        }
    }

    pub(super) const fn verified(address: SocketAddr) -> Self {
        Self {
            address,
            is_verified: true,
        }
    }
}

/// A member that may have moved, because a datagram came from an unverified address.
#[derive(Debug)]
pub(super) struct EndpointChange {
    new_address: SocketAddr,
    /// The numbers that were sent to the new and to the current address.
    challenges: [u64; 2],
    started_at: Duration,
    has_new_answered: bool,
    /// The round-trip time of the new address.
    round_trip: Option<Duration>,
    /// If the current address answers, it stays.
    has_current_answered: bool,
}

impl GossipEngine {
    pub(super) fn endpoint_of(&self, node: NodeAddr) -> Option<SocketAddr> {
        self.endpoints.get(&node).map(|endpoint| endpoint.address)
    }

    /// Returns the verified address of a member.
    pub(super) fn verified_endpoint(&self, node: NodeAddr) -> Option<SocketAddr> {
        let endpoint = self.endpoints.get(&node)?;
        endpoint.is_verified.then_some(endpoint.address)
    }

    /// Returns the addresses of a linked node. During an endpoint change, packets are sent to both addresses.
    pub(super) fn addresses_of(&self, node: NodeAddr) -> BTreeSet<SocketAddr> {
        let change = self.endpoint_changes.get(&node);
        let change =
            change.filter(|change| change.has_new_answered && !change.has_current_answered);
        let non_member = || Some(self.links.find_non_member(node)?.1);
        let current = self.endpoint_of(node).or_else(non_member);
        let direct = current
            .into_iter()
            .chain(change.map(|change| change.new_address));
        self.with_detour(node, direct.collect())
    }

    /// Returns all addresses at which a node without a link may be reachable.
    pub(super) fn candidate_addresses(&self, node: NodeAddr) -> BTreeSet<SocketAddr> {
        let mut addresses = self.addresses_of(node);
        addresses.extend(self.endpoint_hints.get(&node));
        addresses
    }

    /// Adds an unverified address.
    pub(super) fn add_endpoint_hint(&mut self, node: NodeAddr, at: SocketAddr) {
        if node == self.local_node
            || self.roster().holder(node).is_none()
            || relayed_node(at).is_some()
        {
            return;
        }
        match self.endpoint_of(node) {
            None => {
                self.endpoints.insert(node, MemberEndpoint::hint(at));
            }
            Some(current) if current != at => {
                self.endpoint_hints.insert(node, at);
            }
            Some(_) => {}
        }
    }

    /// Handles proof that a member has received a datagram at this address.
    pub(super) fn handle_verified_address(
        &mut self,
        node: NodeAddr,
        at: SocketAddr,
        now: Duration,
    ) {
        match self.endpoints.get(&node) {
            _ if relayed_node(at).is_some() => {}
            Some(current) if current.is_verified && current.address == at => {}
            Some(current) if current.is_verified => {
                self.start_endpoint_change(node, at, true, now);
            }
            _ => self.set_endpoint(node, at),
        }
    }

    /// Handles the source address of a member's datagram.
    pub(super) fn handle_source_address(&mut self, node: NodeAddr, at: SocketAddr, now: Duration) {
        if relayed_node(at).is_some() {
            self.handle_relayed_datagram(node, now);
        } else if self.verified_endpoint(node) != Some(at) {
            self.start_endpoint_change(node, at, false, now);
        }
    }

    fn set_endpoint(&mut self, node: NodeAddr, at: SocketAddr) {
        let previous = self.endpoints.insert(node, MemberEndpoint::verified(at));
        if let Some(previous) = previous.filter(|previous| previous.address != at) {
            self.endpoint_hints.insert(node, previous.address);
        }
        self.endpoint_changes.remove(&node);
        self.report_member(node);
    }

    /// Starts to validate a new address and the current one.
    fn start_endpoint_change(
        &mut self,
        node: NodeAddr,
        to: SocketAddr,
        has_answered: bool,
        now: Duration,
    ) {
        if let Some(change) = self.endpoint_changes.get_mut(&node) {
            change.has_new_answered |= has_answered && change.new_address == to;
            if change.new_address == to || !change.has_current_answered {
                return;
            }
        }
        let Some(peer_id) = self.member_id(node) else {
            return;
        };
        let challenges: [u64; 2] = self.rng.random();
        let change = EndpointChange {
            new_address: to,
            challenges,
            started_at: now,
            has_new_answered: has_answered,
            round_trip: None,
            has_current_answered: false,
        };
        self.endpoint_changes.insert(node, change);
        self.send_challenges(&peer_id, to, challenges);
    }

    fn send_challenges(&mut self, peer_id: &NodeId, to: SocketAddr, challenges: [u64; 2]) {
        let current = self.endpoint_of(peer_id.node);
        let current = current.filter(|current| *current != to);
        for (at, number) in [Some(to), current].into_iter().zip(challenges) {
            if let Some(at) = at {
                let challenge = encode(&Packet::PathChallenge { number });
                self.send_at(peer_id, at, &challenge, TrafficKind::Other);
            }
        }
    }

    /// Handles the answer to a challenge.
    pub(super) fn handle_path_response(&mut self, node: NodeAddr, number: u64, now: Duration) {
        let Some(change) = self.endpoint_changes.get_mut(&node) else {
            return;
        };
        let [new, current] = change.challenges;
        change.has_current_answered |= number == current;
        if number == new {
            let to = change.new_address;
            change.has_new_answered = true;
            change
                .round_trip
                .get_or_insert(now.saturating_sub(change.started_at));
            self.handle_verified_address(node, to, now);
        }
    }

    /// Completes or cancels endpoint changes.
    pub(super) fn finish_endpoint_changes(&mut self, now: Duration) {
        let mut completed = Vec::new();
        let mut unfinished = Vec::new();
        self.endpoint_changes.retain(|node, change| {
            if change.has_current_answered {
                return now < change.started_at + REVALIDATION_INTERVAL;
            }
            let timeout = change
                .round_trip
                .map(|time| MIN_ANSWER_TIME.max(time * ANSWER_ROUND_TRIPS));
            if timeout.is_some_and(|timeout| now >= change.started_at + timeout) {
                completed.push((*node, change.new_address));
                return false;
            }
            unfinished.push((*node, change.new_address, change.challenges));
            timeout.is_some() || now < change.started_at + CHALLENGE_TIMEOUT
        });
        // Challenges are repeated each tick, because a single lost datagram must not decide.
        for (node, to, challenges) in unfinished {
            if let Some(peer_id) = self.member_id(node) {
                self.send_challenges(&peer_id, to, challenges);
            }
        }
        for (node, at) in completed {
            self.set_endpoint(node, at);
            let confirm = Packet::Confirm {
                observed_endpoint: at,
            };
            self.send_packet(node, &confirm, TrafficKind::Other);
        }
    }
}
