//! An `up` that is cancelled, or whose entry node dies, leaves nothing down that ran before.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;

use crate::cluster::{SimulatedCluster, simulate_each_seed, wait};
use crate::compose::Condition::{Completed, Started};
use crate::compose::{Compose, Spec, text, with_programs};
use crate::deploys::containers;
use crate::projects::{all, assert_comes_up, assert_runs};

/// Has each kind of service that Compose stops before it starts any successor.
fn project() -> [Spec; 6] {
    [
        Spec {
            is_job: true,
            ..Spec::server("migrate")
        },
        Spec {
            has_volume: true,
            ..Spec::server("db")
        }
        .after("migrate", Completed),
        Spec {
            starts_first: true,
            replicas: 2,
            ..Spec::server("web")
        }
        .after("migrate", Completed),
        Spec::sidecar("proxy", "web"),
        Spec::server("worker").after("migrate", Completed),
        Spec {
            is_constant: true,
            dependencies: vec![("worker", Started, true)],
            ..Spec::server("mailer")
        },
    ]
}

#[test]
fn each_service_runs_a_minute_after_an_interruption_at_any_request() {
    simulate_each_seed(12, "interruptions::each", |seed| async move {
        let (mut random, cluster) = (
            StdRng::seed_from_u64(seed),
            &SimulatedCluster::with_images().await,
        );
        let (project, compose) = (project(), Compose::new(cluster, 0, seed % 2 == 1));
        let test = async {
            assert_comes_up(cluster, &compose, &project, 1).await;
            // The first six requests of each recreation are its steps.
            let (request, loses_journal) = (random.random_range(2..44), seed % 3 != 0);
            *compose.docker.delay.lock() = Some((request, Duration::from_secs(1_000)));
            let _ = timeout(Duration::from_secs(15), compose.up(&project, 2)).await;
            *compose.docker.delay.lock() = None;
            if loses_journal {
                cluster.stop_endpoint(0).await;
                cluster.start_endpoint(0).await;
            }
            wait(60).await;
            let context =
                format!("at request {request}, and has lost the journal: {loses_journal}");
            // Before the first creation, the stop of a dependent looks like `compose stop`.
            let is_replaced = |name: &str| {
                all(cluster)
                    .iter()
                    .any(|it| it.name.contains(name) && text(it, "version") == "2")
            };
            let is_exempt = |spec: &Spec| {
                spec.is_job
                    || spec
                        .dependencies
                        .iter()
                        .any(|(name, _, restarts)| *restarts && !is_replaced(name))
            };
            for spec in project.iter().filter(|spec| !is_exempt(spec)) {
                assert_runs(cluster, spec, None, &context);
            }
            if all(cluster)
                .iter()
                .any(|it| it.state == "created" && it.name.contains(".next-"))
            {
                let status = cluster.status(1).await;
                assert!(
                    status.contains("its `up` was interrupted"),
                    "{context}: {status}"
                );
            }
            assert_comes_up(
                cluster,
                &Compose::new(cluster, 1, false),
                &project,
                2 + seed as usize / 6 % 2,
            )
            .await;
            assert_eq!(cluster.status(2).await, "", "{context}");
        };
        with_programs(cluster, test).await;
    });
}

#[tokio::test(start_paused = true)]
async fn the_other_nodes_undo_the_command_of_a_dead_entry_node() {
    let mut cluster = SimulatedCluster::with_images().await;
    cluster
        .node(0)
        .drain(cluster.hosts[0].address)
        .await
        .unwrap();
    let project = [
        Spec::server("worker"),
        Spec {
            has_volume: true,
            ..Spec::server("db")
        },
    ];
    let compose = Compose::new(&cluster, 0, false);
    with_programs(&cluster, assert_comes_up(&cluster, &compose, &project, 1)).await;
    compose.create(&project, 2).await.unwrap();
    cluster.power_off(0).await;
    wait(45).await;
    project
        .iter()
        .for_each(|spec| assert_runs(&cluster, spec, Some(1), ""));
}

#[tokio::test(start_paused = true)]
async fn create_starts_no_successor_and_a_later_start_deploys_it() {
    let cluster = &SimulatedCluster::with_images().await;
    let (project, compose) = (project(), Compose::new(cluster, 0, false));
    let test = async {
        assert_comes_up(cluster, &compose, &project, 1).await;
        compose.create(&project, 2).await.unwrap();
        wait(120).await;
        let successors = all(cluster)
            .into_iter()
            .filter(|it| text(it, "version") == "2");
        assert_eq!(
            Vec::from_iter(successors.map(|it| it.state)),
            ["created"; 6]
        );
        project[1..]
            .iter()
            .for_each(|spec| assert_runs(cluster, spec, Some(1), ""));
        compose.docker.begin_compose_run();
        compose.start(&project).await.unwrap();
        wait(30).await;
        project[1..]
            .iter()
            .for_each(|spec| assert_runs(cluster, spec, Some(2), ""));
        assert_eq!(all(cluster).len(), 7, "{:#?}", containers(cluster));
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn a_stop_before_or_after_a_creation_holds() {
    for stops_first in [true, false] {
        let cluster = &SimulatedCluster::with_images().await;
        let (project, compose) = ([Spec::server("worker")], Compose::new(cluster, 0, false));
        with_programs(cluster, assert_comes_up(cluster, &compose, &project, 1)).await;
        for is_stop in [stops_first, !stops_first] {
            compose.docker.begin_compose_run();
            match is_stop {
                true => compose.docker.stop().await.unwrap(),
                false => compose.create(&project, 2).await.unwrap(),
            }
        }
        wait(120).await;
        assert_eq!(
            containers(cluster),
            ["shop-worker-1 2 created"],
            "{stops_first}"
        );
    }
}
