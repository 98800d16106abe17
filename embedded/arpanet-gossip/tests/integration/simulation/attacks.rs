//! Replayed, forwarded, damaged and foreign datagrams, and removed nodes.

use arpanet_core::ErrorKind;
use arpanet_core::admission::Membership;
use arpanet_core::discovery::MemberState;
use arpanet_core::roster::{ClusterId, Roster};
use arpanet_gossip::engine::GossipEvent;
use arpanet_gossip::{GossipConfig, GossipEngine, GossipState};
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::simulation::world::*;

/// Creates a cluster of three nodes and records some of its traffic.
fn cluster_with_recording(seed: u64) -> GossipWorld {
    let mut world = GossipWorld::new(seed);
    world.is_recording = true;
    world.start(1, Roster::from_iter([entry(1)]));
    world.join(2, 1);
    world.join(3, 1);
    world.publish(2, "web", "secret words");
    world.wait_until_alive_with_record(secs(2), 2, "web", "secret words");
    world.run(secs(1));
    world.is_recording = false;
    world
}

/// Creates an engine outside of any simulated network.
fn standalone_engine(membership: &Membership) -> GossipEngine {
    let key = signing_key(membership.local_node.node.index());
    let (config, state) = (GossipConfig::default(), GossipState::default());
    GossipEngine::new(config, membership, &key, &state, ms(0), [0; 32]).unwrap()
}

#[test]
fn datagrams_contain_no_clear_text() {
    let world = cluster_with_recording(1);
    assert!(world.recording.len() > 50);
    for (_, _, datagram) in &world.recording {
        assert_eq!(datagram[0], arpanet_gossip::MAGIC);
        for plain in [&b"secret words"[..], b"web", b"node2"] {
            assert!(!datagram.windows(plain.len()).any(|part| part == plain));
        }
    }
}

#[test]
fn counts_and_ignores_damaged_datagrams() {
    let mut world = cluster_with_recording(2);
    let mut rng = StdRng::seed_from_u64(2);
    let captured = world.recording.clone();
    let (members, records) = (
        world.hosts[&1].members.clone(),
        world.hosts[&1].records.clone(),
    );
    for (from, _, mut datagram) in captured.iter().cloned().cycle().take(2_000) {
        match rng.random_range(0..4) {
            0 => {
                let at = rng.random_range(0..datagram.len());
                datagram[at] ^= 1 << rng.random_range(0..8);
            }
            1 => datagram.truncate(rng.random_range(0..datagram.len())),
            2 => datagram.push(rng.random()),
            _ => rng.fill(&mut datagram[..]),
        }
        let before = world.engine(1).rejections();
        world.call(1, |engine, now| {
            engine.handle_datagram(now, from, &datagram)
        });
        assert_ne!(world.engine(1).rejections(), before, "{datagram:?}");
    }
    assert_eq!(world.hosts[&1].members, members);
    assert_eq!(world.hosts[&1].records, records);
    world.publish(2, "web", "2");
    world.run(ms(50));
    assert!(world.is_replicated(2, "web", "2"));
}

proptest! {
    #[test]
    fn arbitrary_datagrams_cause_no_panic(datagrams in prop::collection::vec(
        prop::collection::vec(any::<u8>(), 0..300), 0..20,
    )) {
        let membership = membership(entry(1), Roster::from_iter([entry(1), entry(2)]));
        let mut engine = standalone_engine(&membership);
        let [a, b, c, d] = arpanet_gossip::cluster_tag(&CLUSTER);
        for (index, mut datagram) in datagrams.into_iter().enumerate() {
            if index % 2 == 0 && datagram.len() > 10 {
                // A valid header passes the first checks.
                datagram[..6].copy_from_slice(&[0xA2, 1, a, b, c, d]);
                datagram[6..10].copy_from_slice(&1u32.to_be_bytes());
            }
            engine.handle_datagram(ms(1), endpoint(2), &datagram);
        }
        let rejections = engine.rejections();
        prop_assert_eq!(rejections.replayed + rejections.records, 0);
    }
}

