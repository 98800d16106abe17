//! The containers of a dead host start on other nodes.

use arpanet_core::relocation::MoveGoal;
use serde_json::json;

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};

const SECRET: &str = "PASSWORD=hunter2";

/// Starts these services, with failover for their restart policy.
pub(crate) async fn start(project: &[Service]) -> SimulatedCluster {
    let cluster = SimulatedCluster::start().await;
    cluster.enable_failover().await;
    cluster.docker(0).up(project).await.unwrap();
    wait(5).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn the_requested_containers_of_a_dead_entry_node_serve_again_and_exist_once_after_its_return()
{
    let mut web = Service::stateless("web", 3).restarting().publish("8080");
    web.body["Env"] = json!([SECRET]);
    let on_entry = |service: Service| service.label("arpanet.node", "!0.2,!0.3");
    let project = [
        web,
        Service::with_volume("db").restarting().on(0),
        on_entry(Service::stateless("pinned", 1).restarting()),
        on_entry(
            Service::stateless("declined", 1)
                .restarting()
                .label("arpanet.failover", "false"),
        ),
    ];
    let mut cluster = start(&project).await;
    let obstacles = cluster.node(1).applications().failover_obstacles.clone();
    let mut obstacles = Vec::from_iter(
        obstacles
            .iter()
            .map(|it| format!("{}: {:.26}", it.container, it.reason)),
    );
    obstacles.sort();
    assert_eq!(obstacles.len(), 2, "{obstacles:?}");
    assert_eq!(obstacles[0], "shop-db-1: it uses the volume shop_db");
    let mut records = cluster.node(1).discovery().watch_records("").await.unwrap();
    assert!(!format!("{:?}", records.next().await).contains("hunter2"));

    cluster.power_off(0).await;
    wait(50).await;
    assert_eq!(cluster.resolve(1, "web").await.len(), 2);
    wait(15).await;
    assert_eq!(cluster.names(&[1, 2]), "web-1 web-2 web-3");
    assert_eq!(
        (cluster.resolve(1, "web").await.len(), cluster.homes(2)),
        (3, vec![1])
    );
    let inspected = cluster.docker(2).inspect("shop-web-1").await.unwrap();
    assert_eq!(inspected["Config"]["Env"][0], SECRET);

    cluster.power_on(0).await;
    wait(5).await;
    assert_eq!(cluster.names(&[0]), "db-1 declined-1 pinned-1");
    assert_eq!(
        (cluster.homes(2), cluster.status(2).await),
        (vec![0], String::new())
    );
    let docker = cluster.docker(0);
    docker.up(&project).await.unwrap();
    assert!(docker.created.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_container_that_restarts_repeatedly_fails_over_and_keeps_trying() {
    let mut worker = Service::stateless("worker", 3).restarting();
    worker.body["Cmd"] = json!(["exit 1"]);
    let mut cluster = start(&[worker]).await;
    cluster.power_off(0).await;
    wait(65).await;
    assert_eq!(cluster.names(&[1, 2]), "worker-1 worker-2 worker-3");
}

#[tokio::test(start_paused = true)]
async fn a_rebalance_does_not_count_the_copies_that_a_returning_host_removes() {
    let cluster = start(&[Service::stateless("web", 3).restarting()]).await;
    cluster.cut(0).await;
    wait(65).await;
    cluster.hosts[0].engine.state().refuses_removals = true;
    cluster.heal().await;
    let events = cluster.relocate(1, MoveGoal::Rebalance, true).await;
    let events = events.unwrap();
    assert!(events.contains("planned node-0-1"), "{events}");
}

#[tokio::test(start_paused = true)]
async fn a_stopped_container_is_not_revived() {
    let cluster = start(&[Service::stateless("web", 3).restarting()]).await;
    let name = |host: usize| format!("shop-{}", cluster.layout()[host]);
    let (early, late) = (name(0), name(1));
    cluster.docker(1).act("stop", &early).await.unwrap();
    cluster.settle().await;
    let before = cluster.layout();
    cluster.cut(0).await;
    wait(100).await;
    cluster.heal().await;
    cluster.cut(1).await;
    cluster.docker(2).act("stop", &late).await.unwrap();
    wait(100).await;
    assert_eq!(cluster.layout(), before);
}

#[tokio::test(start_paused = true)]
async fn nothing_moves_for_a_flapping_host_a_power_cut_of_all_or_a_minority() {
    let mut cluster = start(&[Service::stateless("web", 3).restarting()]).await;
    let before = cluster.layout();
    for _ in 0..4 {
        cluster.cut(2).await;
        wait(45).await;
        cluster.heal().await;
    }
    for host in [1, 2] {
        cluster.power_off(host).await;
    }
    wait(400).await;
    cluster.power_off(0).await;
    for host in 0..3 {
        cluster.power_on(host).await;
        wait(120).await;
    }
    assert_eq!(cluster.layout(), before);
}

#[tokio::test(start_paused = true)]
async fn two_nodes_report_that_nothing_fails_over() {
    let mut cluster = SimulatedCluster::start().await;
    cluster.power_off(2).await;
    cluster
        .node(0)
        .forget(cluster.hosts[2].address)
        .await
        .unwrap();
    cluster.settle().await;
    cluster
        .docker(0)
        .run(&Service::stateless("web", 1).label("arpanet.failover", "true"))
        .await
        .unwrap();
    wait(5).await;
    let reason = &cluster.node(1).applications().failover_obstacles[0].reason;
    assert!(reason.contains("at least 3 nodes"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_host_that_joins_again_removes_its_replaced_containers() {
    let mut cluster = start(&[Service::stateless("web", 3).restarting()]).await;
    cluster.power_off(2).await;
    let status = cluster.status(0).await;
    assert!(
        status.contains("fails over after the grace period"),
        "{status}"
    );
    wait(70).await;
    cluster
        .node(0)
        .forget(cluster.hosts[2].address)
        .await
        .unwrap();
    cluster.settle().await;
    cluster.rejoin(2, 0).await;
    wait(5).await;
    assert_eq!(cluster.names(&[0, 1]), "web-1 web-2 web-3");
    assert_eq!(cluster.names(&[2]), "");
}
