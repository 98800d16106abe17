//! Address assignment in a cluster of many nodes. All nodes get addresses, and records stay far below their size limit.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::discovery::Discovery;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::watch::Change;
use arpanet_core::{Cluster, NodeAddr};
use arpanet_testkit::simulation::World;
use futures_util::future::join_all;

use crate::simulated::fixtures::numbered_web;

/// With this many nodes, a record with one range per node would exceed 16 KiB.
#[tokio::test(start_paused = true)]
async fn containers_start_on_any_of_170_nodes() {
    start_containers(170, 12).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seven minutes in a release build: just simulate-1000"]
async fn containers_start_on_each_of_1000_nodes() {
    start_containers(1_000, 1).await;
}

#[tokio::test(start_paused = true)]
async fn names_the_record_limit_when_a_container_exceeds_it() {
    let world = World::new(1);
    let nodes = start_nodes(&world, 1).await;
    let discovery = world.discovery("0.1");
    for key in (0..).map(|number| format!("filler/{number}")) {
        if discovery.publish(&key, "x".into()).await.is_err() {
            break;
        }
    }
    let error = nodes[0]
        .run(&numbered_web(1))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("at most 4096 records"), "{error}");
}

async fn start_nodes(world: &World, count: u16) -> Vec<Cluster> {
    let memberships = world.memberships(count).await.unwrap();
    let nodes: Vec<Cluster> = memberships
        .iter()
        .map(|membership| world.cluster(membership.local_node.node))
        .collect();
    let resuming = nodes.iter().zip(memberships);
    let result = resuming.map(|(node, membership)| node.resume(membership));
    for result in join_all(result).await {
        result.unwrap();
    }
    world.settle().await;
    nodes
}

/// Starts a container on the second node, and then on every `step`th of the other nodes.
async fn start_containers(node_count: u16, step: usize) {
    let world = World::new(1);
    let mut nodes = start_nodes(&world, node_count).await;
    let second = nodes.remove(1);
    second.run(&numbered_web(1)).await.unwrap();
    let starting_nodes: Vec<&Cluster> = nodes.iter().rev().step_by(step).collect();
    let specs: Vec<ContainerSpec> = (2..).map(numbered_web).take(starting_nodes.len()).collect();
    let result = starting_nodes.iter().zip(&specs);
    let result = result.map(|(node, spec)| node.run(spec));
    for result in join_all(result).await {
        result.unwrap();
    }
    world.settle().await;
    let found = world.lookup("0.170", "web");
    let ips: BTreeSet<_> = found.iter().map(|instance| instance.ip).collect();
    assert_eq!(ips.len(), 1 + starting_nodes.len());

    let mut watch = world.discovery("0.1").watch_records("").await.unwrap();
    let Some(Change::Snapshot(records)) = watch.next().await else {
        panic!("a watch begins with a snapshot");
    };
    let mut counts: BTreeMap<NodeAddr, usize> = BTreeMap::new();
    for ((node, key), record) in &records {
        *counts.entry(*node).or_default() += 1;
        assert!(record.value.len() < 1_024, "{node} {key}");
    }
    assert!(counts.values().all(|count| *count < 10), "{counts:?}");
}
