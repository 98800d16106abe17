//! The members of a replicated store, with the label `arpanet.group`.

use std::collections::BTreeSet;
use std::time::Duration;

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;
use arpanet_testkit::simulation::ContainerFault;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::client::{Docker, Outcome, Service, assert_refused, id};
use crate::cluster::{IMAGES, SimulatedCluster, wait};
use crate::deploys::containers;

pub(crate) const NAMES: [&str; 3] = ["one", "two", "three"];
pub(crate) const SLOW: &str = IMAGES[1].0;

fn ungrouped(version: &str, image: &str) -> [Service; 3] {
    NAMES.map(|name| {
        let mut service = Service::with_volume(name).restarting();
        service.body["Image"] = image.into();
        service
            .label("version", version)
            .label("com.docker.compose.image", image)
    })
}

pub(crate) fn store(version: &str, image: &str) -> [Service; 3] {
    ungrouped(version, image).map(|service| service.label("arpanet.group", "Store"))
}

async fn start(hosts: usize) -> SimulatedCluster {
    let cluster = SimulatedCluster::with_hosts(hosts).await;
    cluster.docker(0).up(&store("1", SLOW)).await.unwrap();
    wait(60).await;
    cluster
}

pub(crate) fn hosts_of_members(cluster: &SimulatedCluster) -> BTreeSet<usize> {
    let has_member = |host: &usize| {
        cluster.hosts[*host]
            .containers()
            .iter()
            .any(|it| it.is_running())
    };
    (0..cluster.hosts.len()).filter(has_member).collect()
}

/// Returns the lowest number of members that have run for 2 s, which they need to become ready, while a job runs.
pub(crate) async fn fewest_ready<T>(
    cluster: &SimulatedCluster,
    job: impl Future<Output = T>,
) -> (usize, T) {
    const STEP: Duration = Duration::from_millis(10);
    let (mut fewest, mut history) = (usize::MAX, Vec::<BTreeSet<_>>::new());
    let watch = async {
        loop {
            let all = cluster.hosts.iter().flat_map(|host| host.containers());
            history.push(
                all.filter(|it| it.is_running())
                    .map(|it| (it.started(), it.id))
                    .collect(),
            );
            let earlier = &history[history.len().saturating_sub(190)];
            fewest = fewest.min(earlier.intersection(&history[history.len() - 1]).count());
            sleep(STEP).await;
        }
    };
    let result = tokio::select! {
        result = job => result,
        never = watch => never,
    };
    (fewest, result)
}

/// Compose 2 starts independent services at the same time.
async fn up_at_once(docker: &Docker, services: &[Service]) -> Outcome {
    docker.create_all(services, false).await?;
    let waiting = docker
        .list(json!({"label": ["com.docker.compose.project=shop"]}))
        .await;
    let starts = waiting
        .iter()
        .map(|container| docker.act("start", id(container)));
    join_all(starts).await.into_iter().collect()
}

