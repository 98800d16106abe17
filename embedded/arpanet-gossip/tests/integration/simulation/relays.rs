//! Members without a direct path. The nodes 1 and 3 are the pair.

use arpanet_core::transport::relayed_node;

use crate::simulation::world::*;

fn start(seed: u64, count: u16) -> GossipWorld {
    let mut world = GossipWorld::with_joined(seed, count).with_relays();
    world.run_until(secs(2), "located", GossipWorld::all_located);
    world
}

/// Returns for both ends whether they use the relay. Fails unless they reach each other.
#[track_caller]
fn paths(world: &GossipWorld) -> [bool; 2] {
    [(1, 3), (3, 1)].map(|(at, of)| {
        let member = &world.hosts[&at].members[&addr(of)];
        assert!(member.reachable, "{at} sees {member:?}");
        member.is_relayed
    })
}

#[test]
fn a_cut_pair_stays_reachable_and_returns_to_the_direct_path() {
    for seed in 0..20 {
        let mut world = start(seed, 3);
        match seed % 2 {
            0 => world.cut(1, 3),
            _ => world.cut_one_way(1, 3),
        }
        world.run_until(ms(1_400), "relayed", |world| paths(world) == [true; 2]);
        for _ in 0..600 {
            world.run(ms(100));
            assert_eq!(paths(&world), [true; 2]);
        }
        let operation = world.publish(1, "web", "1");
        assert_eq!(world.wait_for_acks(1, operation), []);
        world.heal();
        world.run_until(secs(10), "direct", |world| paths(world) == [false; 2]);
        assert!(world.all_located() && world.down_count() == 0);
    }
}

#[test]
fn a_path_that_keeps_failing_is_not_used() {
    let mut world = start(1, 3);
    let mut returns = 0;
    for _ in 0..30 {
        world.cut(1, 3);
        world.run(secs(3));
        world.heal();
        world.run(secs(4));
        returns += usize::from(paths(&world) != [true; 2]);
    }
    assert!(returns <= 3, "{returns}");
    world.run_until(secs(25), "direct", |world| paths(world) == [false; 2]);
}

#[test]
fn neither_a_stall_nor_some_loss_leads_to_a_relay() {
    for seed in 0..20 {
        let mut world = start(seed, 3);
        world.loss = 0.03;
        for _ in 0..10 {
            world.stall(3, ms(900));
            for _ in 0..100 {
                world.run(ms(50));
                assert_eq!(paths(&world), [false; 2]);
            }
        }
        world.loss = 0.0;
        world.run(secs(3));
        world.is_recording = true;
        world.run(secs(5));
        assert!(!world.recording.is_empty());
        assert_eq!(
            world
                .recording
                .iter()
                .find_map(|(_, to, _)| relayed_node(*to)),
            None
        );
    }
}

#[test]
fn a_pair_connects_after_both_have_restarted_and_stores_no_relayed_address() {
    for seed in 0..10 {
        let mut world = start(seed, 3);
        world.cut(1, 3);
        world.run(secs(2));
        [1, 3].into_iter().for_each(|node| world.kill(node));
        world.run(secs(seed));
        [1, 3].into_iter().for_each(|node| world.restart(node));
        let is_relayed = |world: &GossipWorld| {
            [(1, 3), (3, 1)]
                .iter()
                .all(|(at, of)| world.hosts[at].members[&addr(*of)].is_relayed)
        };
        world.run_until(secs(5), "relayed", |world| {
            world.all_alive() && is_relayed(world)
        });
        assert_eq!(paths(&world), [true; 2]);
        let stored = (1..=3).flat_map(|at| world.engine(at).state().endpoints.into_values());
        let mut all = stored.chain(world.observed_endpoints().into_values().flatten());
        assert_eq!(all.find_map(relayed_node), None);
    }
}

#[test]
fn a_probe_on_request_finds_the_cut_in_a_large_cluster() {
    let mut world = GossipWorld::converged(1, 100, 0).with_relays();
    world.cut(1, 3);
    world.call(1, |engine, now| engine.probe(now, addr(3)));
    world.run(secs(1));
    assert_eq!(paths(&world), [true; 2]);
}

#[test]
fn a_pair_that_has_lost_its_only_relay_takes_the_repaired_path() {
    for seed in 0..5 {
        let mut world = start(seed, 3);
        world.cut(1, 3);
        world.run(secs(60));
        world.kill(2);
        world.heal();
        world.run_until(secs(10), "direct", |world| {
            let is_direct = |(at, of): (u16, u16)| {
                world.hosts[&at]
                    .members
                    .get(&addr(of))
                    .is_some_and(|it| it.reachable && !it.is_relayed)
            };
            [(1, 3), (3, 1)].into_iter().all(is_direct)
        });
    }
}
