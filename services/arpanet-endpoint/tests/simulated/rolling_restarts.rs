//! A restart stops at the first replica that does not come back.

use std::cell::RefCell;
use std::collections::BTreeSet;

use arpanet_core::{ErrorKind, label};
use arpanet_testkit::engine::{Container, FakeEngine, IMAGE};
use futures_util::future::{join_all, try_join_all};

use crate::client::{Service, assert_refused};
use crate::cluster::SimulatedCluster;
use crate::deployments;
use crate::deploys::{containers, running, web};
use crate::monitors::with_fault;

const REPLICAS: [&str; 3] = ["shop-web-1", "shop-web-2", "shop-web-3"];

async fn start(service: Service) -> SimulatedCluster {
    let cluster = SimulatedCluster::start().await;
    cluster.docker(0).up(&[service]).await.unwrap();
    cluster.settle().await;
    cluster
}

/// Runs a command while each start ends in a crash. Asserts that only one of three containers is down afterwards.
async fn with_typo<T>(cluster: &SimulatedCluster, command: impl Future<Output = T>) -> T {
    let result = with_fault(
        cluster,
        1,
        |engine, own| engine.state().exit(&own.id, 127),
        command,
    )
    .await;
    let all = containers(cluster);
    assert_eq!(
        all.iter().filter(|line| line.ends_with("running")).count(),
        2,
        "{all:?}"
    );
    result
}

#[tokio::test(start_paused = true)]
async fn compose_breaks_one_replica_on_any_entry_node_and_works_after_the_correction() {
    for service in [
        web("1").publish("8080"),
        web("1").restarting(),
        web("1").set("NetworkMode", "none".into()),
    ] {
        let cluster = start(service).await;
        let mut names = REPLICAS;
        for host in [0, 0, 1] {
            let docker = cluster.docker(host);
            for result in with_typo(
                &cluster,
                join_all(names.map(|name| docker.act("restart", name))),
            )
            .await
            {
                assert_refused(
                    result,
                    &["the restart has stopped at shop-web-", "code 127"],
                );
            }
            names.rotate_left(1);
        }
        let docker = cluster.docker(0);
        try_join_all(names.map(|name| docker.act("restart", name)))
            .await
            .unwrap();
        assert_eq!(containers(&cluster), running("1"));
    }
}

#[tokio::test(start_paused = true)]
async fn consecutive_requests_break_one_replica_and_work_in_any_order_after_the_correction() {
    let cluster = start(web("1")).await;
    let docker = cluster.docker(0);
    for name in REPLICAS {
        assert_refused(
            with_typo(&cluster, docker.act("restart", name)).await,
            &["stopped at shop-web-1"],
        );
    }
    for name in REPLICAS.into_iter().rev() {
        docker.act("restart", name).await.unwrap();
    }
    assert_eq!(containers(&cluster), running("1"));
}

#[tokio::test(start_paused = true)]
async fn a_failed_replica_stays_down_after_its_stop() {
    let cluster = start(web("1").restarting()).await;
    let docker = cluster.docker(0);
    with_typo(&cluster, docker.act("restart", REPLICAS[0]))
        .await
        .unwrap_err();
    docker.act("stop", REPLICAS[0]).await.unwrap();
    docker.act("restart", REPLICAS[1]).await.unwrap();
    assert_eq!(containers(&cluster)[0], "shop-web-1 1 exited");
}

#[tokio::test(start_paused = true)]
async fn a_replica_may_come_back_by_its_restart_policy() {
    let cluster = start(web("1").restarting()).await;
    let (docker, crashed) = (cluster.docker(0), RefCell::new(BTreeSet::new()));
    let fault = |engine: &FakeEngine, own: &Container| {
        if crashed.borrow_mut().insert(own.id.clone()) {
            engine.state().crash_once(&own.id);
        }
    };
    with_fault(
        &cluster,
        1,
        fault,
        try_join_all(REPLICAS.map(|name| docker.act("restart", name))),
    )
    .await
    .unwrap();
    assert_eq!(crashed.borrow().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_global_service_keeps_its_copies() {
    let cluster = start(web("1").scale(1).label(label::MODE, "global")).await;
    assert_refused(
        with_typo(&cluster, cluster.docker(0).act("restart", REPLICAS[0])).await,
        &["code 127"],
    );
}

#[tokio::test(start_paused = true)]
async fn the_service_api_breaks_one_replica() {
    let cluster = SimulatedCluster::start().await;
    cluster
        .apply(0, &deployments::web(IMAGE, "1"))
        .await
        .unwrap();
    let restart = async |host| {
        cluster
            .api(host)
            .restart("shop/web")
            .await?
            .finished()
            .await
    };
    for host in [0, 1] {
        let error = with_typo(&cluster, restart(host)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotReady, "{error}");
        assert!(error.hint().unwrap().contains("further replicas"));
    }
    restart(2).await.unwrap();
    assert_eq!(cluster.versions(&[0, 1, 2]), deployments::running("1"));
}
