//! Durable records of applications.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::roster::Role;
use arpanet_core::{Cluster, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{join, one_node, resume_node, stored, three_nodes};

const ADDRESSES: [&str; 3] = ["0.1", "0.2", "0.3"];

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let to_owned = |(key, value): &(&str, &str)| (key.to_string(), value.to_string());
    pairs.iter().map(to_owned).collect()
}

/// Waits until the nodes have also published the changes that they delay.
async fn converge(world: &World) {
    tokio::time::sleep(Duration::from_secs(5)).await;
    world.settle().await;
}

#[tokio::test(start_paused = true)]
async fn the_last_write_wins_on_all_nodes() {
    let (world, nodes) = three_nodes().await;
    for (node, value) in nodes.iter().zip(["c", "b", "a \"\n\0 ü"]) {
        node.put_record("apps/web", value).await.unwrap();
        assert_eq!(node.record("apps/web").as_deref(), Some(value));
    }
    nodes[0].put_record("apps/db", "").await.unwrap();
    nodes[0].put_record("other", "1").await.unwrap();
    nodes[1].delete_record("other").await.unwrap();
    nodes[1].delete_record("missing").await.unwrap();
    world.settle().await;
    let late = world.cluster("0.4");
    join(&world, &late, Role::Client, "Apples").await.unwrap();
    let expected = map(&[("apps/db", ""), ("apps/web", "a \"\n\0 ü")]);
    for node in nodes.iter().chain([&late]) {
        assert_eq!(node.records(""), expected);
        assert_eq!(node.records("apps/d"), map(&[("apps/db", "")]));
    }
}

#[tokio::test(start_paused = true)]
async fn rejects_records_beyond_the_limits() {
    let (world, [first, second, _]) = three_nodes().await;
    let kind =
        async |key: &str, value: &str| first.put_record(key, value).await.unwrap_err().kind();
    for key in ["", "a b", "/a", "a/", "a//b", "ü", &"k".repeat(101)] {
        assert_eq!(kind(key, "").await, ErrorKind::InvalidInput, "{key}");
    }
    assert_eq!(kind("a", &"v".repeat(8193)).await, ErrorKind::InvalidInput);
    assert_eq!(first.records(""), map(&[]));

    // JSON would need six bytes for each of these.
    let (longest_key, largest) = ("k".repeat(100), "\u{1}".repeat(8192));
    first.put_record(&longest_key, &largest).await.unwrap();
    for number in 1..256 {
        first.put_record(&number.to_string(), "").await.unwrap();
    }
    assert_eq!(kind("more", "").await, ErrorKind::Exhausted);
    first.put_record("1", "replaced").await.unwrap();
    first.delete_record("2").await.unwrap();
    first.put_record("more", "").await.unwrap();
    world.settle().await;
    assert_eq!(second.record(&longest_key), Some(largest));
    assert_eq!(second.records(""), first.records(""));

    let outsider = world.cluster("0.9").put_record("a", "").await;
    assert_eq!(outsider.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn merges_the_changes_of_a_partition() {
    let (world, nodes) = three_nodes().await;
    nodes[0].put_record("deleted", "old").await.unwrap();
    world.settle().await;
    world.cut("0.1");
    world.settle().await;
    nodes[0].put_record("left", "1").await.unwrap();
    nodes[0].put_record("both", "left").await.unwrap();
    nodes[2].put_record("right", "1").await.unwrap();
    nodes[2].delete_record("deleted").await.unwrap();
    nodes[2].put_record("both", "right").await.unwrap();
    world.heal_all();
    converge(&world).await;
    let expected = map(&[("both", "right"), ("left", "1"), ("right", "1")]);
    for node in &nodes {
        assert_eq!(node.records(""), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn survives_a_power_cut_of_all_nodes_and_the_loss_of_the_writer() {
    let (world, nodes) = three_nodes().await;
    nodes[0].put_record("deleted", "old").await.unwrap();
    world.settle().await;
    // Only the writer can store the changes.
    world.power_off("0.1");
    world.power_off("0.2");
    nodes[2].put_record("kept", "1").await.unwrap();
    nodes[2].delete_record("deleted").await.unwrap();
    world.power_off("0.3");
    let mut nodes: Vec<Cluster> = Vec::new();
    for at in ADDRESSES {
        nodes.push(resume_node(&world, at).await);
    }
    converge(&world).await;
    for at in ADDRESSES {
        world.power_off(at);
    }
    let first = resume_node(&world, "0.1").await;
    assert_eq!(first.records(""), map(&[("kept", "1")]));
}

#[tokio::test(start_paused = true)]
async fn stores_a_limited_number_of_deletions() {
    let (world, node) = one_node().await;
    for number in 0..520 {
        node.put_record(&number.to_string(), "").await.unwrap();
        node.delete_record(&number.to_string()).await.unwrap();
    }
    converge(&world).await;
    let records = stored(&world, "0.1").shared_records;
    assert_eq!(records.iter().count(), 512);
    assert!(records.get("app/7").is_none() && records.get("app/8").is_some());
    assert_eq!(node.records(""), map(&[]));
}
