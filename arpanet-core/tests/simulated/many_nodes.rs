//! Address assignment in a cluster of many nodes. All nodes get addresses, and records stay far below their size limit.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::discovery::Discovery;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::watch::Change;
use arpanet_core::{Cluster, NodeAddr};
use arpanet_testkit::simulation::World;
use futures_util::future::join_all;

use crate::fixtures::numbered_web;

/// With this many nodes, a record with one range per node would exceed 16 KiB.
const NODES: u16 = 170;

#[tokio::test(start_paused = true)]
async fn containers_start_on_any_of_170_nodes() {
    let world = World::new(1);
    let memberships = world.memberships(NODES).await.unwrap();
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

    // One node starts a container first, and then several nodes at once.
    nodes[1].run(&numbered_web(1)).await.unwrap();
    let starting_nodes: Vec<&Cluster> = nodes.iter().skip(2).step_by(12).collect();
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
