//! Crashes, partitions, stalls, address changes and restarts.

use std::time::Duration;

use arpanet_core::discovery::MemberState;

use crate::simulation::world::*;

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

#[test]
fn suspends_a_cut_node_in_three_seconds_and_restores_it_in_one() {
    let (mut suspended_after, mut restored_after) = (Vec::new(), Vec::new());
    for seed in 0..20 {
        let mut world = GossipWorld::with_joined(seed, 3);
        world.publish(3, "web", "1");
        world.wait_until_alive_with_record(secs(2), 3, "web", "1");
        world.run(ms(500 + 37 * seed));
        world.isolate(&[3]);
        suspended_after.push(world.run_until(secs(5), "suspended", |world| {
            world.is_suspended(1, 3) && world.is_suspended(2, 3)
        }));
        world.run(secs(1));
        world.heal();
        restored_after.push(world.run_until(secs(2), "restored", |world| {
            world.all_alive() && world.is_restored(1, 3) && world.is_restored(2, 3)
        }));
    }
    assert!(
        median(suspended_after.clone()) <= secs(3),
        "{suspended_after:?}"
    );
    assert!(
        median(restored_after.clone()) <= secs(1),
        "{restored_after:?}"
    );
}

#[test]
fn suspicions_end_after_a_cut() {
    for seed in 0..20 {
        let mut world = GossipWorld::connected(seed, 3);
        world.run(secs(1));
        world.isolate(&[2]);
        // The partition heals while node 2 considers one member down and still suspects the other.
        world.wait_until_down(secs(5), &[1, 3], 2);
        world.heal();
        if seed % 2 == 0 {
            world.wait_until_all_alive(secs(4));
            continue;
        }
        // No other member can notify node 2 that these two are down.
        world.run(ms(300));
        world.kill(1);
        world.kill(3);
        world.run_until(secs(8), "down", |world| {
            [1, 3].map(|of| world.member_state(2, of)) == [Some(MemberState::Down); 2]
        });
    }
}

/// Simulates ten minutes with 25 nodes, or with 4 in debug builds. The benchmark always uses 25.
#[test]
fn packet_loss_takes_no_member_down() {
    let nodes = if cfg!(debug_assertions) { 4 } else { 25 };
    let mut world = GossipWorld::with_roster(7, nodes, ms(5));
    world.wait_until_all_alive(secs(2));
    world.loss = 0.05;
    world.run(secs(600));
    assert_eq!(world.down_count(), 0);
}

#[test]
fn a_stall_of_a_second_takes_no_member_down() {
    for seed in 0..5 {
        let mut world = GossipWorld::connected(seed, 4);
        for _ in 0..3 {
            world.stall(2, ms(1_000));
            world.run(secs(3));
        }
        assert_eq!(world.down_count(), 0, "seed {seed}");
        assert!(world.all_alive());
    }
}

#[test]
fn both_sides_of_a_partition_continue_and_merge() {
    let mut world = GossipWorld::with_roster(11, 25, ms(2));
    for node in [1, 25] {
        world.publish(node, "web", "0");
    }
    world.wait_until_alive_with_record(secs(2), 1, "web", "0");
    let (left, right): (Vec<u16>, Vec<u16>) = (1..=25).partition(|index| *index <= 10);
    world.isolate(&left);
    world.run_until(secs(5), "partitioned", |world| {
        left.iter().all(|at| world.is_suspended(*at, 25))
            && right.iter().all(|at| world.is_suspended(*at, 1))
    });
    world.publish(1, "web", "left");
    world.publish(25, "web", "right");
    world.run(ms(100));
    assert!(left.iter().all(|at| {
        world.record(*at, 1, "web").unwrap().value == "left"
            && world.record(*at, 25, "web").unwrap().value == "0"
    }));
    world.heal();
    world.run_until(secs(3), "merged", |world| {
        world.all_alive()
            && world.is_replicated(1, "web", "left")
            && world.is_replicated(25, "web", "right")
            && (1..=25).all(|at| world.is_restored(at, 1) && world.is_restored(at, 25))
    });
}

