//! A node that restarts while its container runtime is not available.

use std::sync::Arc;

use arpanet_core::ContainerName;
use arpanet_core::mock::MockRuntime;
use arpanet_core::overlay::Overlay;
use arpanet_core::runtime::{Container, ContainerState, Runtime, RuntimeCapabilities};
use arpanet_core::watch::WatchHub;
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{builder, net, stored, web};

/// A runtime that only reports the containers of `hub`.
fn runtime(hub: &WatchHub<ContainerName, Container>) -> MockRuntime {
    let mut runtime = MockRuntime::new();
    runtime.expect_name().return_const("slow");
    runtime
        .expect_capabilities()
        .returning(|| RuntimeCapabilities::all().without_resolver());
    let hub = hub.clone();
    runtime.expect_watch().returning(move || Ok(hub.watch()));
    runtime
}

#[tokio::test(start_paused = true)]
async fn keeps_attachments_and_does_not_reuse_their_addresses() {
    let (world, mut nodes) = World::with_clusters(2).await;
    for name in ["w1", "w2"] {
        world.start_external("0.2", &web(name)).unwrap();
    }
    world.settle().await;
    // An exited container keeps its address for a restart.
    let ended: ContainerName = "w2".parse().unwrap();
    let mut instances = world.lookup("0.1", "web");
    instances.retain(|instance| instance.id.as_str().contains(":w2:"));
    let reserved_ip = instances[0].ip;
    world.exit_container("0.2", &ended, 137).unwrap();
    world.settle().await;
    let attached = world.overlay("0.2").attached().await.unwrap();
    assert_eq!(attached.len(), 1);

    world.kill_agent("0.2");
    world.settle().await;
    world.power_on("0.2");
    let hub = WatchHub::new();
    hub.set_stale(true);
    let membership = stored(&world, "0.2");
    nodes[1] = builder(&world, "0.2")
        .name(membership.local_node.name.clone())
        .runtime(Arc::new(runtime(&hub)))
        .build()
        .unwrap();
    nodes[1].resume(membership).await.unwrap();
    world.settle().await;
    assert_eq!(world.overlay("0.2").attached().await.unwrap(), attached);
    let mut assigned = Vec::new();
    for _ in 0..3 {
        assigned.push(nodes[1].plumbing().reserve(net(), None).await.unwrap().ip());
    }
    assert!(
        !assigned.contains(&reserved_ip),
        "{reserved_ip} is among {assigned:?}"
    );

    // The runtime is available again, and lists only one of the containers.
    let runtime = world.runtime("0.2");
    let container = runtime.inspect(&"w1".parse().unwrap()).await.unwrap();
    assert_eq!(container.state, ContainerState::Running);
    hub.upsert(container.name.clone(), container.clone());
    hub.set_stale(false);
    world.settle().await;
    assert_eq!(world.overlay("0.2").attached().await.unwrap(), attached);
    assert_eq!(world.lookup("0.1", "web").len(), 1);
    hub.remove(&container.name);
    world.settle().await;
    assert!(world.overlay("0.2").attached().await.unwrap().is_empty());
    assert!(world.lookup("0.1", "web").is_empty());
}
