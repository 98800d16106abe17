//! DNS servers of containers: attached containers use the router.

use std::sync::Arc;

use arpanet_core::runtime::{ContainerSpec, ExecOutput, ExecSpec};
use arpanet_core::{Cluster, ContainerName, Runtime};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{boot, builder, net, request};

fn node(world: &World) -> Cluster {
    let builder = builder(world, "0.1").runtime(Arc::new(world.runtime("0.1")));
    builder.domain("example").build().unwrap()
}

fn plain(name: &str) -> ContainerSpec {
    ContainerSpec::command(["httpd"]).named(name.parse().unwrap())
}

/// Starts a container as another client of the engine.
async fn start(world: &World, spec: &ContainerSpec) -> ContainerName {
    let runtime = world.runtime("0.1");
    let container = runtime.create(spec).await.unwrap();
    runtime.start(&container.name).await.unwrap();
    world.settle().await;
    container.name
}

/// Returns the container's DNS servers, one per line.
async fn servers(world: &World, name: &ContainerName) -> String {
    let command = ExecSpec::new(["servers"]);
    let mut exec = world.runtime("0.1").exec(name, &command).await.unwrap();
    let mut text = String::new();
    while let Some(output) = exec.output.recv().await {
        if let ExecOutput::Output(piece) = output {
            text.push_str(std::str::from_utf8(&piece.bytes).unwrap());
        }
    }
    text
}

const ROUTER: &str = "169.254.1.1\n";

#[tokio::test(start_paused = true)]
async fn containers_use_the_router_after_every_restart() {
    let world = World::new(7);
    let cluster = boot(&world, node(&world)).await;
    let c1 = start(&world, &plain("c1").net(net())).await;
    assert_eq!(servers(&world, &c1).await, ROUTER);
    world.runtime("0.1").stop(&c1).await.unwrap();
    world.settle().await;
    world.runtime("0.1").start(&c1).await.unwrap();
    world.settle().await;
    assert_eq!(servers(&world, &c1).await, ROUTER);

    // A container that starts while no agent runs.
    let membership = cluster.membership().await.unwrap();
    world.kill_agent("0.1");
    drop(cluster);
    let c2 = start(&world, &plain("c2").net(net())).await;
    assert_eq!(servers(&world, &c2).await, "");
    let cluster = node(&world);
    cluster.resume(membership).await.unwrap();
    world.settle().await;
    for name in [&c1, &c2] {
        assert_eq!(servers(&world, name).await, ROUTER, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn detached_containers_get_their_own_resolvers_back() {
    let world = World::new(7);
    let cluster = boot(&world, node(&world)).await;
    let c1 = start(&world, &plain("c1")).await;
    let with_dns = plain("c2").net(net());
    let c3 = start(&world, &with_dns.clone().named("c3".parse().unwrap())).await;
    let mut with_dns = with_dns;
    with_dns.dns.push("192.0.2.1".parse().unwrap());
    let c2 = start(&world, &with_dns).await;
    assert_eq!(servers(&world, &c1).await, "");
    assert_eq!(servers(&world, &c2).await, "192.0.2.1\n");
    let net = request("10.2.0.0/16");
    let addr = cluster.attach(&c1, net).await.unwrap();
    world.settle().await;
    assert_eq!(servers(&world, &c1).await, ROUTER);
    cluster.detach(&c1, addr.ip()).await.unwrap();
    world.settle().await;
    assert_eq!(servers(&world, &c1).await, "");

    assert_eq!(servers(&world, &c3).await, ROUTER);
    cluster.leave().await.unwrap();
    assert_eq!(servers(&world, &c3).await, "");
    assert_eq!(servers(&world, &c2).await, "192.0.2.1\n");
}
