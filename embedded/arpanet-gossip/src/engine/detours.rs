//! Reaches a member through a relay while the direct path does not work.
//!
//! The transport chooses the relay for datagrams to a [relayed address](relayed_address). When a member misses direct probes, a *detour*
//! begins: packets take both paths, and each direct address gets challenges. An answer ends it. If only the relay works, the member is
//! *relayed*, until its direct path has answered for a while.
//!
//! Both ends send those challenges to the addresses at which other members see the peer, which opens the NATs between them.
//!
//! A node looks for a relay when a member has not answered direct probes for 200 ms. It probes through three members every 100 ms, servers first, and takes the first that works.
//!
//! Both ends of a relayed pair keep testing the direct path at least every 5 s. They return to it after it has worked for 2 s.
//! That time doubles up to 16 s if the path keeps failing.

use std::collections::{BTreeSet, VecDeque};
use std::iter::repeat_n;
use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::admission::Secret;
use arpanet_core::transport::{relayed_address, relayed_node};
use rand::RngExt;

use super::GossipEngine;
use super::traffic::TrafficKind;
use crate::wire::{Packet, encode};

/// The time without an answer to direct probes after which a detour begins.
pub(super) const DETOUR_DELAY: Duration = Duration::from_millis(200);
/// How long the direct path can still answer after the relay has. A member that was stalled answers over both at once.
const DIRECT_HEAD_START: Duration = Duration::from_millis(300);
/// The interval of unanswered challenges is this share of the detour's age, up to the maximum. NATs keep their mappings for 30 s or more.
const AGE_PER_INTERVAL: u32 = 10;
const MAX_CHALLENGE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest pause between the answers of a path that works.
const MAX_ANSWER_GAP: Duration = Duration::from_millis(600);
/// How long the direct path must answer. This doubles each time that it fails again within [`RELAPSE_TIME`].
const MIN_PROBATION: Duration = Duration::from_secs(2);
const MAX_PROBATION: Duration = Duration::from_secs(16);
const RELAPSE_TIME: Duration = Duration::from_secs(300);
const MAX_OPEN_CHALLENGES: usize = 64;
/// The limit of the addresses that a node reports for itself.
const MAX_ADDRESSES: usize = 4;

/// The search for a path to one member.
#[derive(Debug, Default)]
pub(super) struct Detour {
    started_at: Duration,
    /// When the first datagram has arrived through a relay.
    heard_at: Option<Duration>,
    is_relayed: bool,
    /// The addresses at which other members see this one.
    addresses: Vec<SocketAddr>,
    /// The numbers that were sent, each with its address.
    challenges: VecDeque<(u64, SocketAddr)>,
    challenged_at: Option<Duration>,
    /// The times of the first and the last answer of an unbroken series.
    answers: Option<(Duration, Duration)>,
}

impl Detour {
    /// Whether no decision is pending, so that ticks can be late.
    pub(super) const fn is_settled(&self) -> bool {
        self.is_relayed && self.answers.is_none()
    }
}

impl GossipEngine {
    /// Lets this node use [relayed addresses](relayed_address), which its transport must support.
    pub const fn enable_relays(&mut self) {
        self.uses_relays = true;
    }

    /// Returns a key that only this node and a member can derive, for the frames of relays. `None` if the node is no member.
    pub fn relay_key(&mut self, node: NodeAddr) -> Option<Secret<32>> {
        let peer_id = self.member_id(node)?;
        self.links.relay_key(&peer_id)
    }

    pub(super) fn is_relayed(&self, node: NodeAddr) -> bool {
        self.detours
            .get(&node)
            .is_some_and(|detour| detour.is_relayed)
    }

    /// Adapts the direct addresses for a packet to the member's detour.
    pub(super) fn with_detour(
        &self,
        node: NodeAddr,
        mut addresses: BTreeSet<SocketAddr>,
    ) -> BTreeSet<SocketAddr> {
        if let Some(detour) = self.detours.get(&node) {
            addresses.retain(|_| !detour.is_settled());
            addresses.insert(relayed_address(node));
        }
        addresses
    }

    pub(super) fn begin_detour(&mut self, node: NodeAddr, now: Duration) -> Option<&mut Detour> {
        let new = || Detour {
            started_at: now,
            ..Detour::default()
        };
        self.uses_relays
            .then(|| self.detours.entry(node).or_insert_with(new))
    }

    /// Handles an accepted datagram that has come through a relay. Its sender doubts the direct path, which can be broken one way only.
    pub(super) fn handle_relayed_datagram(&mut self, node: NodeAddr, now: Duration) {
        if let Some(detour) = self.begin_detour(node, now)
            && detour.heard_at.is_none()
        {
            (detour.heard_at, detour.started_at) = (Some(now), now);
        }
    }

