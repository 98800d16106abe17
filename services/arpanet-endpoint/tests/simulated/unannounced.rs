//! From version 5.6 on, Compose sends no request between its creations and its starts.

use std::time::Duration;

use arpanet_testkit::engine::IMAGE;
use serde_json::json;
use tokio::io::DuplexStream;
use tokio::time::{sleep, timeout};

use crate::client::{id, label};
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::Condition::Healthy;
use crate::compose::{Compose, EVENTS, Flaw, Spec, with_programs};
use crate::deploys::containers;
use crate::projects::assert_comes_up;

fn server(name: &'static str, replicas: usize) -> Spec {
    Spec {
        replicas,
        ..Spec::server(name)
    }
}

fn constant(name: &'static str, replicas: usize) -> Spec {
    Spec {
        is_constant: true,
        ..server(name, replicas)
    }
}

fn compose(cluster: &SimulatedCluster) -> Compose {
    let mut compose = Compose::version_5_8(cluster, 0);
    compose.removes_orphans = true;
    compose
}

async fn with_first_version(project: &[Spec]) -> SimulatedCluster {
    let cluster = SimulatedCluster::with_images().await;
    let compose = compose(&cluster);
    with_programs(&cluster, assert_comes_up(&cluster, &compose, project, 1)).await;
    cluster
}

/// Interrupts the deploy of version 2 when a container has this name, version and state.
async fn interrupt_at(cluster: &SimulatedCluster, project: &[Spec], line: &str) {
    let mut compose = compose(cluster);
    compose.start_delay = Duration::from_secs(1);
    let is_reached = async {
        while !containers(cluster).iter().any(|own| own == line) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        result = compose.up(project, 2) => panic!("{result:?}"),
        () = is_reached => {}
    }
}

/// Sends the first requests of an `up`, and returns the connection that it keeps.
async fn begin_up(compose: &Compose) -> DuplexStream {
    compose.docker.begin_compose_run();
    let connection = compose.docker.send_and_keep_open("GET /_ping").await;
    let inspection = format!("GET /images/{IMAGE}/json");
    compose.docker.send(&inspection).await.unwrap();
    compose.docker.project().await;
    connection
}

async fn id_of(cluster: &SimulatedCluster, name: &str) -> String {
    id(&cluster.docker(0).inspect(name).await.unwrap()).to_owned()
}

#[tokio::test(start_paused = true)]
async fn an_up_that_only_removes_replicas_returns_after_their_removal() {
    let cluster = &with_first_version(&[server("web", 3)]).await;
    compose(cluster).up(&[server("web", 1)], 1).await.unwrap();
    assert_eq!(containers(cluster), ["shop-web-1 1 running"]);
}

#[tokio::test(start_paused = true)]
async fn an_up_that_only_removes_orphans_returns_after_their_removal_and_adds_a_release() {
    let cluster = &with_first_version(&[server("web", 1), server("old", 2)]).await;
    compose(cluster).up(&[server("web", 1)], 1).await.unwrap();
    assert_eq!(containers(cluster), ["shop-web-1 1 running"]);
    wait(10).await;
    assert_eq!(cluster.release_lines(1).await[0], "2 Removed old");
}

#[tokio::test(start_paused = true)]
async fn no_surplus_replica_runs_after_a_deploy() {
    let cluster = &with_first_version(&[server("web", 3)]).await;
    let (compose, project) = (compose(cluster), [server("web", 1)]);
    let deploy = compose.up(&project, 2);
    with_programs(cluster, deploy).await.unwrap();
    let mut running = containers(cluster);
    running.retain(|line| line.ends_with("running"));
    assert_eq!(running, ["shop-web-1 2 running"]);
}

