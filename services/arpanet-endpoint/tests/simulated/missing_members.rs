//! A member whose host was forgotten stays missing until a host is free. With `arpanet.group.replace`, it then returns without a command.

use arpanet_testkit::engine::FakeEngine;

use crate::client::{Service, assert_refused};
use crate::cluster::{IMAGES, SimulatedCluster, wait};
use crate::compose::{Compose, Spec, with_programs};
use crate::deploys::containers;
use crate::groups::{NAMES, SLOW, hosts_of_members, store};
use crate::member_order::{LABELS, spec};
use crate::projects::all;
use crate::rollbacks::PREVIOUS;

const REPLACE: &str = "arpanet.group.replace";

fn host_of(cluster: &SimulatedCluster, service: &str) -> Option<usize> {
    let name = format!("shop-{service}-1");
    cluster.hosts.iter().position(|host| {
        let mut all = host.containers().into_iter();
        host.node.is_some() && all.any(|own| own.name == name && own.is_running())
    })
}

/// Forgets the host of a member, and returns that.
async fn lose(cluster: &mut SimulatedCluster, service: &str) -> usize {
    let host = host_of(cluster, service).unwrap();
    cluster.power_off(host).await;
    let other = cluster.hosts.iter().find_map(|other| other.node.as_ref());
    other
        .unwrap()
        .forget(cluster.hosts[host].address)
        .await
        .unwrap();
    host
}

async fn add_empty_host(cluster: &mut SimulatedCluster, host: usize, seed: usize) {
    let engine = FakeEngine::new(51, 100);
    engine.state().declare_images(&IMAGES);
    cluster.replace_disk(host, engine, seed).await;
}

async fn start(hosts: usize, services: &[Service]) -> SimulatedCluster {
    let cluster = SimulatedCluster::with_hosts(hosts).await;
    cluster.compose_up(0, services).await;
    wait(60).await;
    cluster
}

fn replaced(services: [Service; 3]) -> [Service; 3] {
    services.map(|service| service.label(REPLACE, "true"))
}

