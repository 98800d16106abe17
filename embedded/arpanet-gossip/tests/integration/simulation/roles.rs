//! Promotions, demotions and recoveries. Node 1 is the boot node, and nodes 2, 5 and 8 are clients.

use arpanet_core::ErrorKind;
use arpanet_core::roster::{RecoveryConfirmation, Role};
use arpanet_gossip::engine::OperationId;

use crate::simulation::world::*;

/// Creates a cluster of the boot node and its clients.
fn cluster(seed: u64, clients: &[u16]) -> GossipWorld {
    let mut world = GossipWorld::with_joined(seed, 1);
    for client in clients {
        world.join(*client, 1);
    }
    world.wait_until_all_alive(secs(10));
    world
}

fn role_at(world: &GossipWorld, at: u16, node: u16) -> Option<Role> {
    Some(world.engine(at).roster().holder(addr(node))?.role)
}

fn start_change(world: &mut GossipWorld, at: u16, node: u16, role: Role) -> OperationId {
    world.call(at, |engine, now| {
        let holder = engine.roster().holder(addr(node)).unwrap();
        engine.admit(now, holder.with_next_role(role)).unwrap()
    })
}

fn change_role(world: &mut GossipWorld, at: u16, node: u16, role: Role) {
    let operation = start_change(world, at, node, role);
    world.wait_for_acks(at, operation);
}

fn confirm(world: &mut GossipWorld, at: u16, candidate: u16) {
    let confirmation = RecoveryConfirmation::from(&entry(candidate));
    world.call(at, |engine, now| {
        engine.expect_recovery(now, Some(confirmation));
    });
}

fn restart(world: &mut GossipWorld, nodes: &[u16]) {
    for node in nodes {
        world.kill(*node);
        world.restart(*node);
    }
}

fn wait_for_agreement(world: &mut GossipWorld, nodes: &[u16]) {
    world.run_until(secs(20), "agreement", |world| {
        let roster = world.engine(nodes[0]).roster();
        let covers_roster = world.engine(nodes[0]).keys().key.removal_count;
        nodes.iter().all(|at| world.engine(*at).roster() == roster)
            && covers_roster == roster.removal_count()
            && world.have_same_keys(nodes)
            && world.see_each_other(nodes)
    });
}

#[test]
fn a_new_role_keeps_records_and_a_demotion_drops_the_verifier() {
    let mut world = cluster(1, &[2, 5]);
    world.publish(2, "web", "up");
    world.wait_for_record(secs(2), 2, "web", "up");
    start_change(&mut world, 1, 2, Role::Server);
    for _ in 0..500 {
        world.run(ms(1));
        assert!([1, 2, 5].iter().all(|at| world.is_restored(*at, 2)));
    }
    world.rotate_key_and_wait(1, Some("Apples"));
    assert!(world.engine(2).keys().password_verifier.is_some());
    change_role(&mut world, 2, 1, Role::Client);
    wait_for_agreement(&mut world, &[1, 2, 5]);
    assert!(world.engine(1).keys().password_verifier.is_none());
    assert_eq!(world.down_count(), 0);
}

#[test]
fn a_client_that_was_away_follows_a_promoted_server() {
    let mut world = cluster(2, &[2, 5]);
    world.kill(5);
    world.wait_until_down(secs(5), &[1, 2], 5);
    change_role(&mut world, 1, 2, Role::Server);
    world.kill(1);
    world.wait_until_down(secs(5), &[2], 1);
    world.remove_member(2, 1).unwrap();
    restart(&mut world, &[2]);
    world.restart(5);
    wait_for_agreement(&mut world, &[2, 5]);
}

#[test]
fn concurrent_demotions_leave_a_server() {
    for seed in 0..20 {
        let mut world = cluster(seed, &[2, 3]);
        world.loss = 0.1;
        start_change(&mut world, 1, 3, Role::Client);
        start_change(&mut world, 3, 1, Role::Client);
        world.run(secs(3));
        world.loss = 0.0;
        wait_for_agreement(&mut world, &[1, 2, 3]);
        assert!(world.engine(2).roster().servers().next().is_some());
    }
}

#[test]
fn only_nodes_with_a_confirmation_accept_a_recovery() {
    let mut world = cluster(3, &[2, 5, 8]);
    let error = world.call(2, |engine, now| engine.recover(now).unwrap_err());
    assert_eq!(error.kind(), ErrorKind::Conflict);
    world.isolate(&[1]);
    world.wait_until_down(secs(5), &[2, 5, 8], 1);
    confirm(&mut world, 5, 2);
    confirm(&mut world, 8, 5);
    world.call(2, |engine, now| engine.recover(now).unwrap());
    wait_for_agreement(&mut world, &[2, 5]);
    restart(&mut world, &[2, 5]);
    world.heal();
    world.run(secs(10));
    assert_eq!(role_at(&world, 5, 1), None);
    for at in [1, 8] {
        assert_eq!(role_at(&world, at, 1), Some(Role::Boot));
        assert_eq!(role_at(&world, at, 2), Some(Role::Client));
        assert_eq!(world.engine(at).keys().key.id, 1);
    }
    let has_report = |world: &GossipWorld, at, node| {
        let reports = world.engine(at).reported_entries();
        reports.iter().any(|(_, entry)| entry.node == addr(node))
    };
    assert!(has_report(&world, 1, 1) && has_report(&world, 8, 2));

    confirm(&mut world, 8, 2);
    wait_for_agreement(&mut world, &[2, 5, 8]);
    assert!(!has_report(&world, 8, 2));
}

#[test]
fn a_removed_node_gets_the_proof_from_members_without_its_key() {
    let mut world = cluster(4, &[2, 5]);
    world.kill(5);
    world.wait_until_down(secs(5), &[1], 5);
    world.remove_member(1, 5).unwrap();
    wait_for_agreement(&mut world, &[1, 2]);
    restart(&mut world, &[2]);
    world.kill(1);
    world.restart(5);
    world.run_until(secs(5), "the proof", |world| role_at(world, 5, 5).is_none());
    assert_eq!(world.engine(5).keys().key.id, 1);
}
