//! Manually registered instances, which do not belong to a container.

use arpanet_core::ErrorKind;
use arpanet_core::discovery::Instance;
use arpanet_core::runtime::ContainerSpec;
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{net, password};

fn instance(id: &str, node: &str, port: u16) -> Instance {
    let node: arpanet_core::NodeAddr = node.parse().unwrap();
    let ip = node.overlay();
    Instance::new(id.parse().unwrap(), "api".parse().unwrap(), ip, port, node)
}

fn ports(world: &World, at: &str) -> Vec<u16> {
    let found = world.lookup(at, "api");
    found.iter().map(|instance| instance.port).collect()
}

#[tokio::test(start_paused = true)]
async fn registered_instances_are_found_unless_their_node_is_drained() {
    let (world, nodes) = World::with_clusters(2).await;
    for _ in 0..2 {
        nodes[1].register(instance("a1", "0.2", 80)).await.unwrap();
        assert_eq!(ports(&world, "0.1"), [80]);
    }
    // An instance replaces another one with the same id.
    nodes[1].register(instance("a1", "0.2", 81)).await.unwrap();
    assert_eq!(ports(&world, "0.1"), [81]);

    nodes[0].drain(nodes[1].local_node()).await.unwrap();
    world.settle().await;
    assert!(ports(&world, "0.1").is_empty());
    // An instance that is registered on a drained node stays out of lookups. Other nodes are not affected.
    nodes[1].register(instance("a2", "0.2", 82)).await.unwrap();
    nodes[0].register(instance("a3", "0.1", 83)).await.unwrap();
    world.settle().await;
    assert_eq!(ports(&world, "0.2"), [83]);
    let all = nodes[0].instances().await.unwrap();
    assert_eq!(
        all.iter()
            .filter(|instance| instance.service.as_str() == "api")
            .count(),
        3
    );
    nodes[0].undrain(nodes[1].local_node()).await.unwrap();
    world.settle().await;
    assert_eq!(ports(&world, "0.1"), [81, 82, 83]);

    for _ in 0..2 {
        nodes[1].deregister(&"a1".parse().unwrap()).await.unwrap();
        world.settle().await;
        assert_eq!(ports(&world, "0.1"), [82, 83]);
    }
    let result = nodes[1].register(instance("a4", "0.1", 84)).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test(start_paused = true)]
async fn a_failed_registration_has_no_effect() {
    let world = World::new(1);
    let cluster = world.cluster("0.1");
    let error = cluster
        .register(instance("a1", "0.1", 80))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    cluster.boot(&password("Apples")).await.unwrap();
    world.settle().await;
    assert!(ports(&world, "0.1").is_empty());
}

#[tokio::test(start_paused = true)]
async fn instances_of_running_containers_are_registered_again() {
    let (world, nodes) = World::with_clusters(1).await;
    let spec = ContainerSpec::command(["httpd"])
        .net(net())
        .service("api".parse().unwrap(), 80);
    nodes[0].run(&spec).await.unwrap();
    let id = world.lookup("0.1", "api").remove(0).id;
    nodes[0].deregister(&id).await.unwrap();
    world.settle().await;
    assert_eq!(ports(&world, "0.1"), [80]);
}
