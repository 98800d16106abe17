//! Automatic assignment avoids the fixed addresses of stopped containers.

use std::net::Ipv4Addr;

use arpanet_core::{AppAddr, Cluster, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{name, resume_node, web_in};

/// The lowest assignable address of a network with 13 of them. The founder owns it.
fn fixed() -> AppAddr {
    "10.1.0.2/28".parse().unwrap()
}

/// Creates a cluster of two nodes, with a stopped container that has the [`fixed`] address.
async fn with_stopped_container(host: usize) -> (World, Vec<Cluster>) {
    let (world, nodes) = World::with_clusters(2).await;
    let spec = web_in("db", fixed());
    world
        .start_external(nodes[host].local_node(), &spec)
        .unwrap();
    world.settle().await;
    nodes[host].stop_container(&name("db")).await.unwrap();
    world.settle().await;
    (world, nodes)
}

async fn assign(node: &Cluster) -> Ipv4Addr {
    node.plumbing()
        .reserve(fixed().net().unwrap(), None)
        .await
        .unwrap()
        .ip()
}

#[tokio::test(start_paused = true)]
async fn a_fixed_address_is_assigned_last() {
    for (host, other) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let (world, nodes) = with_stopped_container(host).await;
        for _ in 0..12 {
            assert_ne!(assign(&nodes[other]).await, fixed().ip(), "{host} {other}");
            world.settle().await;
        }
        assert_eq!(assign(&nodes[other]).await, fixed().ip(), "{host} {other}");
        let error = nodes[other]
            .plumbing()
            .reserve(fixed().net().unwrap(), None)
            .await;
        assert_eq!(error.unwrap_err().kind(), ErrorKind::Exhausted);
    }
}

#[tokio::test(start_paused = true)]
async fn a_fixed_address_is_avoided_while_its_host_is_away() {
    for has_left in [false, true] {
        let (world, nodes) = with_stopped_container(1).await;
        if has_left {
            nodes[1].leave().await.unwrap();
        }
        world.power_off("0.2");
        world.settle().await;
        assert_ne!(assign(&nodes[0]).await, fixed().ip());
        world.power_off("0.1");
        let founder = resume_node(&world, "0.1").await;
        assert_ne!(assign(&founder).await, fixed().ip());

        world.remove_external("0.2", &name("db"));
        let _returned = resume_node(&world, "0.2").await;
        assert_eq!(assign(&founder).await, fixed().ip());
    }
}

#[tokio::test(start_paused = true)]
async fn a_fixed_address_is_free_after_the_removal_of_its_container_or_node() {
    for is_node_removed in [false, true] {
        let (world, nodes) = with_stopped_container(1).await;
        assert_ne!(assign(&nodes[0]).await, fixed().ip());
        match is_node_removed {
            true => nodes[1].decommission().await.unwrap(),
            false => nodes[1].remove(&name("db")).await.unwrap(),
        }
        world.settle().await;
        assert_eq!(assign(&nodes[0]).await, fixed().ip());
    }
}
