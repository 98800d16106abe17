//! Which service has a public port, and which instances receive its connections.

use arpanet_core::ingress::PublicPort;
use arpanet_core::overlay::{Attachment, Overlay};
use arpanet_core::runtime::{ContainerSpec, EngineHealth};
use arpanet_core::{Cluster, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{
    attached, name, restarting, resume_node, three_nodes, web, web_in,
};

const ADDRESSES: [&str; 3] = ["0.1", "0.2", "0.3"];

fn public(spec: ContainerSpec) -> ContainerSpec {
    spec.ingress("8080:80".parse().unwrap())
}

fn of_service(service: &str, container: &str) -> ContainerSpec {
    public(web(container).service(service.parse().unwrap(), 80))
}

/// Returns the nodes to which a host sends new connections, or `None` if it does not accept the port.
async fn targets(world: &World, at: &str) -> Option<String> {
    world.settle().await;
    let plan = world.overlay(at).ingress_plan();
    let targets = plan.ports.get(&PublicPort::tcp(8080))?.targets.values();
    let mut nodes: Vec<String> = targets.map(ToString::to_string).collect();
    nodes.sort();
    Some(nodes.join(" "))
}

async fn problems(node: &Cluster, container: &str) -> String {
    let mut all = node.containers().await.unwrap().into_iter();
    let found = all.find(|status| status.container.name == name(container));
    found.unwrap().container.problems.join("; ")
}

#[tokio::test(start_paused = true)]
async fn only_healthy_instances_receive_new_connections() {
    let (world, nodes) = three_nodes().await;
    for node in &nodes {
        node.run(&public(web("w"))).await.unwrap();
    }
    assert_eq!(targets(&world, "0.1").await.unwrap(), "0.1 0.2 0.3");
    world
        .set_health("0.2", &name("w"), Some(EngineHealth::Unhealthy))
        .unwrap();
    assert_eq!(targets(&world, "0.1").await.unwrap(), "0.1 0.3");
    nodes[0].drain_container(&name("w")).await.unwrap();
    assert_eq!(targets(&world, "0.2").await.unwrap(), "0.3");
    world.power_off("0.3");
    assert_eq!(targets(&world, "0.2").await.unwrap(), "");
    // Only the drained instance keeps its UDP flows.
    let plan = world.overlay("0.2").ingress_plan();
    let listed = nodes[1].ingress().remove(0).instances;
    let live = &plan.ports[&PublicPort::tcp(8080)].live;
    assert_eq!(*live, [listed[0].address].into());
    let states = Vec::from_iter(listed.iter().map(|it| it.state.to_string()));
    assert_eq!(states, ["drained", "failing", "unreachable"]);
    world
        .set_health("0.2", &name("w"), Some(EngineHealth::Starting))
        .unwrap();
    assert_eq!(targets(&world, "0.1").await.unwrap(), "0.2");
}

#[tokio::test(start_paused = true)]
async fn nodes_prefer_local_instances_and_follow_their_label() {
    let (world, nodes) = three_nodes().await;
    let mut spec = public(web("w"));
    spec.ingress_prefers_local = true;
    for node in &nodes[..2] {
        node.run(&spec).await.unwrap();
    }
    assert_eq!(targets(&world, "0.2").await.unwrap(), "0.2");
    assert_eq!(targets(&world, "0.3").await.unwrap(), "0.1 0.2");

    let label = |value: &str| [("arpanet.ingress".to_owned(), Some(value.to_owned()))].into();
    let second = nodes[1].local_node();
    let refused = nodes[0].update_labels(second, &label("eth0")).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidInput);
    let changed = nodes[0].update_labels(second, &label("false")).await;
    changed.unwrap();
    assert_eq!(targets(&world, "0.2").await, None);
    world.kill_agent("0.2");
    let _resumed = resume_node(&world, "0.2").await;
    assert_eq!(targets(&world, "0.2").await, None);
    assert_eq!(targets(&world, "0.3").await.unwrap(), "0.1 0.2");
}

