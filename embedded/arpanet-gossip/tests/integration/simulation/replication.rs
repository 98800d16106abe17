//! Replication of records and the traffic that it causes.

use crate::simulation::world::*;

#[test]
fn replicates_a_change_within_ten_milliseconds() {
    for seed in 0..20 {
        let mut world = GossipWorld::with_joined(seed, 3);
        world.wait_until_all_alive(secs(2));
        for round in 0..5 {
            let value = round.to_string();
            let operation = world.publish(2, "web", &value);
            world.run(ms(10));
            assert!(world.is_replicated(2, "web", &value), "seed {seed}");
            assert_eq!(world.wait_for_acks(2, operation), []);
            world.run(ms(130));
        }
        world.call(2, |engine, now| engine.retract(now, "web"));
        world.run(ms(10));
        assert!((1..=3).all(|at| world.record(at, 2, "web").is_none()));
    }
}

#[test]
fn the_delay_of_retries_follows_the_round_trip_time() {
    let mut world = GossipWorld::connected(1, 2);
    let datagrams_of_hundred_writes = |world: &mut GossipWorld| {
        let before = world.engine(1).traffic().changes.datagrams;
        for value in 0..100 {
            world.publish(1, "web", &value.to_string());
            world.run(ms(300));
        }
        world.engine(1).traffic().changes.datagrams - before
    };
    world.delay = (ms(45), ms(50));
    let datagrams = datagrams_of_hundred_writes(&mut world);
    assert!(datagrams <= 120, "{datagrams}");
    world.delay = (ms(1), ms(2));
    assert_eq!(datagrams_of_hundred_writes(&mut world), 100);

    world.cut(1, 2);
    world.publish(1, "web", "lost");
    world.run(ms(10));
    assert!(!world.is_replicated(1, "web", "lost"));
    world.heal();
    world.run(ms(20));
    assert!(world.is_replicated(1, "web", "lost"));
}

#[test]
fn twenty_five_joined_nodes_converge_within_a_second() {
    let mut world = GossipWorld::with_joined(1, 25);
    world.wait_until_all_alive(secs(1));
    let operation = world.publish(25, "web", "1");
    world.run(ms(20));
    assert!(world.is_replicated(25, "web", "1"));
    assert_eq!(world.wait_for_acks(25, operation), []);
    // The last node has received all earlier records.
    world.publish(1, "early", "1");
    world.join(26, 3);
    assert!(world.record(26, 1, "early").is_some() && world.record(26, 25, "web").is_some());
}

#[test]
fn replicates_a_large_record_despite_packet_loss() {
    for seed in 0..5 {
        let mut world = GossipWorld::with_joined(seed, 3);
        world.wait_until_all_alive(secs(2));
        world.loss = 0.2;
        let large = "x".repeat(16 * 1024);
        world.publish(1, "large", &large);
        world.publish(2, "small", "1");
        world.run_until(secs(10), "replicated", |world| {
            world.is_replicated(1, "large", &large) && world.is_replicated(2, "small", "1")
        });
    }
}

#[test]
fn a_starting_node_has_all_records_before_it_is_ready() {
    let mut world = GossipWorld::connected(3, 4);
    let value = "x".repeat(100);
    for number in 0..300 {
        world.publish(1, &format!("key/{number}"), &value);
    }
    world.run_until(secs(2), "replicated", |world| {
        (0..300).all(|number| world.is_replicated(1, &format!("key/{number}"), &value))
    });
    world.kill(4);
    world.run(secs(5));
    world.restart(4);
    world.wait_until_ready(secs(2), 4);
    assert_eq!(world.hosts[&4].is_synced, Some(true));
    assert_eq!(world.hosts[&4].records.len(), 300);
}

