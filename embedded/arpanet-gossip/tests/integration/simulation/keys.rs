//! Key rotation during packet loss, partitions, restarts and removals.

use arpanet_core::ErrorKind;
use arpanet_core::discovery::MemberState;
use arpanet_core::roster::Roster;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::simulation::world::*;

/// Creates a cluster in which all nodes see each other.
fn connected_cluster(seed: u64, count: u16) -> GossipWorld {
    let mut world = GossipWorld::with_joined(seed, count);
    world.wait_until_all_alive(secs(10));
    world
}

fn key_id(world: &GossipWorld, at: u16) -> u32 {
    world.engine(at).keys().key.id
}

#[test]
fn rotates_the_key_despite_packet_loss() {
    for seed in 0..4 {
        let mut world = connected_cluster(seed, 7);
        rotate_three_times(&mut world, 0.2);
        assert_eq!(key_id(&world, 1), 3 << 16 | 7);
        let password = world.common_verifier(&[1, 3, 4, 6, 7]).unwrap().unwrap();
        assert_eq!(password.expose(), b"Pears");
        assert!(
            [2, 5]
                .iter()
                .all(|at| world.engine(*at).keys().password_verifier.is_none())
        );
    }
}

/// The packet loss is low enough that all members receive each key in time.
#[test]
fn key_rotation_takes_no_member_down() {
    for seed in 0..20 {
        let mut world = connected_cluster(seed, 7);
        let before = world.down_count();
        rotate_three_times(&mut world, 0.05);
        world.run(secs(10));
        assert_eq!(world.down_count(), before, "seed {seed}");
    }
}

fn rotate_three_times(world: &mut GossipWorld, loss: f64) {
    world.loss = loss;
    for (rotation, at) in [1, 3, 7].into_iter().enumerate() {
        let password = (rotation == 1).then_some("Pears");
        let seed = world.seed;
        assert_eq!(world.rotate_key_and_wait(at, password), [], "seed {seed}");
        let all = world.running();
        assert!(world.have_same_keys(&all), "seed {seed}");
        world.publish(2, "web", &rotation.to_string());
        world.wait_for_record(secs(3), 2, "web", &rotation.to_string());
    }
}

#[test]
fn rejects_key_rotation_on_clients_and_with_a_fixed_key() {
    let mut world = connected_cluster(11, 3);
    let error = world.call(2, |engine, now| engine.rotate_key(now, None).unwrap_err());
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);

    let mut world = GossipWorld::new(11);
    world.config.has_fixed_key = true;
    world.start(1, Roster::from_iter([entry(1)]));
    world.join(3, 1);
    let error = world.call(1, |engine, now| engine.rotate_key(now, None).unwrap_err());
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    world.kill(3);
    world.wait_until_down(secs(5), &[1], 3);
    world.remove_member(1, 3).unwrap();
    world.run(secs(10));
    assert_eq!(key_id(&world, 1), 1);
}

#[test]
fn a_member_returns_after_any_number_of_rotations() {
    for rotations in [1, 2, 40] {
        // A client and a server.
        for away in [5, 4] {
            let mut world = connected_cluster(20 + u64::from(rotations), 5);
            world.kill(away);
            world.wait_until_down(secs(5), &[1], away);
            for rotation in 0..rotations {
                let at = if rotation % 2 == 0 { 1 } else { 3 };
                let password = format!("password {rotation}");
                assert_eq!(world.rotate_key_and_wait(at, Some(&password)), []);
            }
            // The restarted nodes do not know earlier keys.
            for at in [1, 2, 3] {
                world.kill(at);
                world.restart(at);
            }
            world.restart(away);
            world.wait_until_all_alive(secs(5));
            let all = world.running();
            assert!(world.have_same_keys(&all));
            assert_eq!(key_id(&world, away) >> 16, rotations);
            world.publish(away, "web", "restored");
            world.wait_for_record(secs(2), away, "web", "restored");
        }
    }
}

#[test]
fn the_only_server_replaces_a_key_that_it_has_lost() {
    // With one later rotation, the server uses the id of the lost key again.
    for (lost_rotations, later_rotations) in [(1, 0), (3, 0), (1, 1)] {
        let mut world = connected_cluster(29, 2);
        let stored = world.engine(1).keys();
        for _ in 0..lost_rotations {
            world.rotate_key_and_wait(1, None);
        }
        world.run(secs(6));
        world.kill(1);
        world.hosts.get_mut(&1).unwrap().keys = Some(stored);
        world.isolate(&[1]);
        world.restart(1);
        world.wait_until_down(secs(10), &[2], 1);
        for _ in 0..later_rotations {
            world.rotate_key_and_wait(1, None);
        }
        world.heal();
        world.run_until(secs(20), "a common key", |world| {
            world.have_same_keys(&[1, 2]) && world.see_each_other(&[1, 2])
        });
        assert_eq!(key_id(&world, 2) >> 16, lost_rotations + 1);
    }
}

