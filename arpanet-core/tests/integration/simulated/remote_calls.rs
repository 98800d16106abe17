//! Calls to other nodes, labels, resources and the quorum.

use std::time::Duration;

use arpanet_core::cluster::{LabelChanges, NodeResources};
use arpanet_core::runtime::{ContainerSpec, LogOptions};
use arpanet_core::watch::Change;
use arpanet_core::{Cluster, ErrorKind, NodeAddr, Runtime};
use arpanet_testkit::simulation::World;
use futures_util::StreamExt;
use tokio::time::{Instant, sleep};

pub(crate) fn web() -> ContainerSpec {
    let spec = ContainerSpec::image("nginx:1").net("10.1.0.0/16".parse().unwrap());
    spec.service("web".parse().unwrap(), 80)
        .env("KEY", "secret")
}

fn addr(text: &str) -> NodeAddr {
    text.parse().unwrap()
}

pub(crate) fn change(key: &str, value: Option<&str>) -> LabelChanges {
    [(key.to_owned(), value.map(str::to_owned))].into()
}

async fn reboot(world: &World, node: &str) -> Cluster {
    world.power_off(node);
    world.power_on(node);
    let cluster = world.cluster(node);
    let membership = world.store(node).load().unwrap().unwrap();
    cluster.resume(membership).await.unwrap();
    world.settle().await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_container_of_another_node_enters_and_leaves_dns_with_the_call() {
    let (world, nodes) = World::with_clusters(3).await;
    let remote = nodes[0].on(addr("0.2"));
    let name = remote.run(&web()).await.unwrap().name;
    assert_eq!(world.lookup("0.3", "web")[0].node, addr("0.2"));

    let all = nodes[2].all_containers().await.unwrap();
    assert_eq!((all.containers.len(), all.unreachable.len()), (1, 0));
    assert_eq!(all.containers[0].container.spec.env.0["KEY"], "");

    remote.drain_container(&name).await.unwrap();
    assert!(world.lookup("0.3", "web").is_empty());
    let health = remote.container(&name).await.unwrap().health.unwrap();
    assert_eq!(health.to_string(), "failing: drained");

    // The drain ends with the container, not with its name.
    remote.remove(&name).await.unwrap();
    remote.run(&web().named(name.clone())).await.unwrap();
    assert_eq!(world.lookup("0.3", "web").len(), 1);

    let other = ContainerSpec::image("redis:1").named(name);
    let local = nodes[1].run(&other).await.unwrap_err();
    let error = remote.run(&other).await.unwrap_err();
    assert_eq!(
        (error.kind(), error.to_string(), error.hint()),
        (ErrorKind::Conflict, local.to_string(), local.hint())
    );
}

#[tokio::test(start_paused = true)]
async fn a_run_that_is_repeated_after_a_lost_connection_creates_one_container() {
    let mut completed = 0;
    for delay_ms in (0..400).step_by(20) {
        let (world, nodes) = World::with_clusters(2).await;
        world.set_delay(Duration::from_millis(20));
        let (remote, spec) = (nodes[0].on(addr("0.2")), web());
        let (first, ()) = tokio::join!(remote.run(&spec), async {
            sleep(Duration::from_millis(delay_ms)).await;
            world.cut("0.2");
        });
        world.settle().await;
        world.heal_all();
        world.settle().await;
        if let Err(error) = first {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            completed += remote.list().await.unwrap().len();
            remote.run(&spec).await.unwrap();
        }
        assert_eq!(remote.list().await.unwrap().len(), 1, "{delay_ms} ms");
        // After a success, the same spec stands for another container.
        remote.run(&spec).await.unwrap();
        assert_eq!(remote.list().await.unwrap().len(), 2, "{delay_ms} ms");
    }
    assert!(completed > 0, "no call has lost only its reply");
}

#[tokio::test(start_paused = true)]
async fn unknown_dead_and_stopped_nodes_are_reported() {
    let (world, nodes) = World::with_clusters(4).await;
    let error = nodes[0].on(addr("0.9")).list().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    nodes[3].leave().await.unwrap();
    world.settle().await;

    world.cut("0.2");
    for expected in ["did not accept a connection", "is down"] {
        let started_at = Instant::now();
        let all = nodes[0].all_containers().await.unwrap();
        assert!(started_at.elapsed() < Duration::from_secs(1));
        let errors = Vec::from_iter(all.unreachable.values().map(ToString::to_string));
        assert_eq!(errors.len(), 2, "{errors:?}");
        assert!(errors[0].contains(expected), "{errors:?}");
        assert!(errors[1].contains("is stopped"), "{errors:?}");
        world.settle().await;
    }
    let name = "web".parse().unwrap();
    let found = nodes[0].find_containers(&name).await.unwrap();
    assert!(found.unreachable.keys().eq(&["0.2", "0.4"].map(addr)));
}

#[tokio::test(start_paused = true)]
async fn a_search_by_name_finds_the_containers_with_and_without_an_address() {
    let (_world, nodes) = World::with_clusters(3).await;
    let name: arpanet_core::ContainerName = "twin".parse().unwrap();
    let plain = ContainerSpec::image("redis:1");
    nodes[0].run(&web()).await.unwrap();
    for (node, spec) in [(1, web()), (2, plain.clone())] {
        nodes[node].run(&plain).await.unwrap();
        let twin = spec.named(name.clone());
        nodes[node].run(&twin).await.unwrap();
    }
    let found = nodes[0].find_containers(&name).await.unwrap();
    let holders = Vec::from_iter(found.containers.iter().map(|status| status.node));
    assert_eq!(holders, ["0.2", "0.3"].map(addr));
    assert!(found.unreachable.is_empty());
}

#[tokio::test(start_paused = true)]
async fn streams_notice_a_lost_node_and_watches_continue() {
    let (world, nodes) = World::with_clusters(2).await;
    let remote = nodes[0].on(addr("0.2"));
    let name = remote.run(&web()).await.unwrap().name;
    let logs = remote.log_stream(&name, LogOptions::all().follow()).await;
    let mut watch = remote.watch().await.unwrap();
    std::assert_matches!(watch.next().await, Some(Change::Snapshot(all)) if all.len() == 1);

    world.cut("0.2");
    let error = logs.unwrap().next().await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_eq!(watch.next().await, Some(Change::Stale));
    nodes[1].remove(&name).await.unwrap();
    world.heal_all();
    let changes: Vec<_> = watch.take(2).collect().await;
    assert_eq!(changes, [Change::Fresh, Change::Removed(name)]);
}

#[tokio::test(start_paused = true)]
async fn labels_are_merged_limited_and_stored() {
    let (world, nodes) = World::with_clusters(3).await;
    let (zone, gpu) = (change("zone", Some("a")), change("gpu", Some("")));
    let (first, second) = tokio::join!(
        nodes[0].update_labels(addr("0.2"), &zone),
        nodes[2].update_labels(addr("0.2"), &gpu)
    );
    assert_eq!(first.unwrap().len().max(second.unwrap().len()), 2);
    let too_many = (0..31).map(|number| (number.to_string(), Some(String::new())));
    for changes in [
        change("two words", Some("a")),
        change("zone", Some(&"a".repeat(201))),
        change("zone", Some("\u{1b}[2J")),
        too_many.collect(),
    ] {
        let result = nodes[0].update_labels(addr("0.2"), &changes).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidInput);
    }

    let rebooted = reboot(&world, "0.2").await;
    let mut resources = NodeResources::default();
    resources.cpus = 4;
    rebooted.publish_resources(&resources).await.unwrap();
    let removal = change("gpu", None);
    nodes[0].update_labels(addr("0.2"), &removal).await.unwrap();
    let listed = &nodes[0].nodes().await.unwrap()[1];
    assert_eq!(listed.labels, [("zone".to_owned(), "a".to_owned())].into());
    assert_eq!(listed.resources, Some(resources));
}