/// The index of an address that no node uses.
const ATTACKER: u16 = 66;

/// Returns all state that a replay could change.
fn observable_state(world: &GossipWorld) -> impl PartialEq + std::fmt::Debug + use<> {
    let of = |at: u16| {
        let host = &world.hosts[&at];
        (host.members.clone(), host.records.clone(), host.down_count)
    };
    let keys = |at: u16| world.engine(at).keys();
    let roster = |at: u16| world.engine(at).roster().clone();
    let running = world.running();
    let all = |at: u16| (of(at), keys(at), roster(at));
    running.into_iter().map(all).collect::<Vec<_>>()
}

#[test]
fn replayed_datagrams_change_nothing() {
    for restarted in [None, Some(1), Some(2)] {
        let mut world = cluster_with_recording(3);
        let captured = world.recording.clone();
        world.call(2, |engine, now| engine.retract(now, "web"));
        world.publish(3, "other", "1");
        world.run(secs(1));
        if let Some(restarted) = restarted {
            // The restarted node has lost its replay windows, and others continue with its earlier records.
            world.kill(restarted);
            world.run(ms(200));
            world.restart(restarted);
            world.run(secs(4));
        }
        world.run_until(secs(2), "located", GossipWorld::all_located);
        let before = observable_state(&world);
        for (from, _, datagram) in captured {
            for to in 1..=3 {
                for from in [from, endpoint(ATTACKER)] {
                    world.inject(from, endpoint(to), datagram.clone());
                }
            }
            world.run(ms(1));
        }
        assert_eq!(observable_state(&world), before);
        world.run(secs(3));
        assert_eq!(observable_state(&world), before);
        assert!(world.all_located() && world.all_alive());
        assert!((1..=3).all(|at| world.record(at, 2, "web").is_none()));
        assert!(world.engine(2).rejections().replayed > 0);
        let rejections = world.engine(2).rejections();
        assert!(
            rejections.not_authentic > 0,
            "datagrams for other receivers: {rejections:?}"
        );
    }
}

#[test]
fn links_despite_a_flood_of_recorded_solicitations() {
    let mut world = GossipWorld::with_joined(5, 2);
    world.run_until(secs(2), "located", GossipWorld::all_located);
    let recorded = [(1, 2), (2, 1)].map(|(from, to)| {
        let datagram = world.call(from, |engine, _| engine.solicitation(addr(to), None));
        (endpoint(to), datagram.unwrap())
    });
    world.kill(1);
    world.run(secs(4));
    world.restart(1);
    let mut attacker = endpoint(ATTACKER);
    for port in 1..=10_000 {
        attacker.set_port(port);
        for (to, datagram) in &recorded {
            world.inject(attacker, *to, datagram.clone());
        }
        world.run(std::time::Duration::from_micros(20));
    }
    assert!(world.all_alive());
}

/// The attacker forwards datagrams immediately and drops the originals.
#[test]
fn forwarded_datagrams_change_no_endpoint() {
    let mut world = cluster_with_recording(8);
    world.run_until(secs(2), "located", GossipWorld::all_located);
    let endpoints = world.observed_endpoints();
    let pair = (endpoint(1), endpoint(3));
    world.rewritten_sources.insert(pair, endpoint(ATTACKER));
    for _ in 0..200 {
        world.run(ms(100));
        assert_eq!(world.observed_endpoints(), endpoints);
    }
    assert!(world.all_alive());
}

#[test]
fn finds_a_moved_node_after_forwarded_datagrams() {
    let mut world = cluster_with_recording(10);
    world.run_until(secs(2), "located", GossipWorld::all_located);
    let pair = (endpoint(1), endpoint(3));
    world.rewritten_sources.insert(pair, endpoint(ATTACKER));
    world.run(secs(2));
    world.rewritten_sources.clear();
    world.move_to(1, endpoint(77));
    world.run_until(secs(2), "located", |world| {
        world.hosts[&3].members[&addr(1)].endpoint == Some(endpoint(77))
    });
}