#[test]
fn reports_members_that_only_others_reach() {
    let mut world = GossipWorld::with_roster(5, 4, ms(1));
    world.publish(2, "web", "1");
    world.wait_until_all_alive(secs(2));
    world.cut(1, 2);
    world.run_until(secs(5), "unreachable", |world| {
        let reach = |at: u16, of: u16| world.hosts[&at].members[&addr(of)].reachable;
        !reach(1, 2) && !reach(2, 1) && reach(3, 1) && reach(3, 2)
    });
    world.run(secs(5));
    assert!(world.all_alive(), "indirect probes keep both alive");
    // A record still reaches the other node through a third one.
    world.publish(2, "web", "2");
    world.wait_for_record(secs(31), 2, "web", "2");
    world.heal();
    world.run_until(secs(1), "reachable", |world| {
        world.hosts[&1].members[&addr(2)].reachable && world.hosts[&2].members[&addr(1)].reachable
    });
}

#[test]
fn members_do_not_flap_while_packets_pass_in_one_direction() {
    let cannot_send = [(3, 1), (3, 2)];
    let cannot_receive = [(1, 3), (2, 3)];
    for (seed, cuts) in (0..8).zip([cannot_send, cannot_receive].into_iter().cycle()) {
        let mut world = GossipWorld::connected(seed, 3);
        let reaches = |world: &GossipWorld| {
            [(1, 2), (2, 1), (1, 3), (2, 3), (3, 1), (3, 2)]
                .map(|(at, of)| world.hosts[&at].members[&addr(of)].reachable)
        };
        world.run(secs(1));
        for (from, to) in cuts {
            world.cut_one_way(from, to);
        }
        world.run(secs(5));
        for _ in 0..600 {
            world.run(ms(50));
            let expected = [true, true, false, false, false, false];
            assert_eq!(reaches(&world), expected, "{cuts:?} at {:?}", world.now);
        }
        world.heal();
        world.run_until(secs(2), "reachable", |world| reaches(world) == [true; 6]);
    }
}

#[test]
fn restarts_in_any_order_with_new_addresses_and_clocks() {
    for (seed, order) in [[1, 2, 3], [3, 2, 1], [2, 3, 1]].into_iter().enumerate() {
        let mut world = GossipWorld::with_joined(seed as u64, 3);
        world.publish(3, "web", "before");
        world.wait_until_all_alive(secs(2));
        world.run(secs(1));
        for index in [1, 2, 3] {
            world.kill(index);
        }
        world.move_to(2, endpoint(77));
        for index in order {
            // The clock starts at another value after each restart.
            world.restart(index);
            world.run(ms(300));
        }
        world.publish(3, "web", "after");
        world.wait_until_alive_with_record(secs(4), 3, "web", "after");
    }
}

#[test]
fn recovers_from_a_clock_jump_of_a_day() {
    for seed in 0..5 {
        let mut world = GossipWorld::with_roster(seed, 4, ms(1));
        world.publish(2, "web", "1");
        world.wait_until_all_alive(secs(2));
        world.run(secs(2));
        world.jump_clock(2, secs(86_400));
        world.run_until(secs(2), "all alive", |world| {
            world.all_alive() && (1..=4).all(|at| world.is_restored(at, 2))
        });
        world.publish(2, "web", "2");
        world.run(ms(50));
        assert!(world.is_replicated(2, "web", "2"));
        for at in [1, 3, 4] {
            assert_eq!(world.hosts[&at].down_count, 0, "seed {seed}");
        }
    }
}

#[test]
fn removes_records_not_republished_after_a_restart() {
    for keeps_state in [true, false] {
        let mut world = GossipWorld::with_joined(2, 3);
        world.publish(2, "web", "1");
        world.publish(2, "left", "1");
        world.wait_until_alive_with_record(secs(2), 2, "left", "1");
        world.kill(2);
        if !keeps_state {
            // The node has lost its state and learns its earlier records from others.
            world.hosts.get_mut(&2).unwrap().state = arpanet_gossip::GossipState::default();
        }
        world.run(secs(3));
        world.restart(2);
        world.wait_until_ready(secs(2), 2);
        world.publish(2, "web", "2");
        world.wait_for_record(secs(1), 2, "web", "2");
        world.run_until(secs(5), "removed", |world| {
            (1..=3).all(|at| world.record(at, 2, "left").is_none())
        });
        assert!(world.is_replicated(2, "web", "2"));
        assert!(world.all_alive());
    }
}

