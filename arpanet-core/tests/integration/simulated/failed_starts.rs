//! Containers that fail to start or whose caller is cancelled. Nothing remains of them.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::mock::MockRuntime;
use arpanet_core::overlay::Overlay;
use arpanet_core::runtime::{ContainerSpec, Runtime, RuntimeCapabilities};
use arpanet_core::{Cluster, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{builder, net, password};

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

#[tokio::test(start_paused = true)]
async fn rejects_invalid_mounts_ports_and_limits() {
    let (world, nodes) = World::with_clusters(1).await;
    let mount = |text: &str| unnamed_web().mount(text.parse().unwrap());
    let port = "8080:80".parse().unwrap();
    for spec in [
        mount("/nonexistent:/data"),
        mount("one:/data").mount("other:/data/".parse().unwrap()),
        unnamed_web().port(port).port("8080:81".parse().unwrap()),
        unnamed_web().memory_bytes(512),
        unnamed_web().millicpus(0),
    ] {
        let error = nodes[0].run(&spec).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    }
    let first = ContainerSpec::command(["httpd"]).port(port);
    let first = nodes[0].run(&first).await.unwrap();
    let error = nodes[0].run(&unnamed_web().port(port)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    nodes[0].remove(&first.name).await.unwrap();
    assert_nothing_remains(&world).await;
}

#[tokio::test]
async fn passes_no_mounts_ports_or_limits_to_a_runtime_that_would_ignore_them() {
    let world = World::new(7);
    let mut runtime = MockRuntime::new();
    runtime.expect_name().return_const("old");
    let capabilities = RuntimeCapabilities::all();
    runtime.expect_capabilities().return_const(capabilities);
    let cluster = builder(&world, "0.1").runtime(Arc::new(runtime));
    let cluster = cluster.build().unwrap();
    for spec in [
        unnamed_web().mount("data:/data".parse().unwrap()),
        unnamed_web().port("8080:80".parse().unwrap()),
        unnamed_web().memory_bytes(1 << 30),
        unnamed_web().millicpus(500),
    ] {
        let error = cluster.run(&spec).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    }
}
