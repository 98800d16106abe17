//! Admissions with malicious and unresponsive members. Node 1 admits others, node 2 is a client, nodes 3 and 4 are
//! servers.

use super::inbound::SenderStatus;
use super::test_support::*;
use super::*;
use crate::wire::Objection;

const STEP: Duration = Duration::from_millis(50);

/// Creates an engine that sees the other three members alive.
fn engine_with_three_members() -> GossipEngine {
    let mut engine = engine_with(1, roster_with_client(), first_cluster_key());
    report_alive(&mut engine, 0, Duration::ZERO);
    assert_eq!(engine.alive_others().count(), 3);
    engine
}

fn receive(engine: &mut GossipEngine, from: u16, message: GossipMessage) {
    receive_packet(engine, from, Packet::Message(message), Duration::ZERO);
}

/// Reports all other members as alive, as their answers to probes would.
fn report_alive(engine: &mut GossipEngine, incarnation: u16, now: Duration) {
    let member = |node| {
        let id = SwimId::new(node, 1 << 20);
        let member = foca::Member::new(id, incarnation, foca::State::Alive);
        (member, Some(endpoint(node)))
    };
    let members = (2..=4).map(member).collect();
    let packet = Packet::Message(GossipMessage::MembersResponse { members });
    receive_packet(engine, 3, packet, now);
}

/// Admits node 5. The listed members answer with these objections, and the others do not answer.
fn admit(
    engine: &mut GossipEngine,
    objections: impl FnOnce(u64) -> Vec<(u16, Option<Objection>)>,
) -> (Duration, OperationResult) {
    let operation = engine.admit(Duration::ZERO, entry(5)).unwrap();
    let id = engine.proposals().next().unwrap().0;
    for (from, objection) in objections(id) {
        let objection = objection.map(Box::new);
        receive(engine, from, GossipMessage::Ack { id, objection });
    }
    let mut now = Duration::ZERO;
    for incarnation in 1.. {
        while let Some(event) = engine.poll_event() {
            if let GossipEvent::OperationFinished { id: other, result } = event
                && other == operation
            {
                return (now, result);
            }
        }
        now += STEP;
        report_alive(engine, incarnation, now);
        engine.handle_timer(now);
    }
    unreachable!()
}

fn is_admitted(engine: &GossipEngine, result: &OperationResult) -> bool {
    let holder = engine.roster().holder(node_addr(5));
    matches!(result, OperationResult::Completed { .. }) && holder == Some(&entry(5))
}

/// Returns the entry of another node with the address of node 5.
fn conflicting_entry(logical_time: u64) -> RosterEntry {
    let mut rival = entry(6);
    (rival.node, rival.logical_time) = (node_addr(5), logical_time);
    rival
}

/// Returns the objection that the address of node 5 is in use. `signer` signs it in the name of `by`.
fn in_use(by: u16, signer: u16) -> Objection {
    let (entry, key) = (conflicting_entry(1), signing_key(signer));
    Objection::InUse(SignedEntry::sign(&CLUSTER, entry, node_addr(by), &key))
}

/// Like [`in_use`], but objects to proposal `id` with a competing proposal.
fn proposed(logical_time: u64, by: u16, signer: u16, id: u64) -> Objection {
    let (entry, key) = (conflicting_entry(logical_time), signing_key(signer));
    let signed = SignedEntry::sign_objection(&CLUSTER, entry, node_addr(by), &key, id);
    Objection::Proposed(signed)
}

#[test]
fn unresponsive_members_delay_an_admission_by_two_seconds() {
    let mut engine = engine_with_three_members();
    let (duration, result) = admit(&mut engine, |_| Vec::new());
    assert!(is_admitted(&engine, &result), "{result:?}");
    assert!(duration <= Duration::from_secs(2) + STEP, "{duration:?}");
}

