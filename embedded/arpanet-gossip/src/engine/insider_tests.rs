//! Sends random messages as a member that has the cluster key.

use foca::State;
use rand::seq::IndexedRandom;

use super::test_support::*;
use super::*;
use crate::swim::SwimId;
use crate::wire::{Delta, NodeDigest, Objection, SignedRecord, StateHashes};

struct Insider(StdRng);

impl Insider {
    fn any_u64(&mut self) -> u64 {
        let any = self.0.random();
        let edges = [0, 1, 2, u64::MAX, u64::MAX - 1, 1 << 32, 1 << 20, any];
        *edges.choose(&mut self.0).unwrap()
    }

    fn any_u16(&mut self) -> u16 {
        let any = self.0.random();
        *[0, 1, 2, 3, 9, u16::MAX, u16::MAX - 1, any]
            .choose(&mut self.0)
            .unwrap()
    }

    fn digest(&mut self) -> NodeDigest {
        NodeDigest {
            owner: self.any_u16(),
            generation: u32::from(self.any_u16() % 3),
            version: self.any_u64(),
        }
    }

    fn delta(&mut self) -> Delta {
        let owner = self.any_u16() % 6;
        let records = (0..self.0.random_range(0..3))
            .map(|_| {
                let key = ["a", "~left", "~live", "", "i/x", "r/y"]
                    .choose(&mut self.0)
                    .unwrap();
                let version = self.any_u64();
                let value = self
                    .0
                    .random::<bool>()
                    .then(|| Bytes::from_static(b"value"));
                // The member signs all records with its own key.
                SignedRecord::sign(&CLUSTER, (owner, &signing_key(2)), key, version, value)
            })
            .collect();
        Delta {
            owner,
            generation: u32::from(self.any_u16() % 3),
            from: self.any_u64(),
            to: self.any_u64(),
            records,
        }
    }

    fn entry(&mut self) -> RosterEntry {
        let mut entry = entry(self.0.random_range(1..9));
        entry.generation = *[0, 1, 2, u32::MAX].choose(&mut self.0).unwrap();
        entry.logical_time = self.any_u64();
        entry.removed = self.0.random();
        entry
    }

    fn objection(&mut self, id: u64) -> Objection {
        let key = signing_key(2);
        let signed = SignedEntry::sign_objection(&CLUSTER, self.entry(), node_addr(2), &key, id);
        match self.0.random() {
            true => Objection::InUse(signed),
            false => Objection::Proposed(signed),
        }
    }

    fn message(&mut self, id: u64) -> GossipMessage {
        match self.0.random_range(0..13) {
            0 => GossipMessage::Push {
                id,
                delta: self.delta(),
            },
            1 => GossipMessage::RecordsDelta {
                delta: self.delta(),
            },
            2 => GossipMessage::Propose {
                id,
                entry: Box::new(self.entry()),
            },
            3 => GossipMessage::Ack {
                id,
                objection: self
                    .0
                    .random::<bool>()
                    .then(|| Box::new(self.objection(id))),
            },
            4 => GossipMessage::HashesRequest { id },
            5 => GossipMessage::HashesResponse {
                id,
                hashes: StateHashes {
                    roster: self.any_u64(),
                    members: self.any_u64(),
                    records: self.any_u64(),
                },
                your_incarnation: self.any_u64(),
            },
            6 => GossipMessage::RosterDigest {
                id,
                from: self.any_u16(),
                to: self.any_u16(),
                entries: vec![(self.any_u16(), self.any_u64())],
            },
            7 => GossipMessage::RosterDelta {
                entries: Vec::new(),
                requested: vec![self.any_u16(), self.any_u16()],
            },
            8 => GossipMessage::MembersRequest {
                id,
                from: self.any_u16(),
            },
            9 => {
                let id = SwimId::new(self.any_u16(), self.any_u64());
                let state = *[State::Alive, State::Suspect, State::Down]
                    .choose(&mut self.0)
                    .unwrap();
                GossipMessage::MembersResponse {
                    members: vec![(
                        foca::Member::new(id, self.any_u16(), state),
                        Some(endpoint(8)),
                    )],
                }
            }
            10 => GossipMessage::RecordsDigest {
                id,
                from: self.any_u16(),
                to: self.any_u16(),
                digests: (0..4).map(|_| self.digest()).collect(),
            },
            11 => GossipMessage::DeltaRequest {
                digests: vec![self.digest(), self.digest()],
            },
            _ => GossipMessage::ResponseEnd {
                id,
                next: self.0.random::<bool>().then(|| self.any_u16()),
            },
        }
    }
}

/// Returns a record that a member has published at this version.
fn signed_delta(owner: u16, version: u64) -> Delta {
    let signer = (owner, &signing_key(owner));
    let record = SignedRecord::sign(&CLUSTER, signer, "web", version, Some("1".into()));
    Delta {
        owner,
        generation: entry(owner).generation,
        from: 0,
        to: version,
        records: vec![record],
    }
}

#[test]
fn messages_of_a_member_change_no_other_records() {
    for seed in 0..10 {
        let mut engine = engine();
        let mut insider = Insider(StdRng::seed_from_u64(seed));
        let mut now = Duration::ZERO;
        for owner in [3, 4] {
            assert!(engine.apply_delta(node_addr(owner), &signed_delta(owner, 2), now));
        }
        while engine.poll_event().is_some() {}
        for _ in 0..300 {
            now += Duration::from_millis(7);
            // The message answers the open request, if there is one.
            let open_request = engine.sync_session.as_ref().map(SyncSession::request_id);
            let id = open_request.unwrap_or(engine.next_id);
            let message = insider.message(id);
            let packet = Packet::Message(message);
            receive_packet(&mut engine, 2, packet, now);
            engine.handle_timer(now);
            while engine.poll_transmit().is_some() {}
            while let Some(event) = engine.poll_event() {
                if let GossipEvent::Record { owner, record, .. } = event {
                    let is_unchanged = record.is_some_and(|record| record.value == "1");
                    assert!(is_unchanged || owner == node_addr(2), "seed {seed}");
                }
            }
            assert_eq!(engine.roster().holders().count(), 4, "seed {seed}");
        }
    }
}