#[test]
fn keeps_the_records_of_a_restarted_node_while_it_republishes_them() {
    let (mut world, keys) = (GossipWorld::with_joined(2, 3), ["a", "b", "c", "d"]);
    for key in keys.into_iter().chain(["left"]) {
        world.publish(2, key, "1");
    }
    world.wait_until_alive_with_record(secs(2), 2, "left", "1");
    world.kill(2);
    world.restart(2);
    world.wait_until_ready(secs(2), 2);
    for key in keys {
        world.run(secs(1));
        assert!(world.is_replicated(2, key, "1"), "{key}");
        world.publish(2, key, "1");
    }
    // Other writes do not postpone the removal.
    for value in ["2", "3", "4"] {
        world.publish(2, "a", value);
        world.publish(2, &format!("new-{value}"), value);
        world.run(secs(1));
    }
    assert!(world.record(1, 2, "left").is_none());
}

#[test]
fn the_records_of_a_node_that_restarted_while_down_stay_suspended_until_it_republishes_them() {
    for (downtime, is_suspended) in [(secs(4), true), (ms(10), false)] {
        let mut world = GossipWorld::with_joined(2, 3);
        world.publish(2, "ended", "1");
        world.publish(2, "web", "1");
        world.wait_until_alive_with_record(secs(2), 2, "web", "1");
        world.kill(2);
        world.run(downtime);
        world.restart(2);
        world.wait_until_ready(secs(2), 2);
        world.wait_until_all_alive(secs(1));
        let suspensions =
            |world: &GossipWorld, key| [1, 3].map(|at| world.record(at, 2, key).unwrap().suspended);
        assert_eq!(suspensions(&world, "web"), [is_suspended; 2]);
        world.publish(2, "web", "1");
        world.run(ms(300));
        assert_eq!(suspensions(&world, "web"), [false; 2]);
        assert_eq!(suspensions(&world, "ended"), [is_suspended; 2]);
    }
}

#[test]
fn the_records_of_a_new_node_at_the_address_of_a_restarted_one_are_not_suspended() {
    let mut world = GossipWorld::with_joined(2, 3);
    for is_replaced in [false, true] {
        world.publish(2, "web", "1");
        world.wait_until_alive_with_record(secs(2), 2, "web", "1");
        world.kill(2);
        world.run(secs(4));
        if is_replaced {
            let mut next = entry(2);
            (next.public_key, next.generation) = (entry(40).public_key, 2);
            world.hosts.get_mut(&2).unwrap().replacement = Some((next.clone(), 40));
            let operation = world.call(1, |engine, now| engine.admit(now, next).unwrap());
            world.wait_for_acks(1, operation);
            world.run(secs(10));
            let (keys, roster) = (world.engine(1).keys(), world.engine(1).roster().clone());
            let host = world.hosts.get_mut(&2).unwrap();
            (host.keys, host.state) = (Some(keys), Default::default());
            world.start(2, roster);
        } else {
            world.restart(2);
        }
        world.wait_until_ready(secs(5), 2);
        world.wait_until_all_alive(secs(5));
    }
    world.publish(2, "new", "1");
    world.run(secs(1));
    assert!(!world.record(3, 2, "new").unwrap().suspended);
}

#[test]
fn a_node_that_left_is_not_reported_down() {
    let mut world = GossipWorld::with_roster(9, 4, ms(1));
    world.publish(2, "web", "1");
    world.wait_until_all_alive(secs(2));
    let operation = world.call(2, |engine, now| engine.leave(now));
    world.wait_for_acks(2, operation);
    world.call(2, |engine, now| engine.finish_leave(now));
    world.kill(2);
    world.run_until(secs(1), "removed", |world| {
        [1, 3, 4]
            .iter()
            .all(|at| world.member_state(*at, 2).is_none() && world.record(*at, 2, "web").is_none())
    });
    world.run(secs(5));
    assert_eq!(world.down_count(), 0);
    world.restart(2);
    world.publish(2, "web", "2");
    world.wait_until_alive_with_record(secs(2), 2, "web", "2");
}