#[tokio::test(start_paused = true)]
async fn an_orphan_stays_until_its_renamed_service_works() {
    let cluster = &with_first_version(&[server("web", 2)]).await;
    let (compose, mut project) = (compose(cluster), [server("app", 2)]);
    project[0].flaw = Some(Flaw::Exits);
    let deploy = compose.up(&project, 2);
    with_programs(cluster, deploy).await.unwrap_err();
    wait(30).await;
    let old = ["shop-web-1 1 running", "shop-web-2 1 running"];
    assert_eq!(containers(cluster), old);

    project[0].flaw = None;
    with_programs(cluster, assert_comes_up(cluster, &compose, &project, 3)).await;
    let new = ["shop-app-1 3 running", "shop-app-2 3 running"];
    assert_eq!(containers(cluster), new);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_up_is_undone() {
    let project = [server("web", 3)];
    let cluster = &with_first_version(&project).await;
    let before = containers(cluster);
    let test = async {
        interrupt_at(cluster, &project, "shop-web-3 2 running").await;
        wait(120).await;
    };
    with_programs(cluster, test).await;
    assert_eq!(containers(cluster), before);
}

#[tokio::test(start_paused = true)]
async fn no_undo_follows_an_up_that_finds_its_service_deployed() {
    for host in [0, 1] {
        let project = [server("api", 1), server("web", 2).after("api", Healthy)];
        let cluster = &with_first_version(&project).await;
        let test = async {
            interrupt_at(cluster, &project, "shop-web-2 2 running").await;
            wait(5).await;
            let only_api = Compose::version_5_8(cluster, host);
            let deploy = only_api.up(&project[..1], 2);
            let result = timeout(Duration::from_secs(10), deploy).await;
            assert_eq!(result, Ok(Ok(())));
            wait(120).await;
        };
        with_programs(cluster, test).await;
        assert_eq!(containers(cluster)[0], "shop-api-1 2 running", "{host}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_leaves_an_interrupted_up_to_its_undo() {
    for host in [0, 1] {
        let project = [server("api", 1), server("web", 2).after("api", Healthy)];
        let cluster = &with_first_version(&project).await;
        let before = containers(cluster);
        let test = async {
            interrupt_at(cluster, &project, "shop-web-2 2 running").await;
            wait(5).await;
            drop(begin_up(&Compose::version_5_8(cluster, host)).await);
            wait(120).await;
        };
        with_programs(cluster, test).await;
        assert_eq!(containers(cluster), before, "{host}");
        assert_eq!(cluster.release_lines(1).await.len(), 1, "{host}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_up_right_after_a_complete_one_finds_nothing_to_start() {
    for host in [0, 1] {
        let project = [server("web", 2)];
        let cluster = &with_first_version(&project).await;
        let first = compose(cluster);
        with_programs(cluster, first.up(&project, 2)).await.unwrap();
        let docker = Compose::version_5_8(cluster, host).docker;
        let inspection = format!("GET /images/{IMAGE}/json");
        docker.send(&inspection).await.unwrap();
        let listed = docker.project().await;
        let states = Vec::from_iter(listed.iter().map(|own| &own["State"]));
        assert_eq!(states, ["running"; 2], "{host}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_up_that_removes_replicas_and_orphans_returns_after_both() {
    let cluster = &with_first_version(&[server("api", 3), server("old", 2)]).await;
    compose(cluster).up(&[server("api", 1)], 1).await.unwrap();
    assert_eq!(containers(cluster), ["shop-api-1 1 running"]);
}

#[tokio::test(start_paused = true)]
async fn an_orphan_stays_if_the_creation_of_its_successor_waits_for_a_lower_scale() {
    let cluster = &with_first_version(&[server("api", 2), server("web", 2)]).await;
    let (compose, mut project) = (compose(cluster), [server("api", 1), server("app", 2)]);
    project[1].flaw = Some(Flaw::Exits);
    let deploy = compose.up(&project, 1);
    with_programs(cluster, deploy).await.unwrap_err();
    wait(30).await;
    let mut all = containers(cluster);
    all.retain(|line| !line.starts_with("shop-api"));
    assert_eq!(all, ["shop-web-1 1 running", "shop-web-2 1 running"]);
}

#[tokio::test(start_paused = true)]
async fn an_orphan_stays_during_a_hook_and_goes_when_the_up_ends_without_a_creation() {
    let cluster = &with_first_version(&[server("api", 1), server("web", 1)]).await;
    let (compose, orphan) = (compose(cluster), id_of(cluster, "shop-web-1").await);
    let connection = begin_up(&compose).await;
    let (line, body) = ("POST /containers/shop-api-1/exec", json!({"Cmd": ["true"]}));
    let (hook, removal) = tokio::join!(
        compose.docker.send_with(line, &body),
        compose.remove(&orphan)
    );
    hook.and(removal).unwrap();
    wait(30).await;
    assert_eq!(containers(cluster).len(), 2);
    drop(connection);
    wait(5).await;
    assert_eq!(containers(cluster), ["shop-api-1 1 running"]);
}

#[tokio::test(start_paused = true)]
async fn a_list_before_the_first_start_lacks_the_replicas_that_the_run_has_removed() {
    let project = [server("api", 1), server("web", 2)];
    let cluster = &with_first_version(&project).await;
    let (compose, surplus) = (compose(cluster), id_of(cluster, "shop-web-2").await);
    let _connection = begin_up(&compose).await;
    let existing = compose.docker.project().await;
    compose.converge(&project[..1], 2, &existing).await.unwrap();
    compose.remove(&surplus).await.unwrap();
    let mut listed = compose.docker.project().await;
    listed.retain(|own| label(own, "service") == "web");
    let first = id_of(cluster, "shop-web-1").await;
    assert_eq!(Vec::from_iter(listed.iter().map(id)), [first]);
}

#[tokio::test(start_paused = true)]
async fn an_attached_up_that_has_started_nothing_stops_its_containers_when_it_is_interrupted() {
    let cluster = &with_first_version(&[server("web", 1)]).await;
    let (compose, web) = (compose(cluster), id_of(cluster, "shop-web-1").await);
    let _connection = begin_up(&compose).await;
    drop(compose.docker.send_and_keep_open(EVENTS).await);
    wait(1).await;
    compose.docker.act("stop", &web).await.unwrap();
    assert_eq!(containers(cluster), ["shop-web-1 1 exited"]);
}

#[tokio::test(start_paused = true)]
async fn an_up_that_gives_up_a_dependency_leaves_an_interrupted_one_to_its_undo() {
    let project = [server("api", 1), server("web", 2).after("api", Healthy)];
    let cluster = &with_first_version(&project).await;
    let before = containers(cluster);
    let interruption = interrupt_at(cluster, &project, "shop-web-2 2 running");
    with_programs(cluster, interruption).await;
    wait(5).await;
    let (compose, api) = (compose(cluster), id_of(cluster, "shop-api-1").await);
    for host in &cluster.hosts {
        if host.containers().iter().any(|own| own.id == api) {
            host.engine.state().set_unhealthy(&api, true);
        }
    }
    compose.up(&project, 2).await.unwrap_err();
    with_programs(cluster, wait(120)).await;
    assert_eq!(containers(cluster), before);
    assert_eq!(cluster.release_lines(1).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_undo_follows_an_up_on_another_node_that_only_removes_a_replica() {
    let project = [server("api", 2), server("web", 2).after("api", Healthy)];
    let cluster = &with_first_version(&project).await;
    let test = async {
        interrupt_at(cluster, &project, "shop-web-2 2 running").await;
        wait(5).await;
        let only_api = Compose::version_5_8(cluster, 1);
        only_api.up(&[server("api", 1)], 2).await.unwrap();
        wait(120).await;
    };
    with_programs(cluster, test).await;
    let mut all = containers(cluster);
    all.retain(|line| line.starts_with("shop-api"));
    assert_eq!(all, ["shop-api-1 2 running"]);
}

#[tokio::test(start_paused = true)]
async fn no_undo_follows_an_up_for_a_service_whose_scale_the_interrupted_one_has_lowered() {
    let cluster = &with_first_version(&[constant("api", 3), server("web", 2)]).await;
    let project = [constant("api", 1), server("web", 2)];
    let test = async {
        interrupt_at(cluster, &project, "shop-web-2 2 running").await;
        wait(5).await;
        let only_api = Compose::version_5_8(cluster, 1);
        only_api.up(&project[..1], 2).await.unwrap();
        wait(120).await;
    };
    with_programs(cluster, test).await;
    let mut all = containers(cluster);
    all.retain(|line| line.starts_with("shop-api"));
    assert_eq!(all, ["shop-api-1 0 running"]);
}

#[tokio::test(start_paused = true)]
async fn an_up_is_a_release_only_if_its_wait_succeeds() {
    for is_attached in [false, true] {
        let cluster = &with_first_version(&[constant("api", 1)]).await;
        let mut project = [constant("api", 1), server("web", 1)];
        let mut compose = compose(cluster);
        (compose.waits, compose.is_attached) = (true, is_attached);
        let test = async {
            project[1].flaw = Some(Flaw::NeverReady);
            compose.up(&project, 2).await.unwrap_err();
            wait(30).await;
            assert_eq!(
                containers(cluster),
                ["shop-api-1 0 running"],
                "{is_attached}"
            );
            assert_eq!(cluster.release_lines(1).await.len(), 1, "{is_attached}");

            project[1].flaw = None;
            compose.up(&project, 3).await.unwrap();
            wait(30).await;
            assert_eq!(
                cluster.release_lines(1).await[0],
                "2 Added web",
                "{is_attached}"
            );
        };
        with_programs(cluster, test).await;
    }
}
