//! Validates messages before they are handled.
//!
//! Counters continue from the highest value that was received. A malicious member could send a value near the end of
//! the range. These limits leave enough values to the counter's owner.

use arpanet_core::RosterEntry;

use crate::wire::{Delta, GossipMessage, NodeDigest, node_addr};

/// Leaves 2^33 starts with 2^20 incarnations each.
const MAX_INCARNATION: u64 = 1 << 53;
const MAX_GENERATION: u32 = 1 << 31;
/// The upper 32 bits count the node's starts.
const MAX_VERSION: u64 = 1 << 62;
const MAX_LIST_LENGTH: usize = 1_000;

/// Whether a node can continue from this incarnation after a restart.
pub(super) const fn is_valid_former_incarnation(incarnation: u64) -> bool {
    incarnation < MAX_INCARNATION / 2
}

pub(super) const fn is_valid_incarnation(incarnation: u64) -> bool {
    incarnation < MAX_INCARNATION
}

pub(super) const fn is_valid_entry(entry: &RosterEntry) -> bool {
    entry.generation < MAX_GENERATION
}

/// Whether a correct member can send this message.
pub(super) fn is_valid_message(message: &GossipMessage) -> bool {
    match message {
        GossipMessage::Push { delta, .. } | GossipMessage::RecordsDelta { delta } => {
            is_valid_delta(delta)
        }
        GossipMessage::Roster { entries, .. } => {
            entries.iter().all(|signed| is_valid_entry(signed.entry()))
        }
        GossipMessage::RosterDelta { entries, requested } => {
            entries.iter().all(|signed| is_valid_entry(signed.entry()))
                && requested.len() <= MAX_LIST_LENGTH
        }
        GossipMessage::Propose { entry, .. } => is_valid_entry(entry),
        GossipMessage::Ack { objection, .. } => {
            let entry = objection.as_deref().map(crate::wire::Objection::entry);
            entry.is_none_or(is_valid_entry)
        }
        GossipMessage::HashesRequest { .. } => true,
        GossipMessage::HashesResponse {
            your_incarnation, ..
        } => is_valid_incarnation(*your_incarnation),
        GossipMessage::RosterDigest {
            from, to, entries, ..
        } => from <= to && entries.len() <= MAX_LIST_LENGTH,
        GossipMessage::MembersRequest { .. } | GossipMessage::ResponseEnd { .. } => true,
        GossipMessage::MembersResponse { members } => {
            let is_valid = |id: &crate::swim::SwimId| {
                node_addr(id.node).is_some() && is_valid_incarnation(id.incarnation)
            };
            members.iter().all(|(member, _)| is_valid(member.id()))
        }
        GossipMessage::RecordsDigest {
            from, to, digests, ..
        } => from <= to && are_valid_digests(digests),
        GossipMessage::DeltaRequest { digests } => are_valid_digests(digests),
    }
}

fn are_valid_digests(digests: &[NodeDigest]) -> bool {
    digests.len() <= MAX_LIST_LENGTH && digests.iter().all(|digest| digest.version < MAX_VERSION)
}

fn is_valid_delta(delta: &Delta) -> bool {
    node_addr(delta.owner).is_some()
        && delta.from <= delta.to
        && delta.to < MAX_VERSION
        && delta.records.iter().all(|record| {
            record.version > delta.from && record.version < MAX_VERSION && record.is_within_limits()
        })
}
