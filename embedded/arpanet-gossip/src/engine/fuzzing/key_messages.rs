//! Fuzzes the messages that transfer the cluster key.

use arpanet_core::admission::ClusterKeys;

use super::super::test_support::*;
use super::super::*;
use crate::key_messages::{GrantedKey, KeyMessage, KeyPrecedence, KeyRequest};
use crate::wire::{MAX_DATAGRAM_BYTES, decode};

/// An input for the engine of node 1. Node 2 is a client, node 3 a server, node 4 was removed, and node 5 is unknown.
#[derive(Deserialize)]
enum KeyStep {
    /// A key message with an arbitrary body.
    AnyBytes(Vec<u8>),
    /// A request in the name of `node`.
    RequestReceived {
        signer: u8,
        node: u16,
        precedence: KeyPrecedence,
    },
    /// A key grant in the name of `from`. The recipient and the encryption may not match.
    GrantReceived {
        signer: u8,
        from: u16,
        to: u16,
        sealed_to: u8,
        granted_key: GrantedKey,
    },
    KeyRotated,
    NodeRemoved(u8),
    /// Milliseconds of virtual time.
    TimePassed(u16),
}

/// Runs steps that are encoded with postcard, and checks these rules:
///
/// - The key changes only if this node rotates it, or if a server grants a key with a higher precedence.
/// - This node grants its key only to members, and password verifiers only to servers.
/// - It grants no key that covers removals that it does not know.
pub fn key_messages(steps: &[u8]) {
    let Some(steps) = decode::<Vec<KeyStep>>(steps) else {
        return;
    };
    let mut engine = engine_with_removed_member();
    let mut now = Duration::ZERO;
    for step in steps {
        now += Duration::from_millis(7);
        let before = engine.keys();
        let permission = run_step(&mut engine, &mut now, step);
        let after = engine.keys();
        if after != before {
            assert!(
                permission.is_some(),
                "the key was changed without permission"
            );
            assert!(after.key == before.key || after.key.precedence() > before.key.precedence());
            if let Some(Some(granted)) = permission {
                assert_eq!(after.key, granted.key);
                assert!(
                    after.password_verifier == before.password_verifier
                        || after.password_verifier == granted.password_verifier
                );
            }
        }
        check_sent_messages(&mut engine, [&before, &after]);
        engine.handle_timer(now);
        let later = engine.keys();
        assert!(later == after || later.key.precedence() > after.key.precedence());
        check_sent_messages(&mut engine, [&after, &later]);
        while engine.poll_event().is_some() {}
    }
}

/// Returns whether the step may change the key: `None` if not, `Some(None)` for a rotation, and `Some(Some(_))` for a
/// granted key.
#[allow(clippy::option_option, reason = "used by one caller only")]
fn run_step(
    engine: &mut GossipEngine,
    now: &mut Duration,
    step: KeyStep,
) -> Option<Option<GrantedKey>> {
    match step {
        KeyStep::AnyBytes(bytes) => {
            let mut datagram = vec![crate::seal::MAGIC, 2];
            datagram.extend_from_slice(&crate::cluster_tag(&CLUSTER));
            datagram.extend_from_slice(&bytes);
            engine.handle_datagram(*now, endpoint(9), &datagram);
            None
        }
        KeyStep::RequestReceived {
            signer,
            node,
            precedence,
        } => {
            let request =
                KeyRequest::sign(&CLUSTER, node, precedence, &signing_key(node_index(signer)));
            deliver(engine, *now, &KeyMessage::Request(request));
            None
        }
        KeyStep::GrantReceived {
            signer,
            from,
            to,
            sealed_to,
            granted_key: content,
        } => {
            let [signer, sealed_to] = [signer, sealed_to].map(node_index);
            let grant = sign_grant((from, to), signer, &entry(sealed_to).public_key, &content)?;
            let granter = NodeAddr::from_index(from).and_then(|from| engine.roster().holder(from));
            let is_allowed = granter.is_some_and(|granter| granter.role.admits())
                && from == signer
                && [to, sealed_to] == [1, 1];
            deliver(engine, *now, &KeyMessage::Grant(grant));
            is_allowed.then_some(Some(content))
        }
        KeyStep::KeyRotated => {
            let before = engine.keys();
            if engine.rotate_key(*now, None).is_ok() {
                assert_ne!(
                    engine.keys().key,
                    before.key,
                    "the rotation succeeded without a new key"
                );
            }
            Some(None)
        }
        KeyStep::NodeRemoved(node) => {
            let _ = engine.remove_member(*now, node_addr(node_index(node)));
            Some(None)
        }
        KeyStep::TimePassed(time) => {
            *now += Duration::from_millis(time.into());
            None
        }
    }
}

fn node_index(number: u8) -> u16 {
    u16::from(number % 5) + 1
}

fn deliver(engine: &mut GossipEngine, now: Duration, message: &KeyMessage) {
    let datagram = message.to_datagram(crate::cluster_tag(&CLUSTER));
    engine.handle_datagram(now, endpoint(9), &datagram);
}

/// Checks the messages that were sent while the key changed from the first to the second one.
fn check_sent_messages(engine: &mut GossipEngine, both_keys: [&ClusterKeys; 2]) {
    while let Some(Transmit { datagram, .. }) = engine.poll_transmit() {
        assert!(datagram.len() <= MAX_DATAGRAM_BYTES);
        if !KeyMessage::is_key_message(&datagram, crate::cluster_tag(&CLUSTER)) {
            continue;
        }
        let Some(KeyMessage::Grant(grant)) = KeyMessage::from_datagram(&datagram) else {
            continue;
        };
        assert!(grant.from == 1 && grant.is_signed_by(&CLUSTER, &entry(1).public_key));
        let Some(recipient) = engine.roster().holder(node_addr(grant.to)) else {
            panic!("a key was granted to {}, which is not a member", grant.to);
        };
        let Some(content) = grant.open(&CLUSTER, &signing_key(grant.to)) else {
            panic!("{} can't decrypt the granted key", grant.to);
        };
        let Some(keys) = both_keys.into_iter().find(|keys| keys.key == content.key) else {
            panic!("the granted key is not that of this node");
        };
        assert!(keys.key.removal_count <= engine.roster().removal_count());
        let may_admit = recipient.role.admits();
        assert_eq!(
            content.password_verifier,
            keys.password_verifier.clone().filter(|_| may_admit)
        );
    }
}
