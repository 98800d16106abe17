//! After a failed migration, the user reads its log, and runs a corrected `up` while the cluster undoes the first one.

use std::time::Duration;

use arpanet_core::deployment::PastVersion;
use tokio::time::timeout;

use crate::client::{Service, id};
use crate::cluster::{SimulatedCluster, simulate_each_seed, wait};
use crate::compose::Condition::Completed;
use crate::compose::{Compose, Flaw, Spec, with_programs};
use crate::deploys::containers;
use crate::projects::assert_comes_up;

fn project(flaw: Option<Flaw>) -> [Spec; 3] {
    [
        Spec {
            is_job: true,
            flaw,
            ..Spec::server("migrate")
        },
        Spec {
            has_volume: true,
            ..Spec::server("db")
        }
        .after("migrate", Completed),
        Spec::server("worker").after("migrate", Completed),
    ]
}

#[test]
fn no_undo_changes_the_containers_that_the_next_up_has_listed() {
    simulate_each_seed(16, "corrections::no_undo", |seed| async move {
        let (cluster, seed) = (&SimulatedCluster::with_images().await, seed as usize);
        let first = Compose::new(cluster, 0, false);
        let (broken, version) = (project(Some(Flaw::Exits)), 2 + seed / 2 % 2);
        let test = async {
            assert_comes_up(cluster, &first, &project(None), 1).await;
            match seed / 4 % 4 {
                0 => drop(first.up(&broken, 2).await.unwrap_err()),
                // The undo of `db` waits for the end of the migration.
                1 => drop(
                    timeout(Duration::from_millis(700), first.up(&broken, 2))
                        .await
                        .unwrap_err(),
                ),
                2 => first.create(&broken, 2).await.unwrap(),
                _ => {
                    first.create(&broken, 2).await.unwrap();
                    cluster.stop_endpoint(0).await;
                    cluster.start_endpoint(0).await;
                }
            }
            let second = Compose::new(cluster, seed % 2, seed % 3 == 0);
            // Compose 2.26 builds its images between the list and the first step.
            *second.docker.delay.lock() = Some((2, Duration::from_secs(45)));
            assert_comes_up(cluster, &second, &project(None), version).await;
            wait(60).await;
            let expected = [
                ("db", "running"),
                ("migrate", "exited"),
                ("worker", "running"),
            ];
            let mut visible = containers(cluster);
            // Without the journal, containers stay aside for an hour.
            visible.retain(|it| seed / 4 % 4 != 3 || !it.ends_with(".set-aside 1 exited"));
            assert_eq!(
                visible,
                expected.map(|(name, state)| format!("shop-{name}-1 {version} {state}"))
            );
        };
        with_programs(cluster, test).await;
    });
}

#[tokio::test(start_paused = true)]
async fn the_log_of_a_failed_job_is_available_before_and_after_its_replacement() {
    for is_replaced in [false, true] {
        let cluster = &SimulatedCluster::with_images().await;
        let (compose, api) = (Compose::new(cluster, 0, false), cluster.api(1));
        let failed_log = || api.past_logs("shop/migrate", PastVersion::Failed);
        let test = async {
            assert_comes_up(cluster, &compose, &project(None), 1).await;
            failed_log().await.unwrap_err();
            compose
                .up(&project(Some(Flaw::Exits)), 2)
                .await
                .unwrap_err();
            if is_replaced {
                assert_comes_up(cluster, &compose, &project(None), 3).await;
            }
            assert_eq!(failed_log().await.unwrap()[0].text, "no such table");
        };
        with_programs(cluster, test).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_corrected_up_is_one_release_although_it_starts_containers_of_the_failed_one() {
    let cluster = &SimulatedCluster::with_images().await;
    let compose = Compose::new(cluster, 0, false);
    let project = |flaw| {
        let [migration, _, worker] = project(flaw);
        let mut web = Spec::server("web").after("migrate", Completed);
        (web.replicas, web.port) = (2, Some("8080"));
        web.labels.push(("arpanet.ingress", "ports"));
        [migration, web, worker]
    };
    let test = async {
        assert_comes_up(cluster, &compose, &project(None), 1).await;
        compose
            .up(&project(Some(Flaw::Exits)), 2)
            .await
            .unwrap_err();
        wait(30).await;
        assert_comes_up(cluster, &compose, &project(None), 2).await;
        wait(30).await;
        let releases = cluster.release_lines(1).await;
        assert_eq!(
            releases[0],
            "2 Changed migrate, Changed web, Changed worker"
        );
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn up_replaces_a_successor_that_was_removed_after_its_list() {
    let cluster = SimulatedCluster::with_images().await;
    let web = |version| {
        [Service::stateless("web", 1)
            .label("version", version)
            .publish("80")]
    };
    let docker = cluster.docker(0);
    docker.up(&web("1")).await.unwrap();
    docker.create_all(&web("2"), false).await.unwrap();
    let listed = docker.project().await.remove(0);
    docker.remove(id(&listed), "force=1").await.unwrap();

    let [corrected] = &web("3");
    docker.recreate(corrected, id(&listed), 1).await.unwrap();
    let successor = docker.project().await.remove(0);
    docker.act("start", id(&successor)).await.unwrap();
    let current = docker.inspect("shop-web-1").await.unwrap();
    assert_eq!(current["Config"]["Labels"]["version"], "3");
}