#[test]
fn a_member_without_known_servers_must_join_again() {
    let mut world = connected_cluster(30, 4);
    world.kill(4);
    for index in [6, 7] {
        world.join(index, 1);
    }
    for removed in [1, 3] {
        world.kill(removed);
        world.wait_until_down(secs(5), &[6], removed);
        world.remove_member(6, removed).unwrap();
    }
    world.restart(4);
    world.run(secs(20));
    assert_eq!(key_id(&world, 4), 1);
    for at in [2, 6, 7] {
        assert_eq!(world.member_state(at, 4), Some(MemberState::Down));
    }
    // It joins with the password and receives the roster and the key.
    world.kill(4);
    world.join(4, 6);
    world.wait_until_all_alive(secs(5));
    assert!(world.have_same_keys(&[2, 4, 6, 7]));
}

#[test]
fn concurrent_rotations_converge_on_one_key() {
    for seed in 40..46 {
        let mut world = connected_cluster(seed, 7);
        world.loss = 0.1;
        let operations = [1, 4, 6].map(|at| (at, world.rotate_key(at, Some(&at.to_string()))));
        for (at, operation) in operations {
            world.wait_for_acks(at, operation);
        }
        world.run_until(secs(10), "one key", |world| {
            world.have_same_keys(&world.running())
        });
        assert_eq!(key_id(&world, 2), 1 << 16 | 6);
        let password = world.common_verifier(&[1, 3, 4, 6]).unwrap().unwrap();
        assert_eq!(password.expose(), b"6");
        assert!(world.all_alive(), "seed {seed}");
    }
}

#[test]
fn rotations_on_both_sides_of_a_partition_converge() {
    for seed in 50..56 {
        let mut world = connected_cluster(seed, 7);
        world.isolate(&[1, 2, 3]);
        world.run_until(secs(10), "partitioned", |world| {
            world.member_state(1, 4) == Some(MemberState::Down)
                && world.member_state(4, 1) == Some(MemberState::Down)
        });
        // The password of one side is older than the key of the other.
        world.rotate_key_and_wait(1, Some("Pears"));
        for at in [4, 6, 4] {
            world.rotate_key_and_wait(at, None);
        }
        world.run(secs(20));
        world.loss = 0.1;
        world.heal();
        world.run_until(
            secs(20),
            "one cluster with one key and the new password",
            |world| {
                world.all_alive()
                    && world.have_same_keys(&world.running())
                    && world
                        .common_verifier(&[1, 3, 4, 6, 7])
                        .is_some_and(|password| password.is_some())
            },
        );
        let password = world.common_verifier(&[1, 3, 4, 6, 7]).unwrap().unwrap();
        assert_eq!(password.expose(), b"Pears");
        world.publish(2, "web", "1");
        world.wait_for_record(secs(3), 2, "web", "1");
    }
}

#[test]
fn a_removed_node_loses_access_after_a_partition() {
    for seed in 60..66 {
        let mut world = connected_cluster(seed, 7);
        // Node 7 is cut off together with servers that do not know of its removal and rotate the key more often.
        world.isolate(&[5, 6, 7]);
        world.wait_until_down(secs(10), &[1, 2, 3, 4], 7);
        world.remove_member(3, 7).unwrap();
        assert!(world.have_same_keys(&[1, 2, 3, 4]));
        assert_ne!(key_id(&world, 1), 1);
        for at in [6, 7, 6, 7] {
            world.rotate_key_and_wait(at, Some("known to 7"));
        }
        assert!(world.have_same_keys(&[5, 6, 7]));
        world.heal();
        // The key is rotated again when all members know the removal. It keeps the latest password.
        let remaining: Vec<u16> = (1..=6).collect();
        world.run_until(secs(20), "one key without the removed node", |world| {
            let key = world.engine(1).keys().key;
            world.have_same_keys(&remaining)
                && key.removal_count == world.engine(1).roster().removal_count()
                && world.see_each_other(&remaining)
        });
        world.run_until(secs(10), "evicted", |world| world.hosts[&7].is_evicted);
        world.publish(7, "web", "a lie");
        world.publish(1, "web", "a secret");
        world.run(secs(10));
        let other_keys = world.engine(7).keys().key;
        assert!(
            remaining
                .iter()
                .all(|at| world.engine(*at).keys().key.key != other_keys.key)
        );
        assert!(
            remaining
                .iter()
                .all(|at| world.record(*at, 7, "web").is_none())
        );
        assert!(world.record(7, 1, "web").is_none());
    }
}

