//! The code of the fuzz targets, which this crate's tests run, too.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

mod key_messages;
mod members;

pub use self::key_messages::key_messages;
pub use self::members::members;

use arpanet_core::unstructured::Unstructured;

use super::test_support::*;
use super::*;
use crate::wire::decode;

/// Sends arbitrary datagrams to an engine.
pub fn outsider(input: &[u8]) {
    let mut engine = engine();
    let mut now = Duration::ZERO;
    for datagram in Unstructured::new(input).chunks() {
        now += Duration::from_millis(7);
        engine.handle_datagram(now, endpoint(9), datagram);
        step(&mut engine, now);
    }
}

/// Sends arbitrary packets as node 0.2, a member with the cluster key. Responses with the id 0 receive the id of the
/// open request.
pub fn insider(input: &[u8]) {
    let mut engine = engine();
    let mut now = Duration::ZERO;
    for packet in Unstructured::new(input).chunks() {
        now += Duration::from_millis(7);
        let Some(mut packet) = decode::<Packet>(packet) else {
            continue;
        };
        let open = engine.sync_session.as_ref().map(SyncSession::request_id);
        if let Packet::Message(message) = &mut packet
            && let Some(id) = request_id(message)
            && *id == 0
        {
            *id = open.unwrap_or(engine.next_id);
        }
        receive_packet(&mut engine, 2, packet, now);
        step(&mut engine, now);
    }
}

fn request_id(message: &mut GossipMessage) -> Option<&mut u64> {
    match message {
        GossipMessage::Push { id, .. }
        | GossipMessage::Roster { id, .. }
        | GossipMessage::Propose { id, .. }
        | GossipMessage::Ack { id, .. }
        | GossipMessage::HashesRequest { id }
        | GossipMessage::HashesResponse { id, .. }
        | GossipMessage::RosterDigest { id, .. }
        | GossipMessage::MembersRequest { id, .. }
        | GossipMessage::RecordsDigest { id, .. }
        | GossipMessage::ResponseEnd { id, .. } => Some(id),
        GossipMessage::RosterDelta { .. }
        | GossipMessage::MembersResponse { .. }
        | GossipMessage::DeltaRequest { .. }
        | GossipMessage::RecordsDelta { .. } => None,
    }
}

/// Checks that every [`GossipState`] that can be read is written unchanged.
pub fn state(stored: &[u8]) {
    if let Ok(state) = serde_json::from_slice::<GossipState>(stored) {
        let text = serde_json::to_vec(&state).unwrap();
        assert_eq!(serde_json::from_slice::<GossipState>(&text).unwrap(), state);
    }
}

/// Runs timers and checks that the member changed only its own records.
fn step(engine: &mut GossipEngine, now: Duration) {
    engine.handle_timer(now);
    while let Some(transmit) = engine.poll_transmit() {
        assert!(transmit.datagram.len() <= crate::wire::MAX_DATAGRAM_BYTES);
    }
    while let Some(event) = engine.poll_event() {
        if let GossipEvent::Record { owner, record, .. } = event {
            assert!(
                record.is_none() || owner == node_addr(2),
                "a record of {owner}"
            );
        }
    }
    assert_eq!(engine.roster().holders().count(), 4);
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    use super::*;

    #[test]
    fn rejects_datagrams_of_outsiders() {
        check_inputs(seed_directory("gossip_outsider"), 500, outsider);
    }

    #[test]
    fn packets_of_a_member_change_no_other_records() {
        check_inputs(seed_directory("gossip_insider"), 500, insider);
    }

    #[test]
    fn accepts_and_grants_keys_only_as_allowed() {
        check_inputs(seed_directory("gossip_key_messages"), 500, key_messages);
    }

    #[test]
    fn members_recover_from_false_updates() {
        check_inputs(seed_directory("gossip_members"), 300, members);
    }

    #[test]
    fn state_survives_a_round_trip() {
        check_inputs(seed_directory("state_files"), 10_000, state);
    }
}
