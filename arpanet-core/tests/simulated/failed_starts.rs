//! Containers that fail to start or whose caller is cancelled. Nothing remains of them.

use std::time::Duration;

use arpanet_core::overlay::Overlay;
use arpanet_core::runtime::{ContainerSpec, Runtime};
use arpanet_core::{Cluster, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::fixtures::{net, password};

fn unnamed_web() -> ContainerSpec {
    ContainerSpec::command(["httpd"])
        .net(net())
        .service("web".parse().unwrap(), 80)
}

async fn assert_nothing_remains(world: &World) {
    world.settle().await;
    assert_eq!(world.runtime("0.1").list().await.unwrap(), []);
    assert_eq!(world.overlay("0.1").attached().await.unwrap(), []);
    assert_eq!(world.lookup("0.1", "web"), []);
}

/// Cancels `run` as soon as the runtime has created the container.
async fn cancel_run_after_creation(world: &World, node: &Cluster) {
    let runtime = world.runtime("0.1");
    let created = async {
        while runtime.list().await.unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    let spec = unnamed_web();
    tokio::select! {
        biased;
        () = created => {}
        _ = node.run(&spec) => panic!("the container started before it was created"),
    }
}

#[tokio::test(start_paused = true)]
async fn removes_the_container_of_a_cancelled_run() {
    let (world, nodes) = World::with_clusters(1).await;
    cancel_run_after_creation(&world, &nodes[0]).await;
    assert_nothing_remains(&world).await;
}

#[tokio::test(start_paused = true)]
async fn removes_everything_after_engine_errors() {
    for seed in 0..50 {
        let world = World::new(seed);
        let node = world.cluster("0.1");
        node.boot(&password("Mulberries-are-ripe")).await.unwrap();
        world.set_error_rate(0.4);
        let result = node.run(&unnamed_web()).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        world.set_error_rate(0.0);
        match result {
            Ok(container) => node.remove(&container.name).await.unwrap(),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
        }
        assert_nothing_remains(&world).await;
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_runs_get_different_names() {
    let (_world, nodes) = World::with_clusters(1).await;
    let node = &nodes[0];
    let spec = unnamed_web();
    let (first, second) = tokio::join!(node.run(&spec), node.run(&spec));
    assert_ne!(first.unwrap().name, second.unwrap().name);

    let named = unnamed_web().named("db".parse().unwrap());
    let (first, second) = tokio::join!(node.run(&named), node.run(&named));
    let created = first.unwrap();
    let error = second.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(
        error.to_string().contains("is already being started"),
        "{error}"
    );
    // When the container runs, the same spec again changes nothing.
    assert_eq!(node.run(&named).await.unwrap().id, created.id);
}
