//! External containers, which other clients of the engine have created. Also tests reservations and drained nodes.

use std::net::Ipv4Addr;
use std::time::Duration;

use arpanet_core::addr::PluginBlock;
use arpanet_core::cluster::ClusterEvent;
use arpanet_core::overlay::AttachAddr;
use arpanet_core::runtime::{ContainerSpec, EngineHealth, NetRequest, Runtime};
use arpanet_core::{AppAddr, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{
    attached, lookup_ips, name, net, received, restarting, resume_node, web_in,
};

fn web(container: &str) -> ContainerSpec {
    restarting(web_in(container, net()))
}

fn warnings(events: &mut tokio::sync::broadcast::Receiver<ClusterEvent>) -> Vec<String> {
    received(events)
        .filter_map(|event| match event {
            ClusterEvent::Warning { message } => Some(message),
            _ => None,
        })
        .collect()
}

#[tokio::test(start_paused = true)]
async fn attaches_and_registers_external_containers() {
    let (world, nodes) = World::with_clusters(2).await;
    world.start_external("0.2", &web("shop_web_1")).unwrap();
    world.start_external("0.2", &web("shop_web_2")).unwrap();
    world.settle().await;
    let both = lookup_ips(&world, "0.1", "web");
    assert_eq!(both.len(), 2, "{both:?}");
    assert_eq!(attached(&world, "0.2").await.len(), 2);
    world.remove_external("0.2", &name("shop_web_1"));
    world.settle().await;
    assert_eq!(lookup_ips(&world, "0.1", "web").len(), 1);
    assert_eq!(attached(&world, "0.2").await.len(), 1);
    drop(nodes);
}

#[tokio::test(start_paused = true)]
async fn warns_about_a_missing_namespace_only_if_the_container_stays() {
    let (world, nodes) = World::with_clusters(1).await;
    let mut events = nodes[0].events();
    for container in ["exited", "broken"] {
        let container = world.start_external("0.1", &web(container)).unwrap();
        world.remove_namespace("0.1", container.namespace.as_ref().unwrap());
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    world.remove_external("0.1", &name("exited"));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let warnings = warnings(&mut events);
    assert!(
        warnings.len() == 1 && warnings[0].starts_with("container broken"),
        "{warnings:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn keeps_the_address_after_any_restart() {
    let (world, mut nodes) = World::with_clusters(2).await;
    world.start_external("0.2", &web("w1")).unwrap();
    world.settle().await;
    let before = lookup_ips(&world, "0.1", "web");
    assert_eq!(before.len(), 1);

    world.exit_container("0.2", &name("w1"), 1).unwrap();
    world.settle().await;
    assert_eq!(lookup_ips(&world, "0.1", "web"), before);

    world.kill_agent("0.2");
    world.settle().await;
    // Another container starts while no agent runs.
    world.start_external("0.2", &web("w2")).unwrap();
    nodes[1] = resume_node(&world, "0.2").await;
    let both = lookup_ips(&world, "0.1", "web");
    assert!(both.len() == 2 && both.contains(&before[0]), "{both:?}");

    world.power_off("0.2");
    world.settle().await;
    assert!(lookup_ips(&world, "0.1", "web").is_empty());
    nodes[1] = resume_node(&world, "0.2").await;
    assert_eq!(lookup_ips(&world, "0.1", "web"), both);
}

#[tokio::test(start_paused = true)]
async fn waits_for_a_named_network_and_warns_once() {
    let (world, nodes) = World::with_clusters(1).await;
    let mut events = nodes[0].events();
    let spec = restarting(web_in("w1", "shop"));
    world.start_external("0.1", &spec).unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let warnings = warnings(&mut events);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(
        warnings[0].contains("w1") && warnings[0].contains("shop"),
        "{warnings:?}"
    );
    assert!(lookup_ips(&world, "0.1", "web").is_empty());
    let network = nodes[0].create_network("shop".parse().unwrap(), None).await;
    world.settle().await;
    let found = world.lookup("0.1", "web");
    assert_eq!(found[0].net, Some(network.unwrap().net));
}

#[tokio::test(start_paused = true)]
async fn reports_the_loss_of_an_address_that_is_in_use() {
    let (world, nodes) = World::with_clusters(2).await;
    let mut events = nodes[1].events();
    let spec_for = |name| restarting(web_in(name, "10.1.0.5/16"));
    world.start_external("0.1", &spec_for("w1")).unwrap();
    world.settle().await;
    world.start_external("0.2", &spec_for("w2")).unwrap();
    world.settle().await;
    let lost = received(&mut events).any(|event| matches!(event, ClusterEvent::AddressLost { .. }));
    assert!(lost);
    assert!(attached(&world, "0.2").await.is_empty());
    // When the other container is removed, this one gets the address.
    world.remove_external("0.1", &name("w1"));
    world.settle().await;
    assert_eq!(attached(&world, "0.2").await.len(), 1);
    assert_eq!(lookup_ips(&world, "0.1", "web"), ["10.1.0.5"]);
}

#[tokio::test(start_paused = true)]
async fn does_not_reassign_a_detached_network() {
    let (world, nodes) = World::with_clusters(1).await;
    world.start_external("0.1", &web("w1")).unwrap();
    world.settle().await;
    let ip = lookup_ips(&world, "0.1", "web")[0].parse().unwrap();
    nodes[0].detach(&name("w1"), ip).await.unwrap();
    world.settle().await;
    assert!(lookup_ips(&world, "0.1", "web").is_empty());
    let result = nodes[0].attach(&name("w1"), NetRequest::Net(net())).await;
    assert_eq!(
        lookup_ips(&world, "0.1", "web"),
        [result.unwrap().ip().to_string()]
    );
}

#[tokio::test(start_paused = true)]
async fn a_plugin_gets_the_node_address_of_its_block() {
    let (world, _nodes) = World::with_clusters(2).await;
    let mut spec = ContainerSpec::command(["proxy"])
        .named(name("p1"))
        .service("proxy".parse().unwrap(), 53);
    spec.plugin = PluginBlock::new(241);
    world.start_external("0.2", &spec).unwrap();
    world.settle().await;
    assert_eq!(lookup_ips(&world, "0.1", "proxy"), ["10.241.0.2"]);
    let block = AttachAddr::Plugin(PluginBlock::new(241).unwrap());
    assert_eq!(attached(&world, "0.2").await, [(name("p1"), block)]);
    world.remove_external("0.2", &name("p1"));
    world.settle().await;
    assert!(attached(&world, "0.2").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn reports_privileged_addresses() {
    let (world, nodes) = World::with_clusters(1).await;
    let mut events = nodes[0].events();
    let mut plugin = ContainerSpec::command(["proxy"]).named(name("p1"));
    plugin.plugin = PluginBlock::new(241);
    let flat = ContainerSpec::command(["app"])
        .named(name("f1"))
        .addr("10.3.0.9/8".parse().unwrap());
    let mut privileged = Vec::new();
    for spec in [&plugin, &flat, &web("w1")] {
        let container = world.start_external("0.1", spec).unwrap();
        privileged.push(nodes[0].privileged_addresses(&container));
    }
    world.settle().await;
    let ips = ["10.241.0.1", "10.3.0.9"].map(|ip| vec![ip.parse::<Ipv4Addr>().unwrap()]);
    assert_eq!(privileged, [&ips[..], &[vec![]]].concat());
    let mut reported: Vec<(String, Vec<Ipv4Addr>)> = received(&mut events)
        .filter_map(|event| match event {
            ClusterEvent::Privileged { container, ip } => Some((container.to_string(), vec![ip])),
            _ => None,
        })
        .collect();
    reported.sort();
    let [plugin, flat] = ips;
    assert_eq!(
        reported,
        [("f1".to_owned(), flat), ("p1".to_owned(), plugin)]
    );
}

#[tokio::test(start_paused = true)]
async fn aliases_are_not_services_and_pass_while_a_container_starts() {
    use arpanet_core::discovery::Health::{Critical, Passing, Starting};
    let (world, nodes) = World::with_clusters(2).await;
    let spec = web("w1")
        .alias("shop".parse().unwrap())
        .alias("web".parse().unwrap());
    world.start_external("0.2", &spec).unwrap();
    for (engine, of_service, of_alias) in [
        (EngineHealth::Starting, Starting, Passing),
        (EngineHealth::Healthy, Passing, Passing),
        (EngineHealth::Unhealthy, Critical, Critical),
        (EngineHealth::Paused, Critical, Critical),
    ] {
        world.set_health("0.2", &name("w1"), Some(engine)).unwrap();
        world.settle().await;
        let instances = nodes[0].instances().await.unwrap();
        let names: Vec<_> = instances
            .iter()
            .filter(|instance| instance.net.is_some())
            .flat_map(|instance| instance.names().map(|name| (name, instance.health)))
            .collect();
        assert_eq!(
            names,
            [("web", of_service), ("shop", of_alias), ("web", of_service)]
        );
        assert!(lookup_ips(&world, "0.1", "shop").is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn unhealthy_containers_leave_lookups_until_they_recover() {
    let (world, _nodes) = World::with_clusters(2).await;
    world.start_external("0.2", &web("w1")).unwrap();
    world.settle().await;
    for (health, serves) in [
        (EngineHealth::Starting, 0),
        (EngineHealth::Healthy, 1),
        (EngineHealth::Unhealthy, 0),
        (EngineHealth::Healthy, 1),
    ] {
        world.set_health("0.2", &name("w1"), Some(health)).unwrap();
        world.settle().await;
        assert_eq!(lookup_ips(&world, "0.1", "web").len(), serves, "{health:?}");
        // An unhealthy container keeps its address.
        assert_eq!(attached(&world, "0.2").await.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn warns_about_invalid_labels() {
    let (world, nodes) = World::with_clusters(1).await;
    let mut events = nodes[0].events();
    let labels = [(arpanet_core::label::NET, "10.1.0.1/16")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let problems = arpanet_core::label::parse(&labels.into(), None).problems;
    world
        .start_external_with_problems("0.1", &web("w1"), problems)
        .unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let warnings = warnings(&mut events);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("w1") && warnings[0].contains("arpanet.net=10.1.0.1/16"));
}

#[tokio::test(start_paused = true)]
async fn a_container_takes_over_its_reserved_address() {
    let (world, mut nodes) = World::with_clusters(2).await;
    let reserved = nodes[1].plumbing().reserve(net(), None).await.unwrap();
    let ip = reserved.ip();
    // A repeated reservation returns the same address. Other nodes cannot reserve it.
    assert_eq!(
        nodes[1].plumbing().reserve(net(), Some(ip)).await.unwrap(),
        reserved
    );
    world.settle().await;
    let error = nodes[0]
        .plumbing()
        .reserve(net(), Some(ip))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(nodes[0].plumbing().reserved_addresses().is_empty());

    let spec = restarting(web_in("w1", reserved));
    world.start_external("0.2", &spec).unwrap();
    world.settle().await;
    assert_eq!(lookup_ips(&world, "0.1", "web"), [ip.to_string()]);

    // Reservations and addresses survive a restart of the agent.
    world.kill_agent("0.2");
    world.settle().await;
    nodes[1] = resume_node(&world, "0.2").await;
    assert_eq!(nodes[1].plumbing().reserved_addresses(), [reserved]);
    assert_eq!(lookup_ips(&world, "0.1", "web"), [ip.to_string()]);
    assert_eq!(
        nodes[1].plumbing().reserve(net(), Some(ip)).await.unwrap(),
        reserved
    );

    world.remove_external("0.2", &name("w1"));
    for _ in 0..2 {
        nodes[1].plumbing().release(reserved).await.unwrap();
    }
    world.settle().await;
    let result: AppAddr = nodes[0].plumbing().reserve(net(), Some(ip)).await.unwrap();
    assert_eq!(result, reserved);
}

#[tokio::test(start_paused = true)]
async fn does_not_reserve_a_released_address_that_a_container_has() {
    for is_released_first in [true, false] {
        let (world, nodes) = World::with_clusters(1).await;
        let addr = nodes[0].plumbing().reserve(net(), None).await.unwrap();
        if is_released_first {
            nodes[0].plumbing().release(addr).await.unwrap();
        }
        world.start_external("0.1", &web_in("w1", addr)).unwrap();
        world.settle().await;
        if !is_released_first {
            nodes[0].plumbing().release(addr).await.unwrap();
        }
        assert_ne!(
            nodes[0].plumbing().reserve(net(), None).await.unwrap(),
            addr
        );
    }
}

#[tokio::test(start_paused = true)]
async fn reserves_an_address_that_a_local_container_has() {
    let (world, nodes) = World::with_clusters(2).await;
    let addr: AppAddr = "10.1.0.5/16".parse().unwrap();
    let spec = restarting(web_in("w1", addr));
    world.start_external("0.2", &spec).unwrap();
    world.settle().await;
    assert_eq!(
        nodes[1]
            .plumbing()
            .reserve(net(), Some(addr.ip()))
            .await
            .unwrap(),
        addr
    );
    world.settle().await;
    assert_eq!(lookup_ips(&world, "0.1", "web"), ["10.1.0.5"]);
    nodes[1].plumbing().release(addr).await.unwrap();
    world.settle().await;
    assert_eq!(lookup_ips(&world, "0.1", "web"), ["10.1.0.5"]);
}

#[tokio::test(start_paused = true)]
async fn a_drained_node_is_excluded_from_lookups() {
    let (world, mut nodes) = World::with_clusters(3).await;
    for at in ["0.1", "0.2"] {
        world.start_external(at, &web("w1")).unwrap();
    }
    world.settle().await;
    let both = lookup_ips(&world, "0.3", "web");
    let node2 = nodes[1].local_node();
    for _ in 0..2 {
        nodes[0].drain(node2).await.unwrap();
        world.settle().await;
        assert_eq!(lookup_ips(&world, "0.3", "web").len(), 1);
        assert_eq!(attached(&world, "0.2").await.len(), 1);
    }
    let status = nodes[2].nodes().await.unwrap();
    let drained: Vec<bool> = status.iter().map(|node| node.drained).collect();
    assert_eq!(drained, [false, true, false]);
    // The state survives a restart of the drained node and of the node that has drained it.
    for (at, place) in [(1, "0.2"), (0, "0.1")] {
        world.kill_agent(place);
        world.settle().await;
        nodes[at] = resume_node(&world, place).await;
        assert_eq!(lookup_ips(&world, "0.3", "web").len(), 1);
    }
    for _ in 0..2 {
        nodes[2].undrain(node2).await.unwrap();
        world.settle().await;
        assert_eq!(lookup_ips(&world, "0.3", "web"), both);
    }
    let unknown = nodes[0].drain("9.9".parse().unwrap()).await.unwrap_err();
    assert_eq!(unknown.kind(), ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn ignores_containers_with_host_networking() {
    let (world, nodes) = World::with_clusters(1).await;
    let spec = web("w1");
    world.runtime("0.1").create(&spec).await.unwrap();
    world.start_external("0.1", &spec).unwrap();
    world
        .remove_container_namespace("0.1", &name("w1"))
        .unwrap();
    world.settle().await;
    assert!(attached(&world, "0.1").await.is_empty());
    assert!(lookup_ips(&world, "0.1", "web").is_empty());
    drop(nodes);
}