/// The attacker relays all datagrams, but can't decrypt them.
#[test]
fn restores_the_endpoint_when_a_relay_stops() {
    let mut world = cluster_with_recording(9);
    world.run_until(secs(2), "located", GossipWorld::all_located);
    world.relay(1, 3, endpoint(ATTACKER));
    let seen = |world: &GossipWorld| world.hosts[&3].members[&addr(1)].endpoint;
    world.run_until(secs(5), "relayed", |world| {
        seen(world) == Some(endpoint(ATTACKER))
    });
    world.run(secs(5));
    assert!(world.all_alive());
    world.end_relay(endpoint(ATTACKER));
    world.run_until(secs(5), "located", |world| {
        seen(world) == Some(endpoint(1)) && world.all_alive()
    });
}

#[test]
fn follows_a_running_node_to_a_new_endpoint() {
    for seed in 0..5 {
        let mut world = GossipWorld::with_joined(seed, 4);
        world.run_until(secs(2), "located", GossipWorld::all_located);
        world.move_to(2, endpoint(77));
        // Node 2 learns its own new address later.
        world.run_until(secs(3), "located", |world| {
            let at = |at: u16| world.hosts[&at].members[&addr(2)].endpoint;
            [1, 3, 4].map(at) == [Some(endpoint(77)); 3]
        });
        assert_eq!(world.down_count(), 0);
    }
}

#[test]
fn reports_another_cluster_and_never_merges_with_it() {
    let mut world = cluster_with_recording(4);
    let mut membership = membership(entry(40), Roster::from_iter([entry(40), entry(1)]));
    membership.cluster = ClusterId::from_bytes([8; 16]);
    let mut other = standalone_engine(&membership);
    let mut sent = 0;
    for time in 0..20 {
        other.handle_timer(ms(time * 100));
        while let Some(transmit) = other.poll_transmit() {
            sent += 1;
            world.inject(endpoint(40), transmit.to, transmit.datagram);
        }
        world.run(ms(100));
    }
    assert!(sent > 5);
    assert_eq!(
        world.hosts[&1].other_cluster_events, 1,
        "reported more than once"
    );
    assert!(!world.hosts[&1].members.contains_key(&addr(40)));
    while let Some(event) = other.poll_event() {
        assert!(
            !matches!(&event, GossipEvent::Member(member) if member.node == addr(1) && member.state != MemberState::Down),
            "{event:?}"
        );
    }
}

#[test]
fn rejects_a_node_removed_during_a_cut() {
    let mut world = GossipWorld::with_joined(5, 4);
    world.publish(4, "web", "1");
    world.wait_until_alive_with_record(secs(2), 4, "web", "1");
    let error = world.remove_member(1, 4).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "the node is alive");
    world.isolate(&[4]);
    world.wait_until_down(secs(5), &[1, 2, 3], 4);
    // Node 2 is a client, so other members would reject its signature.
    let error = world.remove_member(2, 4).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    world.remove_member(3, 4).unwrap();
    let is_gone = |world: &GossipWorld| {
        (1..=3)
            .all(|at| world.member_state(at, 4).is_none() && world.record(at, 4, "web").is_none())
    };
    assert!(is_gone(&world));
    world.publish(4, "web", "2");
    world.heal();
    world.run_until(secs(5), "evicted", |world| world.hosts[&4].is_evicted);
    world.run(secs(5));
    assert!(is_gone(&world));

    // Another node gets the address and inherits nothing.
    let mut next = entry(5);
    next.node = addr(4);
    next.generation = 3;
    let operation = world.call(1, |engine, now| engine.admit(now, next.clone()).unwrap());
    world.wait_for_acks(1, operation);
    world.run(secs(1));
    for at in 1..=3 {
        assert_eq!(world.engine(at).roster().holder(addr(4)), Some(&next));
        assert!(world.record(at, 4, "web").is_none());
    }
}