#[tokio::test(start_paused = true)]
async fn a_service_keeps_its_port_through_an_update_and_a_power_cut() {
    let (world, nodes) = three_nodes().await;
    nodes[2].run(&of_service("web", "old")).await.unwrap();
    world.settle().await;
    for other in [of_service("api", "a"), public(web_in("a", "10.2.0.0/16"))] {
        let error = nodes[0].run(&other).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    }
    let rival = restarting(of_service("api", "rival"));
    world.start_external("0.1", &rival).unwrap();
    assert_eq!(targets(&world, "0.1").await.unwrap(), "0.3");
    let reported = problems(&nodes[0], "rival").await;
    assert!(reported.contains("8080/tcp belongs to web"), "{reported}");

    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    let update = restarting(of_service("web", "new"));
    nodes[1].run(&update).await.unwrap();
    nodes[2].remove(&name("old")).await.unwrap();
    assert_eq!(targets(&world, "0.1").await.unwrap(), "0.2");

    for at in ADDRESSES {
        world.power_off(at);
    }
    let mut nodes = Vec::new();
    for at in ADDRESSES {
        nodes.push(resume_node(&world, at).await);
    }
    assert_eq!(targets(&world, "0.3").await.unwrap(), "0.2");

    // The former owner does not take the port back.
    nodes[1].stop_container(&name("new")).await.unwrap();
    assert_eq!(targets(&world, "0.3").await.unwrap(), "0.1");
    assert_eq!(problems(&nodes[0], "rival").await, "");
    let late = of_service("web", "late");
    world.start_external("0.2", &late).unwrap();
    assert_eq!(targets(&world, "0.3").await.unwrap(), "0.1");
}

#[tokio::test(start_paused = true)]
async fn nodes_agree_on_one_service_after_concurrent_requests_for_a_port() {
    let (world, nodes) = three_nodes().await;
    // A node needs addresses of its own during the partition.
    for node in &nodes {
        node.run(&web("earlier")).await.unwrap();
    }
    world.partition(["0.3"]);
    nodes[0].run(&of_service("web", "w")).await.unwrap();
    nodes[2].run(&of_service("api", "w")).await.unwrap();
    assert_eq!(targets(&world, "0.2").await.unwrap(), "0.1");
    assert_eq!(targets(&world, "0.3").await.unwrap(), "0.3");

    world.heal_all();
    let owner = targets(&world, "0.2").await.unwrap();
    assert!(ADDRESSES.contains(&owner.as_str()), "{owner}");
    for index in [0, 2] {
        let at = ADDRESSES[index];
        assert_eq!(targets(&world, at).await.unwrap(), owner);
        let reported = problems(&nodes[index], "w").await;
        let has_conflict = reported.contains("8080/tcp belongs to");
        assert_eq!(has_conflict, at != owner, "{at}: {reported}");
    }
}

#[tokio::test(start_paused = true)]
async fn instances_stay_while_their_agent_restarts_without_its_engine() {
    let (world, nodes) = three_nodes().await;
    nodes[1].run(&public(web("w"))).await.unwrap();
    // The node stores its public ports in the background.
    world.settle().await;
    world.stop_engine("0.2");
    world.kill_agent("0.2");
    let _resumed = resume_node(&world, "0.2").await;
    assert_eq!(targets(&world, "0.1").await.unwrap(), "0.2");
    assert_eq!(world.overlay("0.2").ingress_plan().local_instances.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn instances_stay_if_their_agent_has_crashed_in_the_middle_of_a_handover() {
    let (world, _nodes) = three_nodes().await;
    let container = world.start_external("0.2", &public(web("w"))).unwrap();
    world.settle().await;
    // The link gets its new name before the records.
    let (earlier, addr) = attached(&world, "0.2").await.remove(0);
    let renamed = Attachment::new(name("w.old-00000001"), container.namespace.unwrap(), addr);
    let overlay = world.overlay("0.2");
    overlay.reattach(&earlier, &renamed).await.unwrap();
    world.kill_agent("0.2");
    world.stop_engine("0.2");
    let _resumed = resume_node(&world, "0.2").await;
    assert_eq!(targets(&world, "0.1").await.unwrap(), "0.2");
}

#[tokio::test(start_paused = true)]
async fn rejects_ports_that_cannot_work() {
    let (world, nodes) = three_nodes().await;
    let alone = public(ContainerSpec::command(["httpd"]).named(name("alone")));
    let twice = public(web("w")).ingress("8080:81".parse().unwrap());
    for spec in [&alone, &twice] {
        let error = nodes[0].run(spec).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    }
    world.start_external("0.1", &alone).unwrap();
    assert_eq!(targets(&world, "0.1").await, None);
    let reported = problems(&nodes[0], "alone").await;
    assert!(reported.contains("without an address"), "{reported}");
}