#[test]
fn rotates_the_key_after_a_removal_or_replacement() {
    let mut world = connected_cluster(70, 4);
    world.remove_member(3, 3).unwrap();
    world.kill(3);
    world.run_until(secs(10), "another key", |world| {
        world.have_same_keys(&[1, 2, 4]) && key_id(world, 1) != 1
    });
    let before = key_id(&world, 1);
    world.kill(4);
    world.wait_until_down(secs(5), &[1], 4);
    let mut next = entry(40);
    (next.node, next.generation) = (addr(4), 2);
    let operation = world.call(1, |engine, now| engine.admit(now, next).unwrap());
    world.wait_for_acks(1, operation);
    world.run_until(secs(10), "another key", |world| {
        world.have_same_keys(&[1, 2]) && key_id(world, 1) != before
    });
}

#[test]
fn replayed_key_messages_change_nothing() {
    let mut world = connected_cluster(80, 4);
    world.is_recording = true;
    world.kill(4);
    for at in [1, 3, 1] {
        world.rotate_key_and_wait(at, Some("Pears"));
    }
    world.restart(4);
    world.wait_until_all_alive(secs(5));
    world.is_recording = false;
    let messages: Vec<_> = std::mem::take(&mut world.recording)
        .into_iter()
        .filter(|(_, _, datagram)| datagram[..2] == [arpanet_gossip::MAGIC, 2])
        .collect();
    assert!(messages.len() > 8, "{}", messages.len());
    world.kill(2);
    world.restart(2);
    let keys: Vec<_> = (1..=4).map(|at| world.engine(at).keys()).collect();
    for (from, to, message) in &messages {
        world.inject(*from, *to, message.clone());
        // Sent to another node, from an unused address.
        world.inject(endpoint(99), endpoint(2), message.clone());
        world.run(ms(5));
    }
    world.run(secs(5));
    for (at, before) in (1..=4).zip(keys) {
        assert_eq!(world.engine(at).keys(), before);
    }
    assert!(world.all_alive());
}

#[test]
fn limits_the_rate_of_key_messages() {
    let mut world = connected_cluster(90, 3);
    world.is_recording = true;
    world.rotate_key_and_wait(1, None);
    world.is_recording = false;
    let message = std::mem::take(&mut world.recording)
        .into_iter()
        .map(|(_, _, datagram)| datagram)
        .find(|datagram| datagram[1] == 2)
        .unwrap();
    let before = world.engine(2).rejections().key_messages;
    for _ in 0..1_000 {
        world.inject(endpoint(99), endpoint(2), message.clone());
    }
    world.run(ms(1));
    assert!(world.engine(2).rejections().key_messages >= before + 900);
    assert_eq!(world.rotate_key_and_wait(3, None), []);
}

/// After random faults there is one key and one password, and removed nodes have neither.
#[test]
fn converges_on_one_key_after_random_faults() {
    for seed in 100..106 {
        let mut world = connected_cluster(seed, 8);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut remaining: Vec<u16> = (1..=8).collect();
        let mut removed = Vec::new();
        world.loss = 0.05;
        for _ in 0..12 {
            let at = *remaining.choose(&mut rng).unwrap();
            match rng.random_range(0..5) {
                0 | 1 if role(at).admits() => {
                    let password = rng
                        .random_bool(0.5)
                        .then(|| rng.random::<u32>().to_string());
                    world.rotate_key(at, password.as_deref());
                }
                2 => {
                    let inside: Vec<u16> = remaining
                        .iter()
                        .copied()
                        .filter(|_| rng.random_bool(0.5))
                        .collect();
                    world.heal();
                    world.isolate(&inside);
                }
                3 => {
                    world.kill(at);
                    world.run(ms(rng.random_range(0..3_000)));
                    world.restart(at);
                }
                4 if remaining.len() > 5 && role(at).admits() => {
                    let dead = remaining.iter().copied().find(|other| {
                        *other > 1 && world.member_state(at, *other) == Some(MemberState::Down)
                    });
                    if let Some(dead) = dead {
                        world.call(at, |engine, now| {
                            engine.remove_member(now, addr(dead)).unwrap()
                        });
                        remaining.retain(|other| *other != dead);
                        removed.push(dead);
                    }
                }
                _ => world.heal(),
            }
            world.run(ms(rng.random_range(0..4_000)));
        }
        world.heal();
        world.run_until(secs(40), "one key", |world| {
            let roster = world.engine(remaining[0]).roster();
            world.have_same_keys(&remaining)
                && world.engine(remaining[0]).keys().key.removal_count == roster.removal_count()
                && remaining
                    .iter()
                    .all(|at| world.engine(*at).roster() == roster)
                && world.see_each_other(&remaining)
        });
        let key = world.engine(remaining[0]).keys().key;
        let roster = world.engine(remaining[0]).roster();
        for at in removed {
            // A removal does not count if its signer was removed before it could reach the others.
            if roster.holder(addr(at)).is_none() {
                let other_keys = world.engine(at).keys().key;
                assert_ne!(other_keys.key, key.key, "node {at}, seed {seed}");
            }
        }
    }
}