/// Found by `chaos` with seed 416. Node 2 received nothing, but its own datagrams arrived, and node 1 took that as
/// proof of a working connection.
#[test]
fn delivers_records_published_during_a_one_way_cut() {
    for seed in 0..10 {
        let mut world = GossipWorld::connected(seed, 4);
        world.cut_one_way(1, 2);
        world.publish(1, "web", "1");
        world.run(secs(3));
        world.heal();
        world.wait_for_record(secs(2), 1, "web", "1");
    }
}

/// A host restarts while it is cut off, and does not start all of its containers again.
#[test]
fn removes_old_records_of_a_node_that_restarted_in_isolation() {
    for seed in 0..10 {
        let mut world = GossipWorld::with_roster(seed, 4, ms(1));
        world.publish(2, "web", "1");
        world.publish(2, "old", "1");
        world.wait_for_record(secs(2), 2, "old", "1");
        world.isolate(&[2]);
        world.kill(2);
        world.run(secs(3));
        world.restart(2);
        world.publish(2, "web", "2");
        world.run(secs(4));
        world.heal();
        world.run_until(secs(5), "removed", |world| {
            (1..=4).all(|at| world.record(at, 2, "old").is_none())
                && world.is_replicated(2, "web", "2")
        });
        assert!(world.all_alive());
    }
}

/// Found by `chaos` with seed 3245. The restarted nodes compared hashes only with each other and found no difference.
#[test]
fn nodes_restarted_during_a_cut_receive_older_records() {
    for seed in 0..20 {
        let mut world = GossipWorld::with_roster(seed, 4, ms(1));
        world.publish(1, "web", "1");
        world.wait_for_record(secs(2), 1, "web", "1");
        for index in 2..=4 {
            world.kill(index);
        }
        // The record is too old to be sent to members that come up.
        world.run(secs(11));
        world.isolate(&[1]);
        for index in 2..=4 {
            world.restart(index);
            world.run(secs(3));
        }
        world.heal();
        world.wait_for_record(secs(3), 1, "web", "1");
    }
}

/// Found by `chaos` with seed 677. The request for the record was lost, not the record itself.
#[test]
fn delivers_records_after_a_cut_despite_any_lost_datagram() {
    for (from, to) in [(1, 2), (2, 1)] {
        for nth in 0..30 {
            let mut world = GossipWorld::connected(7, 4);
            // Waits until anti-entropy has finished.
            world.run(secs(3));
            world.cut(1, 2);
            world.publish(1, "web", "1");
            world.run(ms(1_200));
            assert!(!world.is_replicated(1, "web", "1"));
            world.heal();
            world.drop_nth_datagram(from, to, nth);
            world.wait_for_record(secs(3), 1, "web", "1");
        }
    }
}

/// Found by `chaos` with seed 23001. Node 1 considered the others down at once, but they never considered it down.
#[test]
fn delivers_records_published_before_a_clock_jump() {
    for seed in 0..20 {
        let mut world = GossipWorld::connected(seed, 4);
        world.isolate(&[1]);
        world.run(ms(700));
        world.publish(1, "web", "1");
        world.jump_clock(1, secs(40_000));
        world.run(ms(200));
        world.heal();
        world.wait_for_record(secs(3), 1, "web", "1");
    }
}

#[test]
fn two_groups_with_one_common_member_stay_alive_and_share_records() {
    for seed in 0..3 {
        let mut world = GossipWorld::with_joined(seed, 13);
        world.wait_until_all_alive(secs(10));
        let (ipv4, ipv6) = (2..=7, 8..=13);
        for (own, other) in [(&ipv4, &ipv6), (&ipv6, &ipv4)] {
            for node in own.clone() {
                other.clone().for_each(|peer| world.cut_one_way(node, peer));
                let unroutable = other.clone().map(|peer| entry(peer).node).collect();
                world.call(node, |engine, now| {
                    engine.set_unroutable_members(now, unroutable);
                });
            }
        }
        for _ in 0..100 {
            world.run(ms(200));
            assert!(world.all_alive(), "seed {seed}");
        }
        let operation = world.publish(2, "web", "1");
        assert_eq!(world.wait_for_acks(2, operation), []);
        world.wait_for_record(secs(15), 2, "web", "1");
        world.kill(13);
        world.wait_until_down(secs(10), &[1, 2, 7, 8], 13);
    }
}
