//! Counts sent datagrams by purpose.

use serde::Serialize;

use super::GossipEngine;
use crate::swim::SwimPacketKind;
use crate::wire::GossipMessage;

/// Datagrams and their size, without the 28 bytes of the IP and UDP headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TrafficCount {
    /// Number of datagrams.
    pub datagrams: u64,
    /// Total length in bytes.
    pub bytes: u64,
}

/// Sent datagrams by purpose.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct GossipTraffic {
    /// Probes and their answers.
    pub probes: TrafficCount,
    /// SWIM updates. Updates in probes are counted here by their bytes, without a datagram.
    pub gossip: TrafficCount,
    /// Broadcasts of records and roster entries, and acknowledgements.
    pub changes: TrafficCount,
    /// Anti-entropy requests: hashes and digests.
    pub anti_entropy: TrafficCount,
    /// Anti-entropy responses: the missing data.
    pub repair: TrafficCount,
    /// Link messages, path validation and keys.
    pub other: TrafficCount,
}

/// The purpose of a datagram.
#[derive(Debug, Clone, Copy)]
pub(super) enum TrafficKind {
    Probe { piggybacked_bytes: usize },
    Gossip,
    Change,
    AntiEntropy,
    Repair,
    Other,
}

impl TrafficKind {
    /// A probe without SWIM updates.
    pub(super) const PROBE: Self = Self::Probe {
        piggybacked_bytes: 0,
    };

    pub(super) const fn of_message(message: &GossipMessage) -> Self {
        match message {
            GossipMessage::Push { .. }
            | GossipMessage::Roster { .. }
            | GossipMessage::Propose { .. }
            | GossipMessage::Ack { .. } => Self::Change,
            GossipMessage::HashesRequest { .. }
            | GossipMessage::HashesResponse { .. }
            | GossipMessage::RosterDigest { .. }
            | GossipMessage::MembersRequest { .. }
            | GossipMessage::RecordsDigest { .. }
            | GossipMessage::DeltaRequest { .. }
            | GossipMessage::ResponseEnd { .. } => Self::AntiEntropy,
            GossipMessage::RosterDelta { .. }
            | GossipMessage::MembersResponse { .. }
            | GossipMessage::RecordsDelta { .. } => Self::Repair,
        }
    }

    pub(super) const fn of_swim(kind: SwimPacketKind, piggybacked_bytes: usize) -> Self {
        match kind {
            SwimPacketKind::Ping | SwimPacketKind::OtherProbe => Self::Probe { piggybacked_bytes },
            SwimPacketKind::Gossip => Self::Gossip,
        }
    }
}

impl GossipEngine {
    /// Returns the traffic since the start.
    #[must_use]
    pub const fn traffic(&self) -> GossipTraffic {
        self.traffic
    }

    pub(super) fn count_traffic(&mut self, kind: TrafficKind, datagram: usize) {
        let traffic = &mut self.traffic;
        let (sent, piggybacked_bytes) = match kind {
            TrafficKind::Probe { piggybacked_bytes } => (&mut traffic.probes, piggybacked_bytes),
            TrafficKind::Gossip => (&mut traffic.gossip, 0),
            TrafficKind::Change => (&mut traffic.changes, 0),
            TrafficKind::AntiEntropy => (&mut traffic.anti_entropy, 0),
            TrafficKind::Repair => (&mut traffic.repair, 0),
            TrafficKind::Other => (&mut traffic.other, 0),
        };
        sent.datagrams += 1;
        sent.bytes += datagram.saturating_sub(piggybacked_bytes) as u64;
        traffic.gossip.bytes += piggybacked_bytes as u64;
    }
}
