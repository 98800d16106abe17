//! A malicious member among correct ones. It has the cluster key.

use arpanet_gossip::engine::byzantine::FalseUpdate;

use crate::simulation::world::*;

const NODES: u16 = 8;
const ATTACKER: u16 = 8;
const VICTIM: u16 = 3;

fn cluster(seed: u64) -> GossipWorld {
    let mut world = GossipWorld::with_joined(seed, NODES);
    world.publish(VICTIM, "web", "1");
    world.wait_until_alive_with_record(secs(5), VICTIM, "web", "1");
    world.run(secs(10));
    world
}

fn send_false_update(world: &mut GossipWorld, to: u16, update: FalseUpdate) {
    world.call(ATTACKER, |engine, now| {
        engine.send_false_update(now, addr(to), addr(VICTIM), update);
    });
}

fn victim_incarnation(world: &GossipWorld) -> u64 {
    world.engine(VICTIM).incarnation_of(addr(VICTIM)).unwrap()
}

#[test]
fn false_incarnations_take_no_member_down() {
    let high = [1 << 21, (1 << 53) - 1, 1 << 53, u64::MAX - 1, u64::MAX];
    for (seed, incarnation) in high.into_iter().enumerate() {
        let mut world = cluster(seed as u64);
        let before = (victim_incarnation(&world), world.down_count());
        let idle = world.datagram_rate(secs(10));
        for update in [
            FalseUpdate::Down(incarnation),
            FalseUpdate::Alive(incarnation),
        ] {
            for to in 1..ATTACKER {
                send_false_update(&mut world, to, update);
            }
            world.run(secs(1));
        }
        assert_eq!(
            (victim_incarnation(&world), world.down_count()),
            before,
            "{incarnation}"
        );
        let after = world.datagram_rate(secs(10));
        assert!(after <= idle + idle / 5, "{idle} and {after} datagrams/s");
        world.publish(VICTIM, "web", "2");
        world.wait_for_record(secs(1), VICTIM, "web", "2");
        // Real failures are still detected.
        world.kill(VICTIM);
        world.wait_until_down(secs(4), &[1, 2, 4, 5, 6, 7], VICTIM);
    }
}

/// In a large cluster, most nodes have no links and know each other only from third members.
#[test]
fn probing_the_subject_ends_a_false_update() {
    let mut world = GossipWorld::converged_without_links(1, 40, 1);
    world.run(secs(1));
    let idle = world.datagram_rate(secs(5));
    let incarnation = 1 << 52;
    for to in (1..=40).filter(|to| *to != ATTACKER) {
        send_false_update(&mut world, to, FalseUpdate::Down(incarnation));
    }
    world.run(secs(5));
    world.run_until(secs(5), "alive again", |world| world.all_count_alive());
    let wrong = (1..=40).filter(|at| {
        let known = world.engine(*at).incarnation_of(addr(VICTIM));
        known == Some(incarnation)
    });
    assert_eq!(wrong.count(), 0);
    let after = world.datagram_rate(secs(5));
    assert!(after <= idle + idle / 2, "{idle} and {after} datagrams/s");
}

/// Any member can suspect another one (SWIM), which refutes the suspicion.
#[test]
fn a_member_refutes_false_reports_of_its_failure() {
    let mut world = cluster(20);
    let idle = world.datagram_rate(secs(10));
    for _ in 0..5 {
        let current = victim_incarnation(&world);
        for to in 1..ATTACKER {
            send_false_update(&mut world, to, FalseUpdate::Down(current));
        }
        world.run(ms(10));
        world.wait_until_all_alive(secs(1));
    }
    world.run(secs(3));
    let after = world.datagram_rate(secs(10));
    assert!(after <= idle + idle / 5, "{idle} and {after} datagrams/s");
}

#[test]
fn false_ranges_do_not_block_later_records() {
    for published in [1 << 40, (1 << 62) - 1, (1 << 63) - 1] {
        let mut world = cluster(30);
        for to in 1..ATTACKER {
            send_false_update(&mut world, to, FalseUpdate::PublishedUpTo(published));
        }
        world.run(secs(1));
        world.publish(VICTIM, "web", "2");
        world.wait_for_record(secs(1), VICTIM, "web", "2");
    }
}

/// A copy of a node's disk has the keys of all its links, so a link does not prove the owner of a record.
#[test]
fn invalid_signatures_count_not_even_from_their_owner_and_block_no_other_records() {
    let (witness, attacker, correct, absent) = (1, 2, 3, 4);
    let mut world = GossipWorld::connected(1, 4);
    world.run(secs(5));
    world.kill(absent);
    world.call(attacker, |engine, _| engine.sign_with_wrong_key());
    world.publish(attacker, "key/0", "forged");
    world.publish(correct, "web", "1");
    world.run(secs(5));

    world.kill(correct);
    world.restart(absent);
    world.run(secs(60));
    assert!(world.record(absent, correct, "web").is_some());
    for node in [witness, absent] {
        assert!(world.record(node, attacker, "key/0").is_none());
    }
}
