//! An engine that is frozen, hung, slow or full stops nothing else.

use std::time::Duration;

use arpanet_core::ErrorKind;
use arpanet_core::relocation::{FailoverSettings, MoveGoal};
use arpanet_testkit::engine::Ailment;
use serde_json::json;
use tokio::time::Instant;

use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};
use crate::failover;

const HANGS: [(Ailment, &str); 2] = [
    (Ailment::Frozen, "has a frozen engine"),
    (Ailment::RuntimeHung, "containerd does not respond"),
];

impl SimulatedCluster {
    pub(crate) fn set_ailment(&self, host: usize, ailment: impl Into<Option<Ailment>>) {
        self.hosts[host].engine.state().set_ailment(ailment.into());
    }
}

fn web(version: &str) -> [Service; 1] {
    [Service::stateless("web", 3)
        .restarting()
        .label("version", version)]
}

async fn start() -> SimulatedCluster {
    let cluster = SimulatedCluster::start().await;
    cluster.docker(0).up(&web("1")).await.unwrap();
    wait(20).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn status_reports_each_ailment_within_30_seconds_and_its_end() {
    for (ailment, text) in HANGS
        .into_iter()
        .chain([(Ailment::DiskFull, "has a full disk")])
    {
        let cluster = start().await;
        cluster.set_ailment(2, ailment);
        wait(30).await;
        let status = cluster.status(0).await;
        assert!(
            status.contains(text) && status.lines().count() == 1,
            "{status}"
        );
        cluster.set_ailment(2, None);
        wait(15).await;
        assert_eq!(cluster.status(0).await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn usage_omits_only_the_containers_of_nodes_that_status_reports() {
    let cluster = start().await;
    let api = cluster.api(0);
    cluster.set_ailment(2, Ailment::BrokenStorage);
    let usage = api.usage("shop/web").await.unwrap();
    let unmeasured = usage.iter().filter(|own| own.file_bytes.is_none());
    assert_eq!((usage.len(), unmeasured.count()), (3, 1));

    cluster.set_ailment(2, Ailment::Frozen);
    let error = api.usage("shop/web").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    wait(30).await;
    assert!(cluster.status(0).await.contains("has a frozen engine"));
    assert_eq!(api.usage("shop/web").await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_request_for_a_container_of_a_hanging_engine_names_that_cause() {
    let cluster = start().await;
    let line = format!("POST /containers/shop-{}/restart", cluster.names(&[2]));
    cluster.set_ailment(2, Ailment::Frozen);
    wait(30).await;
    let error = format!("{:?}", cluster.docker(0).send(&line).await.unwrap_err());
    assert!(error.contains("restart the Docker engine of"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn readers_get_an_answer_within_two_seconds_before_and_after_the_verdict() {
    let cluster = start().await;
    let (docker, other) = (cluster.docker(0), format!("shop-{}", cluster.names(&[1])));
    cluster.set_ailment(2, Ailment::Frozen);
    for _ in 0..2 {
        let lines = [
            "GET /containers/json".to_owned(),
            "GET /events?until=1".to_owned(),
            format!("GET /containers/{other}/json"),
        ];
        for line in lines {
            let started = Instant::now();
            docker.send(&line).await.unwrap();
            assert!(started.elapsed() < Duration::from_secs(2), "{line}");
        }
        let listed = docker.list(json!({})).await;
        let unseen = listed
            .iter()
            .find(|own| own["Status"] == "Last seen running on node-0-3");
        assert!(
            listed.len() == 3 && unseen.is_some_and(|own| own["Labels"]["version"] == "1"),
            "{listed:#?}"
        );
        wait(30).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unchanged_project_keeps_the_containers_that_still_serve() {
    for ailment in [
        Ailment::Frozen,
        Ailment::RuntimeHung,
        Ailment::Slow(Duration::from_secs(25)),
    ] {
        let cluster = start().await;
        cluster.set_ailment(2, ailment);
        let docker = cluster.docker(0);
        for _ in 0..2 {
            docker.up(&web("1")).await.unwrap();
            wait(30).await;
        }
        assert!(docker.created.lock().is_empty(), "{ailment:?}");
        assert_eq!(cluster.resolve(0, "web").await.len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deploy_that_meets_a_hung_engine_ends_and_the_next_one_avoids_it() {
    for (ailment, _) in HANGS {
        let cluster = start().await;
        cluster.set_ailment(2, ailment);
        let started = Instant::now();
        let _ = cluster.docker(0).up(&web("2")).await;
        assert!(started.elapsed() < Duration::from_secs(60), "{ailment:?}");
        cluster.docker(1).up(&web("3")).await.unwrap();
        assert_eq!(cluster.names(&[0, 1]), "web-1 web-2 web-3");
        wait(2).await;
        assert!(!cluster.resolve(0, "web").await.contains(&2));
        cluster.set_ailment(2, None);
        wait(30).await;
        assert_eq!(
            (cluster.names(&[2]), cluster.status(0).await),
            Default::default()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_creation_that_fails_on_its_node_tries_the_next_one() {
    for (ailment, texts) in [
        (Ailment::DiskFull, ["507", "needs node-0-3"]),
        (Ailment::BrokenStorage, ["500", "(on node-0-3)"]),
    ] {
        let cluster = SimulatedCluster::start().await;
        cluster.set_ailment(2, ailment);
        cluster.docker(0).up(&web("1")).await.unwrap();
        assert_eq!(cluster.names(&[0, 1]), "web-1 web-2 web-3");
        let pinned = Service::stateless("pinned", 1).on(2);
        assert_refused(cluster.docker(0).run(&pinned).await, &texts);
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_node_is_no_longer_tried_and_is_no_target_of_a_move() {
    let cluster = SimulatedCluster::start().await;
    cluster.set_ailment(2, Ailment::DiskFull);
    wait(15).await;
    cluster.docker(0).up(&web("1")).await.unwrap();
    let requests = cluster.hosts[2].engine.state().requests.clone();
    assert!(!requests.contains(&"POST /containers/create".to_owned()));
    let goal = MoveGoal::Containers {
        containers: vec!["shop-web-1".to_owned()],
        to: Some(cluster.hosts[2].address),
    };
    let refusal = cluster.relocate(0, goal, false).await.unwrap_err();
    assert!(refusal.to_string().contains("has a full disk"), "{refusal}");
}

async fn with_failover_of_engines() -> SimulatedCluster {
    let cluster = failover::start(&web("1")).await;
    let settings = r#"{"by_restart_policy": true, "grace_seconds": 10, "engines": true}"#;
    (cluster.node(0).put_record(FailoverSettings::KEY, settings))
        .await
        .unwrap();
    wait(5).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn the_containers_of_a_stopped_engine_fail_over_on_request_unless_they_serve() {
    let cluster = failover::start(&web("1")).await;
    cluster.hosts[2].engine.state().stop(false);
    wait(600).await;
    assert_eq!(cluster.resolve(0, "web").await.len(), 2);

    for live_restore in [false, true] {
        let cluster = with_failover_of_engines().await;
        let before = cluster.names(&[0, 1]);
        cluster.hosts[2].engine.state().stop(live_restore);
        wait(45).await;
        assert_eq!(cluster.names(&[0, 1]), before);
        let status = cluster.status(0).await;
        assert_eq!(
            status.contains("fails over after five grace periods"),
            !live_restore,
            "{status}"
        );
        assert_eq!(
            status.contains("service shop/web"),
            !live_restore,
            "{status}"
        );
        wait(15).await;
        assert_eq!(cluster.names(&[0, 1]) == before, live_restore);
        assert_eq!(cluster.resolve(0, "web").await.len(), 3);
        cluster.hosts[2].engine.state().power_on();
        wait(10).await;
        assert_eq!(cluster.names(&[0, 1, 2]), "web-1 web-2 web-3");
    }
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_keeps_crashing_does_not_put_off_the_failover() {
    let cluster = with_failover_of_engines().await;
    for _ in 0..4 {
        cluster.hosts[2].engine.state().stop(false);
        wait(20).await;
        cluster.hosts[2].engine.state().power_on();
        wait(5).await;
    }
    assert_eq!(cluster.names(&[0, 1]), "web-1 web-2 web-3");
}
