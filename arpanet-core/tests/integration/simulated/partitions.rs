//! A simulated cluster of 100 nodes with partitions, power failures and restarts.

use std::collections::BTreeSet;

use arpanet_core::discovery::MemberState;
use arpanet_core::{Cluster, NodeAddr};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{numbered_web, stored};

const NODES: u16 = 100;

fn node(index: u16) -> NodeAddr {
    NodeAddr::from_index(index).unwrap()
}

fn count_found(world: &World, at: u16) -> usize {
    world.lookup(node(at), "web").len()
}

async fn count_alive(at: &Cluster) -> usize {
    let nodes = at.nodes().await.unwrap();
    nodes
        .iter()
        .filter(|node| node.state == MemberState::Alive)
        .count()
}

#[tokio::test(start_paused = true)]
async fn a_hundred_nodes_survive_partitions() {
    let (world, nodes) = World::with_clusters(NODES).await;
    for (number, node) in nodes.iter().enumerate() {
        node.run(&numbered_web(number)).await.unwrap();
    }
    world.settle().await;
    for at in [1, 50, 100] {
        assert_eq!(count_found(&world, at), 100, "at {at}");
    }

    // A partition of 40 and 60 nodes: each side keeps its own containers.
    world.partition((1..=40).map(node));
    world.settle().await;
    for (at, count) in [(1, 40), (40, 40), (41, 60), (100, 60)] {
        assert_eq!(count_found(&world, at), count, "at {at}");
        let alive = count_alive(&nodes[usize::from(at) - 1]).await;
        assert_eq!(alive, count, "at {at}");
    }
    for number in [10, 20, 50, 60] {
        nodes[number]
            .run(&numbered_web(1000 + number))
            .await
            .unwrap();
    }
    world.settle().await;
    assert_eq!((count_found(&world, 1), count_found(&world, 100)), (42, 62));
    world.heal_all();
    world.settle().await;
    for at in [1, 40, 41, 100] {
        assert_eq!(count_found(&world, at), 104, "at {at}");
        let alive = count_alive(&nodes[usize::from(at) - 1]).await;
        assert_eq!(alive, 100, "at {at}");
    }
    let ips: BTreeSet<_> = world
        .lookup("0.1", "web")
        .iter()
        .map(|instance| instance.ip)
        .collect();
    assert_eq!(ips.len(), 104);

    // Ten hosts lose power and restart.
    for dead in 91..=100 {
        world.power_off(node(dead));
    }
    world.settle().await;
    assert_eq!(count_found(&world, 1), 94);
    for index in 91..=100 {
        world.power_on(node(index));
        let membership = stored(&world, node(index));
        let node = world.cluster(node(index));
        node.resume(membership).await.unwrap();
        node.run(&numbered_web(usize::from(index) - 1))
            .await
            .unwrap();
    }
    world.settle().await;
    for at in [1, 91, 100] {
        assert_eq!(count_found(&world, at), 104, "at {at}");
    }
}
