//! The label `arpanet.update.monitor`, and the causes in the error of a failed deploy.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::{ErrorKind, label};
use arpanet_testkit::engine::{Container, FakeEngine};
use tokio::time::{Instant, sleep};

use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::text;
use crate::deployments::{self, version_of};
use crate::deploys::{containers, web};

/// Runs a command. Meanwhile, calls `fault` once for each run of a container that begins and lasts for these seconds.
pub(crate) async fn with_fault<T>(
    cluster: &SimulatedCluster,
    seconds: u64,
    fault: impl Fn(&FakeEngine, &Container),
    command: impl Future<Output = T>,
) -> T {
    let earlier = cluster.hosts.iter().flat_map(|host| host.containers());
    let mut runs = BTreeMap::from_iter(earlier.map(|own| ((own.started(), own.id), None)));
    let faults = async {
        loop {
            for host in &cluster.hosts {
                for own in host
                    .containers()
                    .iter()
                    .filter(|own| own.state == "running")
                {
                    let start = runs
                        .entry((own.started(), own.id.clone()))
                        .or_insert_with(|| Some(Instant::now()));
                    if start
                        .take_if(|time| time.elapsed().as_secs() >= seconds)
                        .is_some()
                    {
                        fault(&host.engine, own);
                    }
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        result = command => result,
        never = faults => never,
    }
}

fn crash_second_version(engine: &FakeEngine, own: &Container) {
    if text(own, "version") == "2" || own.body["Env"][0] == "VERSION=2" {
        engine.state().exit(&own.id, 7);
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_within_the_time_brings_the_old_version_back() {
    for (replicas, order) in [(1, ""), (1, "start-first"), (3, ""), (3, "stop-first")] {
        let cluster = SimulatedCluster::start().await;
        let service = |version| {
            [web(version)
                .scale(replicas)
                .label(label::UPDATE, order)
                .label(label::UPDATE_MONITOR, "40s")]
        };
        let docker = cluster.docker(0);
        docker.up(&service("1")).await.unwrap();
        let earlier = containers(&cluster);
        let result = with_fault(&cluster, 35, crash_second_version, docker.up(&service("2"))).await;
        assert_refused(
            result,
            &["shop/web was rolled back", "has exited with code 7"],
        );
        wait(5).await;
        assert_eq!(containers(&cluster), earlier, "{order}");

        let started = Instant::now();
        docker.up(&service("3")).await.unwrap();
        assert!(
            (40..80).contains(&started.elapsed().as_secs()),
            "{replicas} {order}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_fails_up_also_if_no_old_version_can_return() {
    let shared = Service::with_volume("web")
        .scale(2)
        .label(label::UPDATE, "start-first");
    for (service, has_old) in [
        (web("1"), false),
        (Service::with_volume("db"), true),
        (shared, true),
    ] {
        let cluster = SimulatedCluster::start().await;
        let docker = cluster.docker(0);
        if has_old {
            docker.up(std::slice::from_ref(&service)).await.unwrap();
        }
        let next = [service
            .label("version", "2")
            .label(label::UPDATE_MONITOR, "40s")];
        let error = with_fault(&cluster, 30, crash_second_version, docker.up(&next))
            .await
            .unwrap_err();
        assert!(
            error.contains("code 7") && !error.contains("rolled back"),
            "{error}"
        );
        wait(5).await;
        let all = containers(&cluster);
        assert!(
            !all.is_empty() && all.iter().all(|line| line.contains(" 2 ")),
            "{all:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_ends_the_time_without_a_rollback() {
    let cluster = crate::deploys::start().await;
    let (docker, next) = (
        cluster.docker(0),
        [web("2").label(label::UPDATE_MONITOR, "10m")],
    );
    let stop = async {
        wait(30).await;
        cluster.docker(1).stop().await
    };
    let started = Instant::now();
    tokio::try_join!(docker.up(&next), stop).unwrap();
    assert!(started.elapsed().as_secs() < 90);
    assert_eq!(
        containers(&cluster),
        [1, 2, 3].map(|number| format!("shop-web-{number} 2 exited"))
    );
}

#[tokio::test(start_paused = true)]
async fn apply_watches_its_containers() {
    for (has_data, stop_first) in [(false, false), (false, true), (true, true)] {
        let cluster = SimulatedCluster::with_images().await;
        let spec = |version| {
            let mut spec = if has_data {
                deployments::database(version)
            } else {
                deployments::web("healthy", version)
            };
            spec.container
                .labels
                .insert(label::UPDATE_MONITOR.into(), "40s".into());
            spec.stop_first = stop_first;
            spec
        };
        cluster.apply(0, &spec("1")).await.unwrap();
        let error = with_fault(
            &cluster,
            30,
            crash_second_version,
            cluster.apply(1, &spec("2")),
        )
        .await
        .unwrap_err();
        let (kind, version) = if has_data {
            (ErrorKind::NotReady, "2")
        } else {
            (ErrorKind::RolledBack, "1")
        };
        assert_eq!(error.kind(), kind, "{error}");
        let all = Vec::from_iter(cluster.hosts.iter().flat_map(|host| host.containers()));
        assert_eq!(
            Vec::from_iter(all.iter().map(version_of)),
            vec![version; if has_data { 1 } else { 3 }]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_error_has_a_lack_of_memory_that_a_restart_has_hidden() {
    for (order, seconds) in [("start-first", 1), ("stop-first", 1), ("start-first", 20)] {
        let cluster = SimulatedCluster::start().await;
        let service = |version| {
            [web(version)
                .scale(1)
                .on(1)
                .restarting()
                .label(label::UPDATE, order)
                .label(label::UPDATE_MONITOR, "30s")]
        };
        let docker = cluster.docker(0);
        docker.up(&service("1")).await.unwrap();
        let fault = |engine: &FakeEngine, own: &Container| {
            if text(own, "version") == "2" {
                engine.state().run_out_of_memory(&own.id);
            }
        };
        let error = with_fault(&cluster, seconds, fault, docker.up(&service("2")))
            .await
            .unwrap_err();
        assert!(
            error.contains("has run out of memory") && !error.contains("stop-first"),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_program_that_has_never_run_twice_gets_the_hint_to_stop_first() {
    for replicas in [1, 3] {
        let cluster = SimulatedCluster::start().await;
        let service = |version| [web(version).scale(replicas).publish("8080")];
        let docker = cluster.docker(0);
        docker.up(&service("1")).await.unwrap();
        let error = with_fault(&cluster, 1, crash_second_version, docker.up(&service("2")))
            .await
            .unwrap_err();
        assert_eq!(
            error.contains("arpanet.update=stop-first"),
            replicas == 1,
            "{error}"
        );
    }
}
