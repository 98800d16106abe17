//! After the first replica of a version has passed, the others of a deploy by Compose start together.

use std::time::Duration;

use arpanet_core::cluster::NodeResources;
use arpanet_testkit::engine::{Container, Host};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::client::{assert_refused, id};
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::{Compose, Spec, text, with_programs};
use crate::deploys::containers;
use crate::projects::{all, assert_comes_up, assert_runs};

fn project(replicas: usize) -> [Spec; 1] {
    [Spec {
        replicas,
        ..Spec::server("web")
    }]
}

async fn with_first_version(replicas: usize) -> SimulatedCluster {
    let cluster = SimulatedCluster::with_images().await;
    let (compose, project) = (Compose::new(&cluster, 0, false), project(replicas));
    with_programs(&cluster, assert_comes_up(&cluster, &compose, &project, 1)).await;
    cluster
}

/// Returns the number of each host's successors that run, and lack their replica's name.
fn launched(cluster: &SimulatedCluster) -> Vec<usize> {
    Vec::from_iter(cluster.hosts.iter().map(|host| {
        let mut own = host.containers();
        own.retain(|own| own.is_running() && own.name.contains(".next-"));
        own.len()
    }))
}

async fn until_batch_runs(cluster: &SimulatedCluster) {
    let since = Instant::now();
    while launched(cluster).iter().sum::<usize>() < 2 {
        assert!(since.elapsed().as_secs() < 60, "no batch has started");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Creates the second version, and returns the ids in the list on which Compose bases its starts.
async fn create(compose: &Compose, project: &[Spec]) -> Vec<String> {
    compose.create(project, 2).await.unwrap();
    let filter = [
        "com.docker.compose.project=shop",
        "com.docker.compose.oneoff=False",
    ];
    let listed = compose.docker.list(json!({"label": filter})).await;
    Vec::from_iter(listed.iter().map(|own| id(own).to_owned()))
}

#[tokio::test(start_paused = true)]
async fn the_first_replica_starts_alone_and_then_two_on_each_host() {
    for version in ["2.40", "5.5", "5.8"] {
        let (cluster, project) = (&with_first_version(12).await, project(12));
        let compose = match version {
            "5.8" => Compose::version_5_8(cluster, 1),
            _ => Compose::new(cluster, 1, version == "5.5"),
        };
        let mut most = 0;
        let watch = async {
            loop {
                let counts = launched(cluster);
                let total = counts.iter().sum::<usize>();
                let has_passed = (all(cluster).iter())
                    .any(|own| text(own, "version") == "2" && !own.name.contains(".next-"));
                assert!(has_passed || total <= 1, "{counts:?}");
                assert!(counts.iter().all(|count| *count <= 2), "{counts:?}");
                most = most.max(total);
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            result = with_programs(cluster, compose.up(&project, 2)) => result.unwrap(),
            never = watch => never,
        }
        assert!(most >= 5, "{most}");
        // The last start returns only when all replicas have their names.
        let mut expected = Vec::from_iter((1..=12).map(|it| format!("shop-web-{it} 2 running")));
        expected.sort();
        assert_eq!(containers(cluster), expected);
        wait(10).await;
        assert_eq!(cluster.release_lines(2).await[0], "2 Changed web");
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_uses_over_half_of_its_memory_starts_one_replica_at_a_time() {
    let (cluster, project) = (&with_first_version(12).await, project(12));
    for (host, used) in [3, 3, 5].into_iter().enumerate() {
        let mut resources = NodeResources::default();
        (resources.memory_bytes, resources.memory_used_bytes) = (8 << 30, used << 30);
        let node = cluster.node(host);
        node.publish_resources(&resources).await.unwrap();
    }
    cluster.settle().await;
    let compose = Compose::new(cluster, 1, false);
    let mut most = [0; 3];
    let watch = async {
        loop {
            for (most, count) in most.iter_mut().zip(launched(cluster)) {
                *most = count.max(*most);
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        result = with_programs(cluster, compose.up(&project, 2)) => result.unwrap(),
        never = watch => never,
    }
    assert_eq!(most, [2, 2, 1]);
    let has_new_version = |line: &String| line.ends_with(" 2 running");
    assert!(containers(cluster).iter().all(has_new_version));
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_fails_after_its_start_has_returned_fails_the_up() {
    let (cluster, project) = (&with_first_version(6).await, project(6));
    let compose = Compose::new(cluster, 0, false);
    let test = async {
        let ids = create(&compose, &project).await;
        for own in &ids[..5] {
            compose.docker.act("start", own).await.unwrap();
        }
        let crash = async {
            let is_running = |host: &&Host| {
                (host.containers().iter()).any(|own| own.id == ids[2] && own.is_running())
            };
            loop {
                if let Some(host) = cluster.hosts.iter().find(is_running) {
                    return host.engine.state().exit(&ids[2], 3);
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        let (result, ()) = tokio::join!(compose.docker.act("start", &ids[5]), crash);
        assert_refused(result, &["shop/web was rolled back", "code 3"]);
        wait(10).await;
        assert_runs(cluster, &project[0], Some(1), "after the rollback");
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn an_up_that_ends_before_its_last_start_is_undone_unless_another_continues() {
    for is_continued in [false, true] {
        let (cluster, project) = (&with_first_version(6).await, project(6));
        let compose = Compose::new(cluster, 0, false);
        let test = async {
            for own in &create(&compose, &project).await[..4] {
                compose.docker.act("start", own).await.unwrap();
            }
            if is_continued {
                compose.up(&project, 2).await.unwrap();
            }
            wait(90).await;
            let version = if is_continued { 2 } else { 1 };
            assert_runs(cluster, &project[0], Some(version), "after the pause");
        };
        with_programs(cluster, test).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_interruption_of_a_batch_starts_no_further_replica_and_is_undone() {
    for (replicas, is_continued) in [(4, false), (4, true), (12, false), (12, true)] {
        let (cluster, project) = (&with_first_version(replicas).await, project(replicas));
        let compose = Compose::new(cluster, 0, false);
        let test = async {
            tokio::select! {
                _ = compose.up(&project, 2) => panic!("the deploy has ended too early"),
                () = until_batch_runs(cluster) => {}
            }
            wait(15).await;
            let is_new = |own: &&Container| own.is_running() && text(own, "version") == "2";
            assert!(all(cluster).iter().filter(is_new).count() <= 8);
            if is_continued {
                compose.up(&project, 2).await.unwrap();
            }
            wait(120).await;
            let version = if is_continued { 2 } else { 1 };
            assert_runs(cluster, &project[0], Some(version), "after the pause");
        };
        with_programs(cluster, test).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_a_user_stops_during_the_deploy_stays_stopped() {
    let (cluster, mut project) = (&with_first_version(4).await, project(4));
    project[0].labels = vec![("arpanet.update.monitor", "30s")];
    let compose = Compose::new(cluster, 0, false);
    let stop = async {
        until_batch_runs(cluster).await;
        wait(10).await;
        let engine = cluster.engine(cluster.hosts_of("shop-web-2")[0]);
        engine.act("stop", "shop-web-2").await.unwrap();
    };
    let deploy = async { tokio::join!(compose.up(&project, 2), stop) };
    let (result, ()) = with_programs(cluster, deploy).await;
    let is_restarted = containers(cluster).contains(&"shop-web-2 2 running".to_owned());
    assert!(!is_restarted, "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_a_user_stops_before_its_replacement_stays_stopped_after_the_undo() {
    let (cluster, project) = (&with_first_version(4).await, project(4));
    let compose = Compose::new(cluster, 0, false);
    let test = async {
        let ids = create(&compose, &project).await;
        for own in &ids[..3] {
            compose.docker.act("start", own).await.unwrap();
        }
        let listed = compose.docker.inspect(&ids[1]).await.unwrap();
        let number = &listed["Config"]["Labels"]["com.docker.compose.container-number"];
        let name = format!("shop-web-{}", number.as_str().unwrap());
        cluster.docker(1).act("stop", &name).await.unwrap();
        compose.docker.act("start", &ids[3]).await.unwrap_err();
        wait(90).await;
        name
    };
    let name = with_programs(cluster, test).await;
    let (stopped, others): (Vec<_>, Vec<_>) =
        (containers(cluster).into_iter()).partition(|line| line.starts_with(&name));
    assert_eq!(stopped, [format!("{name} 1 exited")]);
    let is_old = |line: &String| line.ends_with(" 1 running");
    assert!(others.len() == 3 && others.iter().all(is_old), "{others:?}");
    assert!(!cluster.status(0).await.contains("crashed"));
}

#[tokio::test(start_paused = true)]
async fn a_batch_of_a_first_up_skips_a_replica_that_a_user_has_stopped_meanwhile() {
    let (cluster, project) = (&SimulatedCluster::with_images().await, project(5));
    let compose = Compose::new(cluster, 0, false);
    let test = async {
        let ids = create(&compose, &project).await;
        for own in &ids[..4] {
            compose.docker.act("start", own).await.unwrap();
        }
        cluster.docker(1).act("stop", &ids[2]).await.unwrap();
        compose.docker.act("start", &ids[4]).await.unwrap();
        wait(90).await;
        ids
    };
    let ids = with_programs(cluster, test).await;
    let stopped = all(cluster).into_iter().filter(|own| !own.is_running());
    assert_eq!(Vec::from_iter(stopped.map(|own| own.id)), [&*ids[2]]);
    assert_eq!(cluster.release_lines(2).await, ["1 Added web"]);
}

#[tokio::test(start_paused = true)]
async fn the_up_that_completes_an_interrupted_first_one_adds_the_first_release() {
    let (cluster, project) = (&SimulatedCluster::with_images().await, project(5));
    let test = async {
        let compose = Compose::new(cluster, 0, false);
        let ids = create(&compose, &project).await;
        compose.docker.act("start", &ids[0]).await.unwrap();
        wait(30).await;
        assert_comes_up(cluster, &Compose::new(cluster, 1, false), &project, 2).await;
    };
    with_programs(cluster, test).await;
    assert_eq!(cluster.release_lines(2).await, ["1 Added web"]);
}

#[tokio::test(start_paused = true)]
async fn the_last_start_of_a_first_up_starts_the_others_and_has_their_error() {
    for has_error in [false, true] {
        let (cluster, project) = (&SimulatedCluster::with_images().await, project(5));
        let compose = Compose::new(cluster, 0, false);
        let ids = create(&compose, &project).await;
        let running = || all(cluster).iter().filter(|own| own.is_running()).count();
        for own in &ids[..4] {
            compose.docker.act("start", own).await.unwrap();
            assert_eq!(running(), 1);
        }
        if has_error {
            cluster.docker(1).remove(&ids[2], "").await.unwrap();
            assert_refused(compose.docker.act("start", &ids[4]).await, &[&ids[2]]);
        } else {
            compose.docker.act("start", &ids[4]).await.unwrap();
            assert_eq!(running(), 5);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_the_agent_that_loses_a_batch_fails_the_last_start() {
    let (cluster, project) = (&SimulatedCluster::with_images().await, project(5));
    let mut compose = Compose::new(cluster, 0, false);
    let ids = create(&compose, &project).await;
    for own in &ids[..4] {
        compose.docker.act("start", own).await.unwrap();
    }
    cluster.stop_endpoint(0).await;
    cluster.start_endpoint(0).await;
    wait(1).await;
    compose.docker.reconnect(cluster.docker(0));
    let result = compose.docker.act("start", &ids[4]).await;
    assert_refused(result, &["has restarted during the starts of shop/web"]);
    with_programs(cluster, assert_comes_up(cluster, &compose, &project, 2)).await;
}

#[tokio::test(start_paused = true)]
async fn the_successors_of_an_interrupted_up_join_no_batch_that_a_restart_could_lose() {
    let (cluster, project) = (&with_first_version(4).await, project(4));
    let compose = Compose::new(cluster, 0, false);
    let test = async {
        create(&compose, &project).await;
        let ids = create(&compose, &project).await;
        assert_eq!(ids.len(), 4);
        for own in ids {
            compose.docker.act("start", &own).await.unwrap();
            let is_running = |it: &Container| it.id == own && it.is_running();
            assert!(all(cluster).iter().any(is_running), "{own}");
        }
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn each_replica_runs_when_compose_executes_its_hook() {
    let (cluster, project) = (&with_first_version(4).await, project(4));
    let compose = Compose::new(cluster, 0, false);
    let test = async {
        for own in create(&compose, &project).await {
            compose.docker.act("start", &own).await.unwrap();
            let is_ready =
                |it: &Container| it.id == own && it.is_running() && !it.name.contains(".next-");
            assert!(all(cluster).iter().any(is_ready), "{own}");
            let (line, hook) = (
                format!("POST /containers/{own}/exec"),
                json!({"Cmd": ["a"]}),
            );
            let exec = compose.docker.send_with(&line, &hook).await.unwrap();
            let line = format!("GET /exec/{}/json", id(&exec));
            compose.docker.send(&line).await.unwrap();
        }
    };
    with_programs(cluster, test).await;
}
