//! Tests which keys are granted and accepted.

use arpanet_core::admission::ClusterKey;

use super::keys::PREVIOUS_KEY_LIFETIME;
use super::test_support::*;
use super::*;
use crate::key_messages::{GrantedKey, KeyMessage};

fn key_grant(from: u16, to: u16, id: u32) -> Vec<u8> {
    key_grant_covering(from, to, id, 3)
}

fn key_grant_covering(from: u16, to: u16, id: u32, removal_count: u64) -> Vec<u8> {
    let key =
        ClusterKey::new(id, Secret::from_bytes([id as u8; 32])).with_removal_count(removal_count);
    let content = GrantedKey {
        key,
        password_verifier: None,
        ack_id: 0,
    };
    let grant = sign_grant((from, to), from, &entry(to).public_key, &content).unwrap();
    KeyMessage::Grant(grant).to_datagram(crate::cluster_tag(&CLUSTER))
}

#[test]
fn accepts_keys_only_from_members_that_may_grant_them() {
    let mut engine = engine_with_removed_member();
    let now = Duration::from_secs(1);
    // From a client, from a removed node, from an unknown node, and for another recipient.
    for message in [
        key_grant(2, 1, 9),
        key_grant(4, 1, 9),
        key_grant(9, 1, 9),
        key_grant(3, 2, 9),
    ] {
        let before = engine.rejections().key_messages;
        engine.handle_datagram(now, endpoint(3), &message);
        assert_eq!(engine.rejections().key_messages, before + 1);
        assert_eq!(engine.keys().key.id, 1);
    }
    engine.handle_datagram(now, endpoint(3), &key_grant(3, 1, 9));
    assert_eq!(engine.keys().key.id, 9);
    // A valid grant of an older key has no effect.
    engine.handle_datagram(now, endpoint(3), &key_grant(3, 1, 8));
    assert_eq!(engine.keys().key.id, 9);
}

#[test]
fn rejects_a_rotation_that_others_would_not_accept() {
    let mut engine = engine_with_removed_member();
    let now = Duration::from_secs(1);
    // The creator of this key knew more removals.
    let removal_count = engine.roster().removal_count() + 6;
    engine.handle_datagram(
        now,
        endpoint(3),
        &key_grant_covering(3, 1, 9, removal_count),
    );
    let error = engine.rotate_key(now, None).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_eq!(engine.keys().key.id, 9);
    // A removal succeeds, and the key is rotated when all removals are known.
    engine.remove_member(now, node_addr(2)).unwrap();
    assert_eq!(engine.roster().holder(node_addr(2)), None);
    assert_eq!(engine.keys().key.id, 9);
    let mut index = 5;
    while engine.roster().removal_count() < removal_count {
        engine
            .roster
            .sign_and_merge(entry(index), &signing_key(1))
            .unwrap();
        engine.remove_member(now, node_addr(index)).unwrap();
        index += 1;
    }
    assert_ne!(engine.keys().key.id, 9);
    assert_eq!(
        engine.keys().key.removal_count,
        engine.roster().removal_count()
    );
}

/// Nodes 1 and 3 with a direct connection and no other nodes.
struct LinkedEngines([GossipEngine; 2]);

impl LinkedEngines {
    fn linked(now: Duration) -> Self {
        let mut two = Self([1, 3].map(engine_with_removed_member_at));
        while two.0[0].poll_transmit().is_some() {}
        two.accepts_datagram_of_node_3(now);
        two
    }

    /// Sends a datagram from node 3 and returns whether node 1 accepts it.
    fn accepts_datagram_of_node_3(&mut self, now: Duration) -> bool {
        let [one, three] = &mut self.0;
        let rejections = one.rejections();
        three.clock = now;
        three.send_packet(node_addr(1), &Packet::Echo, TrafficKind::Other);
        let mut sent = true;
        while std::mem::take(&mut sent) {
            for (from, to, source) in [(1, 0, 3), (0, 1, 1)] {
                while let Some(transmit) = self.0[from].poll_transmit() {
                    // Key messages are dropped, so that node 3 keeps its key.
                    if transmit.datagram[1] == 1 {
                        sent = true;
                        self.0[to].handle_datagram(now, endpoint(source), &transmit.datagram);
                    }
                }
            }
        }
        self.0[0].rejections() == rejections
    }
}

#[test]
fn accepts_the_previous_key_briefly_and_never_after_a_removal() {
    let now = Duration::from_secs(1);
    let mut two = LinkedEngines::linked(now);
    assert!(two.accepts_datagram_of_node_3(now));
    two.0[0].rotate_key(now, None).unwrap();
    assert!(two.accepts_datagram_of_node_3(now + PREVIOUS_KEY_LIFETIME / 2));
    assert!(!two.accepts_datagram_of_node_3(now + PREVIOUS_KEY_LIFETIME));

    let mut two = LinkedEngines::linked(now);
    assert!(two.accepts_datagram_of_node_3(now));
    two.0[0].remove_member(now, node_addr(2)).unwrap();
    assert_ne!(two.0[0].keys().key.id, 1);
    assert!(!two.accepts_datagram_of_node_3(now));
    assert!(two.0[0].rejections().previous_key > 0);
}

/// A node with only the cluster key can claim to be a member. It receives nothing but the messages that make a link.
#[test]
fn the_cluster_key_alone_does_not_make_a_member() {
    let now = Duration::from_secs(1);
    let mut engine = engine_with_removed_member();
    while engine.poll_transmit().is_some() {}
    let sealer = Sealer::new(CLUSTER, &first_cluster_key(), node_id(3));
    let request = Packet::Message(GossipMessage::RosterDigest {
        id: 1,
        from: 1,
        to: u16::MAX,
        entries: Vec::new(),
    });
    let public_key = *entry(3).public_key.as_bytes();
    let token = [1; 16];
    let hello = Packet::Hello { public_key, token };
    for (number, packet) in [(0, hello), (1, request)] {
        let mut plaintext = 3_u16.to_be_bytes().to_vec();
        plaintext.extend_from_slice(&public_key[..4]);
        plaintext.extend_from_slice(&u64::to_be_bytes(number));
        plaintext.extend_from_slice(&[0; 8]);
        plaintext.extend_from_slice(&encode(&packet));
        let mut rng = StdRng::seed_from_u64(number);
        let datagram = sealer.seal(&plaintext, &node_id(1), &mut rng);
        engine.handle_datagram(now, endpoint(66), &datagram);
        while let Some(transmit) = engine.poll_transmit() {
            let answer = sealer.open(&transmit.datagram, now).unwrap().plaintext;
            let (.., content) = super::links::split_header(&answer).unwrap();
            let packets = crate::wire::decode_packets(content).unwrap();
            let [Packet::Hello { .. } | Packet::Welcome { .. }] = packets[..] else {
                panic!("{packets:?}");
            };
        }
    }
    assert_eq!(engine.verified_endpoint(node_addr(3)), None);
}

/// Copies of a running virtual machine have the same random numbers.
#[test]
fn reseeded_copies_of_a_node_make_different_keys() {
    let now = Duration::from_secs(1);
    let next_key = |fresh: Option<u8>| {
        let mut copy = engine_with_removed_member();
        if let Some(fresh) = fresh {
            copy.reseed(&[fresh; 32]);
        }
        copy.rotate_key(now, None).unwrap();
        copy.keys().key.key
    };
    assert_eq!(next_key(None), next_key(None));
    assert_ne!(next_key(Some(1)), next_key(Some(2)));
    assert_ne!(next_key(Some(1)), next_key(None));
}
