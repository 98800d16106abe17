//! The containers of a dead host start on other nodes.

use std::time::Duration;

use arpanet_core::relocation::{FailoverSettings, MoveGoal};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::time::timeout;

use crate::client::Service;
use crate::cluster::{SimulatedCluster, simulate_each_seed, wait};
use crate::volumes::Rows;

const SECRET: &str = "PASSWORD=hunter2";

/// Starts these services, with failover for their restart policy.
async fn start(project: &[Service]) -> SimulatedCluster {
    let cluster = SimulatedCluster::start().await;
    let setting = cluster
        .node(0)
        .put_record(FailoverSettings::KEY, r#"{"by_restart_policy": true}"#);
    setting.await.unwrap();
    cluster.docker(0).up(project).await.unwrap();
    wait(5).await;
    cluster
}

/// Returns the names of the containers on the hosts.
fn names(cluster: &SimulatedCluster, hosts: &[usize]) -> String {
    let layout = cluster.layout();
    let mut names = Vec::from_iter(hosts.iter().flat_map(|it| layout[*it].split_whitespace()));
    names.sort_unstable();
    names.join(" ")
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
    assert_eq!(names(&cluster, &[1, 2]), "web-1 web-2 web-3");
    assert_eq!(
        (cluster.resolve(1, "web").await.len(), cluster.homes(2)),
        (3, vec![1])
    );
    let inspected = cluster.docker(2).inspect("shop-web-1").await.unwrap();
    assert_eq!(inspected["Config"]["Env"][0], SECRET);

    cluster.power_on(0).await;
    wait(5).await;
    assert_eq!(names(&cluster, &[0]), "db-1 declined-1 pinned-1");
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
    assert_eq!(names(&cluster, &[1, 2]), "worker-1 worker-2 worker-3");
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
    assert_eq!(names(&cluster, &[0, 1]), "web-1 web-2 web-3");
    assert_eq!(names(&cluster, &[2]), "");
}

#[test]
fn random_moves_partitions_and_power_cuts_leave_each_container_and_volume_once() {
    simulate_each_seed(22, "random_moves", run);
}

#[allow(clippy::print_stdout, reason = "the steps explain a failure")]
async fn run(seed: u64) {
    let project = [
        Service::stateless("web", 3),
        Service::stateless("job", 1),
        Service::with_volume("db"),
    ]
    .map(Service::restarting);
    let (mut cluster, mut random) = (start(&project).await, StdRng::seed_from_u64(seed));
    let mut rows = Rows::default();
    for _ in 0..6 {
        for _ in 0..3 {
            rows.write(&cluster);
            let [entry, host, victim, paused] = [(); 4].map(|()| random.random_range(0..3));
            let goal = match random.random_range(0..6) {
                0 => MoveGoal::Rebalance,
                1 => cluster.evacuation(host, None),
                2 => cluster.to("shop-job-1", host),
                3 => cluster.to("shop-web-1", host),
                _ => cluster.to("shop-db-1", host),
            };
            // The fault follows after some time, or in the middle of a request to an engine.
            let (step, mut pause) = (random.random_range(0..6), None);
            if cluster.hosts[entry].node.is_some() {
                let limit = Duration::from_millis(random.random_range(0..6_000));
                let paused = cluster.hosts[paused].engine.state().pause_after(step);
                tokio::select! {
                    biased;
                    outcome = timeout(limit, cluster.relocate_volumes(entry, goal.clone())) => {
                        println!("{goal:?} on {entry}: {outcome:?} after {limit:?}");
                    }
                    guard = paused => {
                        println!("{goal:?} on {entry}: interrupted at step {step}");
                        pause = Some(guard);
                    }
                }
            }
            let (fault, seconds) = (
                random.random_range(0..5),
                [0, 5, 62, 80][random.random_range(0..4)],
            );
            println!(
                "fault {fault} of {victim} for {seconds} s: {:?}",
                cluster.layout()
            );
            match (fault, cluster.hosts[victim].node.is_some()) {
                (0, true) => cluster.cut(victim).await,
                (1, true) => cluster.power_off(victim).await,
                (2, _) => cluster.heal().await,
                (_, false) => cluster.power_on(victim).await,
                _ => {}
            }
            drop(pause);
            rows.write(&cluster);
            if cluster.hosts[entry].node.is_some() && random.random() {
                let (docker, is_forced) = (cluster.docker(entry), random.random());
                println!(
                    "up on {entry}: {:?}",
                    docker.converge(&project[2..], is_forced).await
                );
            }
            wait(seconds).await;
        }
        cluster.heal().await;
        for host in 0..3 {
            if cluster.hosts[host].node.is_none() {
                cluster.power_on(host).await;
            }
        }
        wait(80).await;
        assert_eq!(names(&cluster, &[0, 1, 2]), "db-1 job-1 web-1 web-2 web-3");
        assert_eq!(cluster.status(0).await, "");
        rows.assert_complete(&cluster);
    }
}