    /// Handles a member that answers over neither path. The next answer over one of them then decides.
    pub(super) fn reopen_detour(&mut self, node: NodeAddr) {
        if let Some(detour) = self.detours.get_mut(&node) {
            (detour.is_relayed, detour.heard_at) = (false, None);
        }
    }

    /// Remembers an address at which a member sees this node.
    pub(super) fn add_own_address(&mut self, at: SocketAddr) {
        self.own_addresses.retain(|earlier| *earlier != at);
        self.own_addresses.insert(0, at);
        self.own_addresses.truncate(MAX_ADDRESSES - 1);
    }

    /// Handles [`Packet::Addresses`].
    pub(super) fn handle_addresses(&mut self, node: NodeAddr, mut addresses: Vec<SocketAddr>) {
        addresses.truncate(MAX_ADDRESSES);
        addresses.retain(|at| {
            relayed_node(*at).is_none() && !at.ip().is_multicast() && !at.ip().is_unspecified()
        });
        if let Some(detour) = self
            .detours
            .get_mut(&node)
            .filter(|detour| detour.addresses != addresses)
        {
            (detour.addresses, detour.challenged_at) = (addresses, None);
        }
    }

    /// Handles the answer to a challenge, if it has come directly.
    pub(super) fn handle_direct_answer(&mut self, node: NodeAddr, number: u64, now: Duration) {
        let open = self.detours.get_mut(&node).and_then(|detour| {
            let index = detour
                .challenges
                .iter()
                .position(|(own, _)| *own == number)?;
            detour.challenges.remove(index)
        });
        let Some((_, at)) = open else { return };
        self.handle_verified_address(node, at, now);
        let is_current = self.verified_endpoint(node) == Some(at);
        let Some(detour) = self.detours.get_mut(&node).filter(|_| is_current) else {
            return;
        };
        if detour.is_relayed {
            let first = detour.answers.map_or(now, |(first, _)| first);
            detour.answers = Some((first, now));
            let relapse = (self.probations.get(&node))
                .filter(|(ended_at, _)| detour.started_at < *ended_at + RELAPSE_TIME);
            let probation = relapse.map_or(MIN_PROBATION, |(_, last)| MAX_PROBATION.min(*last * 2));
            if now < first + probation {
                return;
            }
            self.probations.insert(node, (now, probation));
        }
        self.detours.remove(&node);
        self.report_member(node);
    }

    pub(super) fn run_detours(&mut self, now: Duration) {
        let (mut relayed, mut due) = (Vec::new(), Vec::new());
        for (node, detour) in &mut self.detours {
            detour
                .answers
                .take_if(|(_, last)| now > *last + MAX_ANSWER_GAP);
            if !detour.is_relayed
                && detour
                    .heard_at
                    .is_some_and(|heard_at| now >= heard_at + DIRECT_HEAD_START)
            {
                detour.is_relayed = true;
                relayed.push(*node);
            }
            let interval = MAX_CHALLENGE_INTERVAL
                .min(now.saturating_sub(detour.started_at) / AGE_PER_INTERVAL);
            if detour.answers.is_some()
                || detour
                    .challenged_at
                    .is_none_or(|last| now >= last + interval)
            {
                detour.challenged_at = Some(now);
                // Only a few ticks decide against the direct path, which some lost datagrams must not do.
                let is_deciding = detour.heard_at.is_some() && !detour.is_relayed;
                due.extend(repeat_n(*node, if is_deciding { 3 } else { 1 }));
            }
        }
        for node in due {
            self.challenge_direct_addresses(node);
        }
        for node in relayed {
            self.report_member(node);
        }
    }

    fn challenge_direct_addresses(&mut self, node: NodeAddr) {
        let (peer_id, current) = (self.member_id(node), self.endpoint_of(node));
        let (Some(peer_id), Some(detour)) = (peer_id, self.detours.get_mut(&node)) else {
            return;
        };
        let hints = detour
            .addresses
            .iter()
            .chain(self.endpoint_hints.get(&node));
        let addresses = BTreeSet::from_iter(hints.copied().chain(current));
        let challenges = Vec::from_iter(addresses.into_iter().map(|at| (self.rng.random(), at)));
        detour.challenges.extend(&challenges);
        detour
            .challenges
            .drain(..detour.challenges.len().saturating_sub(MAX_OPEN_CHALLENGES));
        // Any relayed datagram begins a detour at its receiver. Sent earlier, these would keep both ends in detours for ever.
        if detour.is_settled() {
            let own = self.config.advertise.iter().chain(&self.own_addresses);
            let packet = encode(&Packet::Addresses(own.copied().collect()));
            self.send_at(&peer_id, relayed_address(node), &packet, TrafficKind::Other);
        }
        for (number, at) in challenges {
            self.send_at(
                &peer_id,
                at,
                &encode(&Packet::PathChallenge { number }),
                TrafficKind::Other,
            );
        }
    }
}