#[tokio::test(start_paused = true)]
async fn only_a_side_with_more_than_half_of_all_nodes_has_a_quorum() {
    let (world, nodes) = World::with_clusters(4).await;
    let quorums = || Vec::from_iter(nodes.iter().map(Cluster::has_quorum));
    assert_eq!(quorums(), [true; 4]);
    world.cut("0.1");
    world.settle().await;
    assert_eq!(quorums(), [false, true, true, true]);
    // A restart does not make the node forget the others.
    assert!(!reboot(&world, "0.1").await.has_quorum());
    nodes[3].leave().await.unwrap();
    world.settle().await;
    assert!(!nodes[1].has_quorum());
    nodes[1].forget(addr("0.1")).await.unwrap();
    world.settle().await;
    assert!(nodes[1].has_quorum());
}

#[tokio::test(start_paused = true)]
async fn a_node_learns_of_a_broken_link_between_two_others() {
    let (world, nodes) = World::with_clusters(4).await;
    let links = async || {
        world.settle().await;
        let all = nodes[0].disconnected_nodes_of_all().await.into_iter();
        Vec::from_iter(all.map(|(_, disconnected)| disconnected.unwrap()))
    };
    world.cut_between("0.2", "0.3");
    assert_eq!(
        links().await,
        [vec![], vec![addr("0.3")], vec![addr("0.2")], vec![]]
    );
    world.heal_all();
    assert_eq!(links().await, [[]; 4]);
}
