//! Agents that start while their container engine is not available. Running containers keep their addresses and services.

use std::net::Ipv4Addr;
use std::time::Duration;

use arpanet_core::cluster::ClusterEvent;
use arpanet_core::overlay::Overlay;
use arpanet_core::runtime::{ContainerSpec, Runtime};
use arpanet_core::{Cluster, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{name, net, password, received, restarting, resume_node, web_in};

fn web(container: &str) -> ContainerSpec {
    restarting(web_in(container, net()))
}

async fn attached_names(world: &World, at: &str) -> Vec<String> {
    let attached = world.overlay(at).attached().await.unwrap();
    attached.iter().map(|(name, _)| name.to_string()).collect()
}

/// Returns the address of a container on `on`, as found by 0.1.
fn address(world: &World, on: &Cluster, container: &str) -> Ipv4Addr {
    let found = world.lookup("0.1", "web");
    let id = format!("{}:{container}:", on.local_node());
    let mut found = found
        .iter()
        .filter(|instance| instance.id.as_str().starts_with(&id));
    found.next().unwrap().ip
}

#[tokio::test(start_paused = true)]
async fn running_containers_keep_their_addresses_without_the_engine() {
    let (world, mut nodes) = World::with_clusters(2).await;
    world.start_external("0.1", &web("c1")).unwrap();
    for name in ["w1", "w2"] {
        world.start_external("0.2", &web(name)).unwrap();
    }
    world.settle().await;
    assert_eq!(world.lookup("0.1", "web").len(), 3);
    let at = address(&world, &nodes[1], "w1");
    let ended = address(&world, &nodes[1], "w2");

    world.stop_engine("0.2");
    world.kill_agent("0.2");
    nodes[1] = resume_node(&world, "0.2").await;
    let events = nodes[1].events();
    assert_eq!(attached_names(&world, "0.2").await, ["w1", "w2"]);
    // Other nodes can reach the container only while its claim is published.
    for _ in 0..5 {
        world.ping(("0.1", "c1"), at).await.unwrap();
        world.ping(("0.2", "w1"), ended).await.unwrap();
        tokio::time::sleep(Duration::from_secs(30)).await;
    }
    // Without the engine, no container can be started.
    let error = nodes[1].run(&web("w3")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    world.remove_external("0.2", &name("w2"));
    assert_eq!(attached_names(&world, "0.2").await, ["w1"]);

    world.start_engine("0.2");
    world.settle().await;
    assert_eq!(world.lookup("0.1", "web").len(), 2);
    assert_eq!(address(&world, &nodes[1], "w1"), at);
    world.ping(("0.1", "c1"), at).await.unwrap();
    // The address of the removed container is free.
    let error = world.ping(("0.1", "c1"), ended).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    assert_eq!(events.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn warns_once_and_connects_when_the_engine_starts() {
    let world = World::new(1);
    world.stop_engine("0.1");
    let cluster = world.cluster("0.1");
    let mut events = cluster.events();
    cluster.boot(&password("Apples")).await.unwrap();
    world.settle().await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let warnings = received(&mut events).filter(
        |event| matches!(event, ClusterEvent::Warning { message } if message.contains("engine")),
    );
    assert_eq!(warnings.count(), 1);
    world.start_external("0.1", &web("w1")).unwrap();
    world.settle().await;
    assert!(world.lookup("0.1", "web").is_empty());
    world.start_engine("0.1");
    world.settle().await;
    assert_eq!(world.lookup("0.1", "web").len(), 1);
    // When the engine stops again, the known containers stay registered.
    world.stop_engine("0.1");
    let listed = world.runtime("0.1").list().await.unwrap_err();
    assert_eq!(listed.kind(), ErrorKind::Unavailable);
    world.settle().await;
    assert_eq!(world.lookup("0.1", "web").len(), 1);
    world.remove_external("0.1", &name("w1"));
    world.start_engine("0.1");
    world.settle().await;
    assert!(world.lookup("0.1", "web").is_empty());
    assert!(attached_names(&world, "0.1").await.is_empty());
}
