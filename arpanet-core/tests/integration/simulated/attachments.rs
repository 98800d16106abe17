//! Attaching addresses to running containers, and detaching them.

use std::sync::Arc;

use arpanet_core::runtime::{ContainerSpec, RuntimeCapabilities};
use arpanet_core::{AppAddr, Cluster, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{
    attached, boot, builder, lookup_ips, name, one_node, request, resume_node, three_nodes, web_in,
};

fn addr(text: &str) -> AppAddr {
    text.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn attaches_and_detaches_an_address() {
    let (world, cluster) = one_node().await;
    let w1 = name("w1");
    cluster.run(&web_in("w1", "10.1.0.5/16")).await.unwrap();
    for _ in 0..2 {
        let result = cluster.attach(&w1, request("10.3.0.9/16")).await;
        assert_eq!(result.unwrap(), addr("10.3.0.9/16"));
        // The container has an address of this network already.
        let same = request("10.3.0.0/16");
        assert_eq!(
            cluster.attach(&w1, same).await.unwrap(),
            addr("10.3.0.9/16")
        );
        assert_eq!(lookup_ips(&world, "0.1", "web"), ["10.1.0.5", "10.3.0.9"]);
        assert_eq!(attached(&world, "0.1").await.len(), 2);
    }
    // The spec still matches, although the addresses have changed.
    cluster.run(&web_in("w1", "10.1.0.5/16")).await.unwrap();
    for _ in 0..2 {
        cluster.detach(&w1, addr("10.1.0.5/16").ip()).await.unwrap();
        assert_eq!(lookup_ips(&world, "0.1", "web"), ["10.3.0.9"]);
        assert_eq!(attached(&world, "0.1").await.len(), 1);
    }
    let container = cluster.runtime().unwrap().inspect(&w1).await.unwrap();
    assert_eq!(
        Cluster::container_addresses(&container),
        [addr("10.3.0.9/16")]
    );
    cluster.remove(&w1).await.unwrap();
    assert_eq!(attached(&world, "0.1").await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn keeps_attached_addresses_after_an_agent_restart() {
    let (world, cluster) = one_node().await;
    let w1 = name("w1");
    cluster.run(&web_in("w1", "10.1.0.5/16")).await.unwrap();
    cluster.attach(&w1, request("10.3.0.0/16")).await.unwrap();
    cluster.detach(&w1, addr("10.1.0.5/16").ip()).await.unwrap();
    let before = lookup_ips(&world, "0.1", "web");
    assert!(
        before.len() == 1 && before[0].starts_with("10.3."),
        "{before:?}"
    );
    world.kill_agent("0.1");
    drop(cluster);
    let _cluster = resume_node(&world, "0.1").await;
    assert_eq!(lookup_ips(&world, "0.1", "web"), before);
    assert_eq!(attached(&world, "0.1").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_attach_changes_nothing() {
    let (world, [cluster, other, _client]) = three_nodes().await;
    other.run(&web_in("w2", "10.1.0.5/16")).await.unwrap();
    world.settle().await;
    let c1 = name("c1");
    let spec = ContainerSpec::command(["sleep"]).named(c1.clone());
    cluster.run(&spec).await.unwrap();
    let before = cluster.runtime().unwrap().inspect(&c1).await.unwrap();

    let result = cluster.attach(&c1, request("10.1.0.5/16")).await;
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.to_string().contains("w2 on node 0.2"), "{error}");
    let unknown = cluster.attach(&name("c9"), request("10.3.0.9/16")).await;
    assert_eq!(unknown.unwrap_err().kind(), ErrorKind::NotFound);
    let after = cluster.runtime().unwrap().inspect(&c1).await.unwrap();
    assert_eq!(after, before);
    assert_eq!(attached(&world, "0.1").await.len(), 0);

    world.exit_container("0.1", &c1, 0).unwrap();
    world.settle().await;
    let ended = cluster.attach(&c1, request("10.3.0.9/16")).await;
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn an_overlay_error_leaves_the_container_unchanged() {
    let (world, cluster) = one_node().await;
    let w1 = name("w1");
    cluster.run(&web_in("w1", "10.1.0.5/16")).await.unwrap();
    let before = cluster.runtime().unwrap().inspect(&w1).await.unwrap();
    // Attaching fails without the container's network namespace.
    world.remove_namespace("0.1", before.namespace.as_ref().unwrap());
    let result = cluster.attach(&w1, request("10.3.0.9/16")).await;
    assert!(result.is_err(), "{result:?}");
    let after = cluster.runtime().unwrap().inspect(&w1).await.unwrap();
    assert_eq!(after, before);
    assert!(!lookup_ips(&world, "0.1", "web").contains(&"10.3.0.9".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn attach_is_unsupported_without_label_updates() {
    let world = World::new(7);
    let capabilities = RuntimeCapabilities::all().without_relabel();
    let runtime = Arc::new(world.runtime("0.1").with_capabilities(capabilities));
    let cluster = builder(&world, "0.1").runtime(runtime).build().unwrap();
    let cluster = boot(&world, cluster).await;
    cluster.run(&web_in("w1", "10.1.0.5/16")).await.unwrap();
    let result = cluster.attach(&name("w1"), request("10.3.0.9/16")).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Unsupported);
    assert_eq!(lookup_ips(&world, "0.1", "web"), ["10.1.0.5"]);
}
