//! Large clusters.

use crate::simulation::world::*;

/// Debug builds simulate 60 nodes instead of 1,000, which would take minutes for each virtual second.
const NODES: u16 = if cfg!(debug_assertions) { 60 } else { 1_000 };

#[test]
fn a_large_cluster_suspends_and_restores_a_node() {
    let mut world = GossipWorld::with_roster(1, NODES, ms(1));
    world.wait_until_all_alive(secs(5));
    world.publish(2, "web", "1");
    world.wait_for_record(ms(200), 2, "web", "1");
    world.kill(2);
    world.run_until(secs(8), "suspended", |world| {
        world.running().iter().all(|at| world.is_suspended(*at, 2))
    });
    world.restart(2);
    world.publish(2, "web", "2");
    world.wait_until_alive_with_record(secs(3), 2, "web", "2");
    assert_eq!(
        world.down_count(),
        usize::from(NODES) - 1,
        "only the stopped node went down"
    );
}

/// Returns the bytes that an idle node sends in a second.
fn idle_bytes_per_node(world: &mut GossipWorld) -> u64 {
    world.run(secs(1));
    let before = world.sent_bytes();
    world.run(secs(3));
    assert_eq!(world.down_count(), 0);
    (world.sent_bytes() - before) / 3 / world.hosts.len() as u64
}

#[test]
fn idle_traffic_per_node_does_not_grow_with_the_cluster() {
    let [few, many] =
        [100, 300].map(|nodes| idle_bytes_per_node(&mut GossipWorld::converged(1, nodes, 2)));
    assert!(few < 2_000 && many < 2_000, "{few} and {many} bytes");
    assert!(many < few + few / 10, "{few} and {many} bytes");
}

#[test]
fn relays_cost_no_traffic_while_all_paths_are_direct() {
    let world = || GossipWorld::converged(1, 1_000, 0);
    let [without, with] =
        [world(), world().with_relays()].map(|mut world| idle_bytes_per_node(&mut world));
    assert!(with <= without + without / 20, "{without} and {with} bytes");
}

#[test]
fn a_new_link_costs_two_datagrams() {
    let [linked, unlinked] = [
        idle_bytes_per_node(&mut GossipWorld::converged(1, 300, 2)),
        idle_bytes_per_node(&mut GossipWorld::converged_without_links(1, 300, 2)),
    ];
    // A probe and its answer are two datagrams, and headers are most of their size.
    assert!(
        unlinked > linked * 3 / 2,
        "some links existed already: {unlinked}"
    );
    assert!(unlinked < linked * 9 / 4, "{linked} and {unlinked} bytes");
    assert!(unlinked < 4_000, "{unlinked} bytes");
}

#[test]
fn converged_engines_behave_like_joined_ones() {
    let mut world = GossipWorld::converged(3, 20, 2);
    world.join(21, 1);
    world.run_until(secs(2), "all alive", GossipWorld::all_count_alive);
    assert_eq!(world.hosts[&21].records.len(), 40);
    world.publish(7, "web", "1");
    world.wait_for_record(ms(100), 7, "web", "1");
    world.kill(3);
    world.wait_until_down(secs(4), &world.running(), 3);
    world.restart(3);
    world.run_until(secs(4), "restored", GossipWorld::all_count_alive);
    // Node 3 does not republish its records.
    world.run_until(secs(4), "removed", |world| {
        world.record(21, 3, "i/3-0").is_none() && world.record(21, 4, "i/4-0").is_some()
    });
}