#[tokio::test(start_paused = true)]
async fn members_get_different_hosts_and_are_replaced_one_at_a_time_on_their_data() {
    let cluster = start(3).await;
    assert_eq!(hosts_of_members(&cluster).len(), 3);
    let host = cluster.hosts_of("shop-two-1")[0];
    cluster.append(host, "shop-two-1", "first");
    let docker = cluster.docker(1);
    assert_eq!(
        fewest_ready(&cluster, docker.up(&store("2", SLOW))).await,
        (2, Ok(()))
    );
    assert_eq!(
        fewest_ready(&cluster, up_at_once(&docker, &store("3", SLOW))).await,
        (2, Ok(()))
    );
    assert_eq!(
        containers(&cluster),
        [
            "shop-one-1 3 running",
            "shop-three-1 3 running",
            "shop-two-1 3 running"
        ]
    );
    assert_eq!(cluster.append(host, "shop-two-1", "second"), "first second");
    assert_eq!(cluster.status(0).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_broken_version_reaches_one_member_and_a_later_one_repairs_that() {
    for image in ["crashing", "never-ready"] {
        let cluster = start(3).await;
        let docker = cluster.docker(0);
        let (fewest, result) =
            fewest_ready(&cluster, up_at_once(&docker, &store("2", image))).await;
        assert!(fewest == 2 && result.is_err(), "{fewest} {result:?}");
        let all = containers(&cluster);
        let old = all.iter().filter(|line| line.ends_with(" 1 running"));
        assert_eq!((all.len(), old.count()), (3, 2), "{all:?}");
        assert_eq!(
            fewest_ready(&cluster, up_at_once(&docker, &store("3", SLOW)))
                .await
                .1,
            Ok(())
        );
        assert!(
            containers(&cluster)
                .iter()
                .all(|line| line.ends_with("-1 3 running"))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_member_stops_while_another_one_is_lost() {
    let cluster = start(3).await;
    let (lost, entry) = (
        cluster.hosts_of("shop-three-1")[0],
        cluster.hosts_of("shop-one-1")[0],
    );
    cluster.cut(lost).await;
    let (docker, changed) = (cluster.docker(entry), &store("2", SLOW)[..1]);
    assert_refused(
        docker.up(changed).await,
        &[
            "shop-one-1 must keep running, because shop-three-1 of its group is on",
            "stop shop-one-1",
        ],
    );
    assert!(
        containers(&cluster)
            .iter()
            .all(|line| line.ends_with("-1 1 running"))
    );
    docker.act("stop", "shop-one-1").await.unwrap();
    docker.up(changed).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_runs_after_the_loss_of_the_entry_node_at_any_time() {
    for millis in (0..3000).step_by(250) {
        let cluster = start(4).await;
        let entry = (0..4)
            .find(|host| !hosts_of_members(&cluster).contains(host))
            .unwrap();
        let (docker, services) = (cluster.docker(entry), store("2", SLOW));
        timeout(Duration::from_millis(millis), docker.up(&services))
            .await
            .unwrap_err();
        cluster.stop_endpoint(entry).await;
        wait(90).await;
        let all = containers(&cluster);
        let serving = all
            .iter()
            .filter(|line| line.contains("-1 ") && line.ends_with("running"));
        assert_eq!(serving.count(), 3, "{millis}: {all:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_moves_a_member_only_to_a_host_without_one() {
    for (hosts, result) in [(4, " moved "), (3, "has another member of the group store")] {
        let cluster = start(hosts).await;
        let goal = cluster.evacuation(*hosts_of_members(&cluster).first().unwrap(), None);
        let lines = cluster.relocate_volumes(0, goal).await.unwrap();
        assert!(lines.contains(result), "{lines}");
        assert_eq!(hosts_of_members(&cluster).len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_group_needs_a_host_for_each_member_unless_it_can_use_only_one() {
    let cluster = SimulatedCluster::with_hosts(2).await;
    let reasons = ["has another member of the group store", "add-host"];
    assert_refused(cluster.docker(0).up(&store("1", SLOW)).await, &reasons);

    for (hosts, node) in [(1, ""), (3, "0.2")] {
        let cluster = SimulatedCluster::with_hosts(hosts).await;
        let store = |version| store(version, SLOW).map(|own| own.label("arpanet.node", node));
        for version in ["1", "2"] {
            cluster.docker(0).up(&store(version)).await.unwrap();
            wait(30).await;
        }
        assert_eq!(hosts_of_members(&cluster).len(), 1);
        cluster.docker(0).down(&store("2")).await.unwrap();
        let led = store("3").map(|own| own.label("arpanet.leader", "http:8008/primary"));
        assert_refused(cluster.docker(0).up(&led).await, &reasons);
    }
}

#[tokio::test(start_paused = true)]
async fn members_that_share_a_host_stay_deployable_and_a_drain_separates_them() {
    let cluster = SimulatedCluster::with_images().await;
    let docker = cluster.docker(0);
    docker.up(&ungrouped("1", SLOW)).await.unwrap();
    wait(60).await;
    docker.up(&store("2", SLOW)).await.unwrap();
    docker.down(&[]).await.unwrap();
    docker.up(&store("3", SLOW)).await.unwrap();
    wait(60).await;
    let groups = &cluster.node(0).applications().crowded_groups;
    assert!(groups.len() == 1 && groups[0].containers.len() == 3);

    let goal = cluster.evacuation(cluster.hosts_of("shop-one-1")[0], None);
    let (fewest, lines) = fewest_ready(&cluster, cluster.relocate_volumes(0, goal)).await;
    assert_eq!(
        (fewest, hosts_of_members(&cluster).len()),
        (2, 3),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn two_members_never_fail_over_to_one_host() {
    let mut cluster = SimulatedCluster::with_hosts(5).await;
    let member = Service::stateless("store", 4).label("arpanet.group", "store");
    let member = member.label("arpanet.failover", "true");
    cluster.docker(0).up(&[member]).await.unwrap();
    wait(60).await;
    let earlier = hosts_of_members(&cluster);
    for host in earlier.iter().take(2) {
        cluster.power_off(*host).await;
    }
    wait(600).await;
    let free = (0..5).find(|host| !earlier.contains(host)).unwrap();
    assert_eq!(cluster.hosts[free].containers().len(), 1);
    assert!(
        cluster
            .hosts
            .iter()
            .all(|host| host.containers().len() == 1)
    );
}

#[tokio::test(start_paused = true)]
async fn no_member_moves_or_restarts_while_another_one_is_unhealthy() {
    let cluster = start(4).await;
    let all = cluster.hosts.iter().enumerate();
    let mut members = all.filter_map(|(number, host)| Some((number, host.containers().pop()?)));
    let [(host, own), (other_host, other)] = [(); 2].map(|()| members.next().unwrap());
    let other_engine = &cluster.hosts[other_host].engine;
    other_engine.state().set_unhealthy(&other.id, true);
    wait(2).await;
    let reason = format!(
        "{} must keep running, because {} of its group",
        own.name, other.name
    );
    // Without its volumes, the member stays, and the reboot of its host would stop it.
    let goal = || cluster.evacuation(host, None);
    for lines in [
        cluster.relocate_volumes(0, goal()).await,
        cluster.relocate(0, goal(), false).await,
    ] {
        let last = lines.unwrap().lines().last().unwrap().to_owned();
        assert!(
            last.contains(" failed ") && last.contains(&reason),
            "{last}"
        );
    }
    assert_refused(
        cluster.docker(0).act("restart", &own.name).await,
        &[&reason],
    );
    assert_eq!(cluster.hosts[host].containers()[0].started(), own.started());
    cluster.docker(0).act("restart", &other.name).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn compose_gets_the_result_of_the_label_for_a_check_as_the_health() {
    let cluster = SimulatedCluster::start().await;
    let web = Service::stateless("web", 1)
        .on(1)
        .label("arpanet.check", "tcp:80");
    let web = web
        .label("arpanet.check.interval", "1s")
        .label("arpanet.check.rise", "5");
    cluster.compose_up(0, &[web]).await;
    let health = async || {
        let compose = cluster.docker(0);
        compose.begin_compose_run();
        let mut inspected = compose.inspect("shop-web-1").await.unwrap();
        assert_eq!(inspected["Config"]["Healthcheck"]["Test"][0], "CMD");
        inspected["State"]["Health"]["Status"].take()
    };
    assert_eq!(health().await, "starting");
    wait(30).await;
    assert_eq!(health().await, "healthy");
    let (node, name) = (cluster.hosts[1].address, "shop-web-1".parse().unwrap());
    let fault = ContainerFault::Fails("no table".to_owned());
    cluster.world.set_fault(node, &name, Some(fault)).unwrap();
    wait(30).await;
    assert_eq!(health().await, "unhealthy");
    let inspected = cluster.docker(0).inspect("shop-web-1").await.unwrap();
    assert!(inspected["State"]["Health"].is_null());
}

#[tokio::test(start_paused = true)]
async fn up_suggests_the_label_once_for_three_services_with_one_image_and_their_own_volumes() {
    let cluster = SimulatedCluster::with_images().await;
    for (services, suggestions) in [
        (&ungrouped("1", SLOW)[..2], 0),
        (&ungrouped("1", SLOW), 1),
        (&ungrouped("2", SLOW), 1),
        (&store("3", SLOW), 0),
    ] {
        let docker = cluster.docker(0);
        docker.up(services).await.unwrap();
        assert_eq!(
            docker.warnings().matches("arpanet.group=NAME").count(),
            suggestions
        );
        wait(60).await;
    }
    let invalid = Service::stateless("web", 1).label("arpanet.group", "a,b");
    assert_refused(
        cluster.docker(0).run(&invalid).await,
        &["400", "arpanet.group"],
    );
}

#[tokio::test(start_paused = true)]
async fn concurrent_applies_replace_one_member_at_a_time() {
    let cluster = &SimulatedCluster::with_images().await;
    let apply_all = async |version: &str| {
        let applies = NAMES.map(|name| async move {
            let mut container = ContainerSpec::image(SLOW)
                .env("VERSION", version)
                .mount(format!("{name}:/data").parse().unwrap());
            container
                .labels
                .insert("arpanet.group".to_owned(), "store".to_owned());
            let (api, spec) = (
                cluster.endpoint(0).deployments(),
                ServiceSpec::new(format!("shop/{name}"), container),
            );
            api.apply(&spec).await.unwrap().finished().await.unwrap();
        });
        join_all(applies).await;
    };
    apply_all("1").await;
    assert_eq!(hosts_of_members(cluster).len(), 3);
    assert_eq!(fewest_ready(cluster, apply_all("2")).await.0, 2);
}