#[tokio::test(start_paused = true)]
async fn without_a_free_host_up_and_a_rollback_change_the_other_members_and_warn() {
    for is_version_5 in [false, true] {
        let project = NAMES.map(|name| Spec {
            has_volume: true,
            labels: vec![("arpanet.group", "store")],
            ..Spec::server(name)
        });
        let mut cluster = SimulatedCluster::with_images().await;
        let up = async |cluster: &SimulatedCluster, host, version| {
            let compose = Compose::new(cluster, host, is_version_5);
            let deploy = async {
                compose.up(&project, version).await.unwrap();
                wait(30).await;
            };
            with_programs(cluster, deploy).await;
            compose.docker.warnings()
        };
        for version in [1, 2] {
            up(&cluster, 0, version).await;
        }
        let entry = host_of(&cluster, "one").unwrap();
        let lost = lose(&mut cluster, "three").await;
        cluster.hosts[lost].engine.state().containers.clear();
        wait(5).await;
        let versions =
            |version| ["one", "two"].map(|name| format!("shop-{name}-1 {version} running"));
        for version in [2, 3] {
            let warnings = up(&cluster, entry, version).await;
            assert!(
                warnings.contains("shop-three-1 was not created, and stays missing"),
                "{warnings}"
            );
            assert_eq!(containers(&cluster), versions(version));
            let problems = cluster.problems(entry).await;
            assert!(
                problems.len() == 1 && problems[0].message == "service shop/three is down",
                "{problems:?}"
            );
            assert!(
                problems[0]
                    .hint
                    .contains("without a member of the group store"),
                "{problems:?}"
            );
        }
        let mut request = PREVIOUS.confirm_data(true);
        request.to = Some(1);
        let result = with_programs(&cluster, cluster.roll_back_shop(entry, request)).await;
        assert!(
            result
                .unwrap()
                .warnings
                .concat()
                .contains("shop/three stays missing")
        );
        assert_eq!(containers(&cluster), versions(1));

        // Without the label, only a command gives the data up.
        add_empty_host(&mut cluster, lost, entry).await;
        wait(120).await;
        assert_eq!(containers(&cluster), versions(1));
        assert!(cluster.decline(entry, "shop/three").await);
        up(&cluster, entry, 1).await;
        assert_eq!(
            (host_of(&cluster, "three"), cluster.status(entry).await),
            (Some(lost), String::new())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_returns_empty_when_a_host_joins() {
    let services = replaced(store("1", SLOW));
    let mut cluster = start(3, &services).await;
    let entry = host_of(&cluster, "one").unwrap();
    cluster.append(host_of(&cluster, "three").unwrap(), "shop-three-1", "old");
    let lost = lose(&mut cluster, "three").await;
    wait(120).await;
    assert_eq!(host_of(&cluster, "three"), None);
    assert!(
        cluster
            .status(entry)
            .await
            .starts_with("service shop/three is down")
    );

    let drain = cluster.relocate(entry, cluster.evacuation(entry, None), false);
    assert!(drain.await.unwrap().contains("shop-three-1 does not run"));

    add_empty_host(&mut cluster, lost, entry).await;
    wait(20).await;
    assert_eq!(cluster.append(lost, "shop-three-1", "new"), "new");
    assert_eq!(cluster.status(entry).await, "");
    let volume = cluster.docker(entry).send("GET /volumes/shop_three").await;
    assert_eq!(
        volume.unwrap()["Labels"]["com.docker.compose.project"],
        "shop"
    );
    let ids = || Vec::from_iter(all(&cluster).into_iter().map(|own| own.id));
    let earlier = ids();
    cluster.compose_up(entry, &services).await;
    assert_eq!(ids(), earlier);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_missed_a_version_returns_only_by_a_deploy() {
    let project = NAMES.map(|name| Spec {
        has_volume: true,
        labels: vec![("arpanet.group", "store"), (REPLACE, "true")],
        ..Spec::server(name)
    });
    let up = async |cluster: &SimulatedCluster, host, project: &[Spec], version| {
        let compose = Compose::new(cluster, host, false);
        let deploy = async {
            compose.up(project, version).await.unwrap();
            wait(30).await;
        };
        with_programs(cluster, deploy).await;
    };
    for (named, version, returns) in [(3, 2, false), (2, 2, false), (3, 1, true)] {
        let mut cluster = SimulatedCluster::with_images().await;
        up(&cluster, 0, &project, 1).await;
        let entry = host_of(&cluster, "one").unwrap();
        let lost = lose(&mut cluster, "three").await;
        cluster.hosts[lost].engine.state().containers.clear();
        wait(5).await;
        up(&cluster, entry, &project[..named], version).await;
        add_empty_host(&mut cluster, lost, entry).await;
        with_programs(&cluster, wait(120)).await;
        assert_eq!(
            host_of(&cluster, "three").is_some(),
            returns,
            "{named} {version}"
        );
        if !returns {
            let hint = &cluster.problems(entry).await[0].hint;
            assert!(
                hint.contains("has missed a change of its version"),
                "{hint}"
            );
            up(&cluster, entry, &project, version).await;
        }
        let expected =
            ["one", "three", "two"].map(|name| format!("shop-{name}-1 {version} running"));
        assert_eq!(containers(&cluster), expected);
        assert_eq!(cluster.status(entry).await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_returns_only_while_the_others_are_ready_and_have_a_leader() {
    let mut cluster = SimulatedCluster::with_hosts(4).await;
    for name in NAMES {
        let mut spec = spec(name, "1").group_replace(true);
        spec.container = spec
            .container
            .mount(format!("{name}:/data").parse().unwrap());
        cluster.apply(0, &spec).await.unwrap();
    }
    let standby = host_of(&cluster, "two").unwrap();
    lose(&mut cluster, "three").await;
    let set_unhealthy = |is_unhealthy| {
        let id = cluster.hosts[standby].containers().remove(0).id;
        cluster.hosts[standby]
            .engine
            .state()
            .set_unhealthy(&id, is_unhealthy);
    };
    for (leaders, is_unhealthy) in [(0, false), (2, false), (1, true), (1, false)] {
        // On the way from no leader to two, the group has one for a moment.
        set_unhealthy(true);
        cluster.set_leading("shop-one-1", leaders > 0);
        cluster.set_leading("shop-two-1", leaders > 1);
        wait(5).await;
        set_unhealthy(is_unhealthy);
        wait(60).await;
        let has_returned = host_of(&cluster, "three").is_some();
        assert_eq!(
            has_returned,
            leaders == 1 && !is_unhealthy,
            "{leaders} {is_unhealthy}"
        );
    }
    assert_eq!(hosts_of_members(&cluster).len(), 3);
    assert_eq!(cluster.status(standby).await, "");
}

#[tokio::test(start_paused = true)]
async fn two_members_return_one_at_a_time_and_only_with_a_leader() {
    for has_leader in [false, true] {
        let mut services = replaced(store("1", SLOW));
        if has_leader {
            services = services.map(|service| service.label(LABELS[1].0, LABELS[1].1));
        }
        let mut cluster = start(5, &services).await;
        let (entry, second) = (
            host_of(&cluster, "one").unwrap(),
            host_of(&cluster, "two").unwrap(),
        );
        cluster.set_leading("shop-one-1", true);
        cluster.power_off(second).await;
        lose(&mut cluster, "three").await;
        wait(60).await;
        assert_eq!(hosts_of_members(&cluster).len(), 1);
        cluster
            .node(entry)
            .forget(cluster.hosts[second].address)
            .await
            .unwrap();
        for _ in 0..600 {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            let all = all(&cluster);
            assert!(
                all.iter()
                    .filter(|own| own.is_running() && own.is_starting)
                    .count()
                    <= 1
            );
        }
        assert_eq!(
            hosts_of_members(&cluster).len(),
            if has_leader { 3 } else { 1 }
        );
        if !has_leader {
            // One of three members is no majority, so two empty ones could outvote it.
            assert_refused(
                cluster.docker(entry).up(&services).await,
                &["would start without"],
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_returning_member_stays_stopped_and_does_not_block_its_group() {
    let mut cluster = start(4, &replaced(store("1", SLOW))).await;
    let (entry, old) = (
        host_of(&cluster, "one").unwrap(),
        host_of(&cluster, "three").unwrap(),
    );
    let address = cluster.hosts[old].address;
    cluster.cut(old).await;
    cluster.node(entry).forget(address).await.unwrap();
    // The simulation sends nothing to a removed node.
    cluster
        .node(old)
        .discovery()
        .remove_member(address)
        .await
        .unwrap();
    wait(30).await;
    cluster.power_off(old).await;
    cluster.rejoin(old, entry).await;
    wait(120).await;
    assert!(host_of(&cluster, "three").is_some_and(|host| host != old));
    assert!(!cluster.hosts[old].containers()[0].is_running());
    cluster
        .docker(entry)
        .act("restart", "shop-one-1")
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_a_down_a_new_member_leaves_the_hosts_with_volumes_to_their_members() {
    for (index, name) in NAMES.into_iter().enumerate() {
        let mut services = store("1", SLOW);
        let cluster = start(3, &services).await;
        services.swap(0, index);
        cluster.docker(0).down(&services[..1]).await.unwrap();
        wait(30).await;
        cluster.compose_up(0, &services).await;
        assert_eq!(hosts_of_members(&cluster).len(), 3, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_label_needs_a_check() {
    let cluster = SimulatedCluster::start().await;
    let member = Service::with_volume("one").label("arpanet.group", "store");
    let result = cluster.docker(0).up(&[member.label(REPLACE, "true")]).await;
    assert_refused(result, &["400", REPLACE, "without a healthcheck"]);
}
