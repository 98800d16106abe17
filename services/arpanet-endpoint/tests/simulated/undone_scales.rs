//! The undo of a failed `up` keeps the earlier replicas of a service, and what other clients have done to them.

use std::time::Duration;

use arpanet_testkit::engine::Container;
use tokio::time::sleep;

use crate::client::Docker;
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::Condition::Healthy;
use crate::compose::{Compose, Flaw, Spec, text, with_programs};
use crate::deploys::containers;
use crate::operations::with_flaw;
use crate::projects::{all, assert_comes_up};

/// Deploys `web` with another number of replicas, and returns its containers after the undo. `meanwhile` precedes the failure.
async fn undo_of_scale(from: usize, to: usize, meanwhile: impl AsyncFnOnce(Docker)) -> Vec<String> {
    let cluster = &SimulatedCluster::with_images().await;
    let project = |replicas| {
        let web = Spec {
            replicas,
            ..Spec::server("web")
        };
        vec![web, Spec::server("gate").after("web", Healthy)]
    };
    let test = async {
        let mut compose = Compose::new(cluster, 0, false);
        assert_comes_up(cluster, &compose, &project(from), 1).await;
        compose.waits = true;
        let broken = with_flaw(project(to), "gate", Flaw::NeverReady);
        let interference = async {
            let has_started = |own: &Container| {
                own.name.starts_with("shop-gate") && text(own, "version") == "2" && own.is_running()
            };
            while !all(cluster).iter().any(has_started) {
                sleep(Duration::from_millis(50)).await;
            }
            meanwhile(cluster.docker(1)).await;
        };
        let (result, ()) = tokio::join!(compose.up(&broken, 2), interference);
        result.unwrap_err();
        wait(90).await;
    };
    with_programs(cluster, test).await;
    let mut lines = containers(cluster);
    lines.retain(|line| line.starts_with("shop-web"));
    lines
}

#[tokio::test(start_paused = true)]
async fn the_undo_removes_the_replicas_that_the_up_has_added() {
    let stop = async |docker: Docker| docker.act("stop", "shop-web-1").await.unwrap();
    let earlier = ["shop-web-1 1 exited", "shop-web-2 1 running"];
    assert_eq!(undo_of_scale(2, 4, stop).await, earlier);
}

#[tokio::test(start_paused = true)]
async fn the_undo_creates_no_replica_that_another_client_has_removed() {
    let remove = async |docker: Docker| docker.remove("shop-web-2", "force=1").await.unwrap();
    let others = ["shop-web-1 1 running", "shop-web-3 1 running"];
    assert_eq!(undo_of_scale(3, 3, remove).await, others);
}
