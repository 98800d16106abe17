//! From version 5.6 on, Compose sends no request between its creations and its starts.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cluster::{SimulatedCluster, wait};
use crate::compose::Condition::Healthy;
use crate::compose::{Compose, Flaw, Spec, with_programs};
use crate::deploys::containers;
use crate::projects::assert_comes_up;

fn server(name: &'static str, replicas: usize) -> Spec {
    Spec {
        replicas,
        ..Spec::server(name)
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
    let project = [server("api", 1), server("web", 2).after("api", Healthy)];
    let cluster = &with_first_version(&project).await;
    let test = async {
        interrupt_at(cluster, &project, "shop-web-2 2 running").await;
        wait(5).await;
        let only_api = Compose::version_5_8(cluster, 0);
        let deploy = only_api.up(&project[..1], 2);
        let result = timeout(Duration::from_secs(10), deploy).await;
        assert_eq!(result, Ok(Ok(())));
        wait(120).await;
    };
    with_programs(cluster, test).await;
    assert_eq!(containers(cluster)[0], "shop-api-1 2 running");
}