#[test]
fn replicates_changes_made_during_a_cut() {
    for seed in 0..5 {
        let mut world = GossipWorld::with_roster(seed, 4, ms(1));
        world.publish(1, "old", "1");
        world.wait_until_alive_with_record(secs(2), 1, "old", "1");
        world.isolate(&[4]);
        // The partition is not detected yet, so the operation finishes without node 4.
        let operation = world.publish(1, "new", "1");
        assert_eq!(world.wait_for_acks(1, operation), [addr(4)]);
        world.call(1, |engine, now| engine.retract(now, "old"));
        world.run(secs(4));
        world.publish(4, "inside", "1");
        world.heal();
        world.run_until(secs(2), "synchronized", |world| {
            world.is_replicated(1, "new", "1")
                && world.record(4, 1, "old").is_none()
                && world.is_replicated(4, "inside", "1")
        });
    }
}

#[test]
fn retracted_records_stay_removed_when_their_owner_returns() {
    for seed in 0..40 {
        let mut world = GossipWorld::with_roster(seed, 4, ms(1));
        world.publish(3, "old", "1");
        world.wait_until_alive_with_record(secs(2), 3, "old", "1");
        world.isolate(&[2]);
        world.run(secs(4));
        world.call(3, |engine, now| engine.retract(now, "old"));
        world.run(secs(1));
        world.kill(3);
        // Node 3 returns before node 2 has learned of the removal from others.
        world.heal();
        world.cut(1, 2);
        world.cut(4, 2);
        world.restart(3);
        world.run_until(secs(5), "removed", |world| {
            (1..=4).all(|at| world.record(at, 3, "old").is_none())
        });
    }
}

#[test]
fn nodes_that_start_together_converge_within_a_second() {
    for seed in 0..5 {
        let mut world = GossipWorld::with_roster(seed, 8, ms(0));
        for index in 1..=8 {
            world.publish(index, "node", &index.to_string());
        }
        world.run_until(ms(1_000), "replicated", |world| {
            world.all_alive()
                && (1..=8).all(|index| world.is_replicated(index, "node", &index.to_string()))
        });
    }
}

/// Returns the datagrams and bytes that each running node sends per second.
fn traffic_rates(world: &mut GossipWorld) -> Vec<(u64, u64)> {
    let sent = |world: &GossipWorld| -> Vec<(u64, u64)> {
        let hosts = world.hosts.values().filter(|host| host.engine.is_some());
        hosts
            .map(|host| (host.sent_datagrams, host.sent_bytes))
            .collect()
    };
    let before = sent(world);
    world.run(secs(10));
    let after = sent(world);
    let pairs = before.into_iter().zip(after);
    pairs
        .map(|(before, after)| ((after.0 - before.0) / 10, (after.1 - before.1) / 10))
        .collect()
}

#[test]
fn an_idle_cluster_only_probes() {
    let mut world = GossipWorld::with_joined(6, 12);
    world.publish(1, "web", "1");
    world.run(secs(10));
    for (datagrams, bytes) in traffic_rates(&mut world) {
        // Seven probes per second, as many answers, and occasional anti-entropy.
        assert!(datagrams < 25, "{datagrams} datagrams a second");
        assert!(bytes < 3_000, "{bytes} bytes a second");
    }
}

#[test]
fn traffic_returns_to_idle_after_faults() {
    let mut world = GossipWorld::with_joined(8, 5);
    world.publish(5, "web", "1");
    world.wait_until_all_alive(secs(2));
    world.isolate(&[2]);
    world.run(secs(4));
    world.publish(2, "web", "2");
    world.heal();
    world.wait_until_all_alive(secs(2));
    world.kill(5);
    world.run(secs(4));
    world.join(6, 1);
    world.kill(4);
    world.run(secs(1));
    world.restart(4);
    world.run(secs(20));
    assert!(world.all_alive());
    for (datagrams, bytes) in traffic_rates(&mut world) {
        // The same, and five announcements per second to the dead node.
        assert!(datagrams < 30, "{datagrams} datagrams a second");
        assert!(bytes < 3_500, "{bytes} bytes a second");
    }
}

#[test]
fn an_idle_node_wakes_only_for_its_probes() {
    let mut world = GossipWorld::with_joined(1, 3);
    world.run(secs(10));
    let before = world.hosts[&1].wake_count;
    world.run(secs(15));
    // 100 probes, and at most one anti-entropy round.
    let wake_count = world.hosts[&1].wake_count - before;
    assert!((100..=105).contains(&wake_count), "{wake_count}");
}