#[test]
fn ignores_objections_without_evidence() {
    type FalseObjection = dyn Fn(u64) -> Objection;
    let cases: [(&str, &FalseObjection); 7] = [
        ("signed by a client", &|_| in_use(2, 2)),
        ("signed by a client in the name of a server", &|_| {
            in_use(3, 2)
        }),
        ("no conflict", &|_| {
            let other = SignedEntry::sign(&CLUSTER, entry(7), node_addr(3), &signing_key(3));
            Objection::InUse(other)
        }),
        ("proposed by a client", &|id| proposed(1, 2, 2, id)),
        ("proposed by a client in the name of a server", &|id| {
            proposed(1, 3, 2, id)
        }),
        ("an objection to another proposal", &|id| {
            proposed(1, 3, 3, id ^ 1)
        }),
        (
            "a proposal in place of an entry",
            &|id| match proposed(1, 3, 3, id) {
                Objection::Proposed(signed) | Objection::InUse(signed) => Objection::InUse(signed),
            },
        ),
    ];
    for (what, objection) in cases {
        let mut engine = engine_with_three_members();
        let (_, result) = admit(&mut engine, |id| {
            vec![(2, Some(objection(id))), (3, None), (4, None)]
        });
        assert!(is_admitted(&engine, &result), "{what}: {result:?}");
    }
}

#[test]
fn proposals_of_clients_block_no_admission() {
    let mut engine = engine_with_three_members();
    let proposal = GossipMessage::Propose {
        id: 7,
        entry: Box::new(conflicting_entry(0)),
    };
    receive(&mut engine, 2, proposal);
    let (_, result) = admit(&mut engine, |_| Vec::new());
    assert!(is_admitted(&engine, &result), "{result:?}");
}

#[test]
fn proposals_of_clients_do_not_affect_precedence() {
    let mut engine = engine_with_three_members();
    let entry = Box::new(conflicting_entry(6));
    let proposal = GossipMessage::Propose { id: 7, entry };
    receive(&mut engine, 2, proposal);
    let (_, result) = admit(&mut engine, |id| vec![(3, Some(proposed(6, 3, 3, id)))]);
    assert!(is_admitted(&engine, &result), "{result:?}");
}

/// The node has the address of a member, but another identity.
#[test]
fn ignores_acknowledgements_of_non_members() {
    let mut engine = engine_with_three_members();
    engine.admit(Duration::ZERO, entry(5)).unwrap();
    let id = engine.proposals().next().unwrap().0;
    for status in [SenderStatus::NonMember, SenderStatus::Member] {
        assert_eq!(engine.proposals().count(), 1);
        for from in 2..=4 {
            let sender = (&node_id(from)).into();
            let objection = None;
            let packet = Packet::Message(GossipMessage::Ack { id, objection });
            engine.handle_packet(sender, status, endpoint(from), packet, Duration::ZERO);
        }
    }
    assert_eq!(engine.proposals().count(), 0);
}

#[test]
fn rejects_an_admission_on_evidence_of_a_conflict() {
    let (duration, result) = admit(&mut engine_with_three_members(), |_| {
        vec![(2, Some(in_use(3, 3)))]
    });
    let OperationResult::Rejected(error) = result else {
        panic!("{result:?}");
    };
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert!(duration <= STEP, "the rejection took {duration:?}");
}

#[test]
fn resolves_concurrent_proposals_alike_on_both_sides() {
    // Node 5 was proposed at logical time 5.
    for (logical_time, agreed, admitted) in [(4, false, false), (6, false, true), (6, true, false)]
    {
        let mut engine = engine_with_three_members();
        if agreed {
            let entry = Box::new(conflicting_entry(logical_time));
            receive(&mut engine, 3, GossipMessage::Propose { id: 7, entry });
        }
        let (_, result) = admit(&mut engine, |id| {
            vec![(3, Some(proposed(logical_time, 3, 3, id)))]
        });
        assert_eq!(
            is_admitted(&engine, &result),
            admitted,
            "{logical_time}: {result:?}"
        );
        if let OperationResult::Rejected(error) = result {
            assert_eq!(error.kind(), ErrorKind::Conflict);
        }
    }
}

#[test]
fn applies_a_removal_that_arrives_before_its_signer() {
    let mut engine = engine_with_three_members();
    let removal = roster_with_client().remove(node_addr(4)).unwrap().clone();
    let entries = [(removal.clone(), 6), (entry(6), 5), (entry(5), 3)].map(|(entry, signer)| {
        SignedEntry::sign(&CLUSTER, entry, node_addr(signer), &signing_key(signer))
    });
    let entries = entries.into();
    receive(&mut engine, 3, GossipMessage::Roster { id: 1, entries });
    let mut events = std::iter::from_fn(|| engine.poll_event());
    assert!(events.any(|event| matches!(event, GossipEvent::Roster(entry) if entry == removal)));
}
