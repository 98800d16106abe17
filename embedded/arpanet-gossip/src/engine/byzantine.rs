//! A malicious member, for simulations. It has the cluster key and an entry in the roster.

use std::time::Duration;

use arpanet_core::NodeAddr;
use bytes::Bytes;
use foca::{Header, Member, State};

use super::GossipEngine;
use super::traffic::TrafficKind;
use crate::swim::SwimId;
use crate::wire::{Delta, GossipMessage, Packet, encode};

/// A false report about another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FalseUpdate {
    /// The member is down in this incarnation.
    Down(u64),
    /// The member is alive in this incarnation.
    Alive(u64),
    /// The member has published changes up to this version, without any records.
    PublishedUpTo(u64),
}

impl GossipEngine {
    /// Returns the incarnation of this node or another one, as far as this node knows it.
    #[must_use]
    pub fn incarnation_of(&self, node: NodeAddr) -> Option<u64> {
        if node == self.local_node {
            return Some(self.swim.local_id().incarnation);
        }
        self.swim.current_id(node).map(|known| known.incarnation)
    }

    /// Gives all further records of this node invalid signatures. Its links stay valid.
    pub fn sign_with_wrong_key(&mut self) {
        self.signing_key = ed25519_dalek::SigningKey::from_bytes(&[0xff; 32]);
    }

    /// Sends a false report about `about` to one member, in every message that can contain it.
    pub fn send_false_update(
        &mut self,
        now: Duration,
        to: NodeAddr,
        about: NodeAddr,
        report: FalseUpdate,
    ) {
        self.clock = now;
        let (incarnation, state) = match report {
            FalseUpdate::Down(incarnation) => (incarnation, State::Down),
            FalseUpdate::Alive(incarnation) => (incarnation, State::Alive),
            FalseUpdate::PublishedUpTo(version) => {
                return self.send_false_range(to, about, version);
            }
        };
        let update = Member::new(SwimId::new(about.index(), incarnation), 0, state);
        let header = Header {
            src: self.swim.local_id().clone(),
            src_incarnation: 0,
            dst: SwimId::new(to.index(), self.known_incarnation(to)),
            message: foca::Message::<SwimId>::Gossip,
        };
        let mut gossip = encode(&header);
        gossip.extend_from_slice(&1_u16.to_be_bytes());
        gossip.extend_from_slice(&encode(&update));
        self.send_packet(to, &Packet::Swim(Bytes::from(gossip)), TrafficKind::Gossip);
        let members = vec![(update, None)];
        self.send_message(to, &GossipMessage::MembersResponse { members });
    }

    fn send_false_range(&mut self, to: NodeAddr, about: NodeAddr, version: u64) {
        let generation = self
            .roster()
            .holder(about)
            .map_or(1, |entry| entry.generation);
        let delta = Delta {
            owner: about.index(),
            generation,
            from: 0,
            to: version,
            records: Vec::new(),
        };
        self.send_message(to, &GossipMessage::RecordsDelta { delta });
    }
}
