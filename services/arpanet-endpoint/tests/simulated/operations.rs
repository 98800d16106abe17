//! One operation owns a project, and a failed `up` leaves the project at its release.

use std::time::Duration;

use arpanet_core::ErrorKind;
use arpanet_core::deployment::{ApplyStage, FailedDeploy, ServiceChange};
use arpanet_testkit::engine::{Ailment, Container};
use tokio::time::sleep;

use crate::client::assert_refused;
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::Condition::{Completed, Healthy};
use crate::compose::{Compose, Flaw, Spec, text, with_programs};
use crate::deployments::{database, web};
use crate::deploys::containers;
use crate::projects::{all, assert_comes_up, assert_runs};
use crate::rollbacks::PREVIOUS;

/// `worker` and `api` get their new version before `web` begins.
fn shop() -> Vec<Spec> {
    let starting_first = |name| Spec {
        starts_first: true,
        ..Spec::server(name)
    };
    vec![
        starting_first("api"),
        Spec::server("worker"),
        starting_first("web")
            .after("api", Healthy)
            .after("worker", Healthy),
    ]
}

pub(crate) fn with_flaw(mut project: Vec<Spec>, name: &str, flaw: Flaw) -> Vec<Spec> {
    project
        .iter_mut()
        .find(|spec| spec.name == name)
        .unwrap()
        .flaw = Some(flaw);
    project
}

fn running(version: usize) -> [String; 3] {
    ["api", "web", "worker"].map(|name| format!("shop-{name}-1 {version} running"))
}

async fn with_two_releases() -> SimulatedCluster {
    let cluster = SimulatedCluster::with_images().await;
    let deploys = async {
        for version in [1, 2] {
            assert_comes_up(
                &cluster,
                &Compose::new(&cluster, 0, false),
                &shop(),
                version,
            )
            .await;
        }
    };
    with_programs(&cluster, deploys).await;
    cluster
}

async fn until_running(cluster: &SimulatedCluster, name: &str, version: usize) {
    let line = format!("{name} {version} running");
    while !containers(cluster).contains(&line) {
        sleep(Duration::from_millis(20)).await;
    }
}

async fn failed_deploys(cluster: &SimulatedCluster) -> Vec<FailedDeploy> {
    let mut releases = cluster.api(2).releases("shop").await.unwrap();
    releases.remove(0).failed_deploys
}

#[tokio::test(start_paused = true)]
async fn a_failed_up_returns_all_services_and_a_rollback_then_changes_nothing() {
    for (flaw, is_version_5, cause) in [
        (Flaw::Exits, false, "has exited with code 1"),
        (Flaw::NeverReady, true, "shop-web-1"),
        (Flaw::CannotStart, true, "shop-web-1"),
        (Flaw::FitsNoNode, false, "nowhere"),
    ] {
        let cluster = &with_two_releases().await;
        let test = async {
            let mut broken = with_flaw(shop(), "web", flaw);
            broken[0].replicas = 2;
            broken.insert(0, Spec::server("extra"));
            Compose::new(cluster, 1, is_version_5)
                .up(&broken, 3)
                .await
                .unwrap_err();
            assert_eq!(containers(cluster), running(2), "{flaw:?}");

            let refusals = [
                cluster.roll_back_shop(2, PREVIOUS).await.unwrap_err(),
                cluster
                    .roll_back(0, "shop/api", PREVIOUS)
                    .await
                    .unwrap_err(),
                cluster
                    .roll_back(0, "shop/web", PREVIOUS)
                    .await
                    .unwrap_err(),
            ];
            for refusal in &refusals {
                assert!(
                    refusal.to_string().contains("last deploy has failed"),
                    "{refusal}"
                );
            }
            assert!(refusals[0].hint().unwrap().ends_with("--to 1"));
            wait(60).await;
            assert_eq!(
                (containers(cluster), cluster.status(0).await),
                (running(2).into(), String::new())
            );

            let [failure] = &failed_deploys(cluster).await[..] else {
                panic!("{flaw:?}")
            };
            assert!(
                failure.cause.contains(cause) && !failure.cause.contains('\n'),
                "{failure:?}"
            );
            let changes = Vec::from_iter(
                failure
                    .services
                    .iter()
                    .map(|own| (&own.name[5..], own.change)),
            );
            let changed = ServiceChange::Changed;
            assert_eq!(
                changes,
                [
                    ("api", changed),
                    ("extra", ServiceChange::Added),
                    ("web", changed),
                    ("worker", changed)
                ]
            );
            assert_eq!(
                failure.services[3].changes.as_ref().unwrap().settings,
                ["Labels"]
            );

            cluster.roll_back_shop(2, PREVIOUS.to(1)).await.unwrap();
            assert_eq!(containers(cluster), running(1));
        };
        with_programs(cluster, test).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_rollback_changes_nothing() {
    let cluster = &with_two_releases().await;
    let test = async {
        cluster.roll_back_shop(1, PREVIOUS).await.unwrap();
        for refusal in [
            cluster.roll_back_shop(2, PREVIOUS).await.unwrap_err(),
            cluster
                .roll_back(2, "shop/web", PREVIOUS)
                .await
                .unwrap_err(),
        ] {
            assert!(
                refusal.to_string().contains("result of a rollback"),
                "{refusal}"
            );
        }
        let outdated = cluster
            .roll_back_shop(2, PREVIOUS.to(2).from_release(2))
            .await
            .unwrap_err();
        assert!(
            outdated.to_string().contains("from release 2 to 3"),
            "{outdated}"
        );
        assert_eq!(containers(cluster), running(1));
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_after_a_failed_pull_changes_nothing() {
    let cluster = &with_two_releases().await;
    let docker = cluster.docker(0);
    docker.begin_compose_run();
    docker.send("GET /images/mistyped/json").await.unwrap_err();
    let refusal = cluster.roll_back_shop(0, PREVIOUS).await.unwrap_err();
    assert!(refusal.to_string().contains("failed pull"), "{refusal}");
    wait(15).await;
    assert_eq!(
        cluster
            .roll_back_shop(0, PREVIOUS.dry_run(true))
            .await
            .unwrap()
            .to,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn a_failed_apply_is_in_the_history_and_is_not_undone_twice() {
    let cluster = SimulatedCluster::with_images().await;
    for version in ["1", "2"] {
        cluster.apply(0, &database(version)).await.unwrap();
        cluster.apply(0, &web("healthy", version)).await.unwrap();
    }
    cluster.apply(0, &web("crashing", "3")).await.unwrap_err();
    let failure = &failed_deploys(&cluster).await[0];
    assert_eq!(
        failure.services[0].changes.as_ref().unwrap().variables,
        ["VERSION"]
    );
    let refusals = [
        cluster.roll_back_shop(1, PREVIOUS).await.unwrap_err(),
        cluster
            .roll_back(1, "shop/web", PREVIOUS)
            .await
            .unwrap_err(),
    ];
    assert_eq!(refusals.map(|error| error.kind()), [ErrorKind::Conflict; 2]);
    cluster
        .roll_back(1, "shop/db", PREVIOUS.confirm_data(true))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_service_with_data_that_keeps_the_failed_version_is_a_problem() {
    let cluster = &SimulatedCluster::with_images().await;
    let db = Spec {
        has_volume: true,
        ..Spec::server("db")
    };
    let project = vec![db, shop().remove(0).after("db", Healthy)];
    let compose = Compose::new(cluster, 0, false);
    let test = async {
        assert_comes_up(cluster, &compose, &project, 1).await;
        let broken = with_flaw(project.clone(), "api", Flaw::Exits);
        assert_refused(
            compose.up(&broken, 2).await,
            &["returned to release 1, except for shop/db"],
        );
        wait(10).await;
        assert_eq!(
            containers(cluster),
            ["shop-api-1 1 running", "shop-db-1 2 running"]
        );
        assert!(
            cluster
                .status(1)
                .await
                .contains("shop/db keeps the version of a failed deploy")
        );
        cluster
            .roll_back_shop(1, PREVIOUS.to(1).confirm_data(true))
            .await
            .unwrap();
        wait(10).await;
        assert_eq!(cluster.status(1).await, "");

        compose.up(&broken, 3).await.unwrap_err();
        assert_comes_up(cluster, &compose, &project, 3).await;
        assert_eq!(cluster.status(1).await, "");
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn a_stop_or_a_start_of_another_service_does_not_end_the_undo() {
    for (host, is_compose) in [(0, false), (0, true), (1, false)] {
        let cluster = &SimulatedCluster::with_images().await;
        let cache = Spec {
            is_constant: true,
            ..Spec::server("cache")
        };
        let migrate = Spec {
            is_job: true,
            ..Spec::server("migrate")
        };
        let project = vec![
            cache,
            migrate,
            Spec::server("worker").after("migrate", Completed),
        ];
        let (compose, other) = (Compose::new(cluster, 0, false), cluster.docker(host));
        if is_compose {
            other.begin_compose_run();
        }
        let test = async {
            assert_comes_up(cluster, &compose, &project, 1).await;
            let broken = with_flaw(project.clone(), "migrate", Flaw::Exits);
            let interfere = async {
                until_running(cluster, "shop-migrate-1", 2).await;
                for action in ["stop", "start", "stop"] {
                    other.act(action, "shop-cache-1").await.unwrap();
                }
            };
            let (result, ()) = tokio::join!(compose.up(&broken, 2), interfere);
            result.unwrap_err();
            wait(30).await;
            assert_eq!(
                containers(cluster),
                [
                    "shop-cache-1 0 exited",
                    "shop-migrate-1 2 exited",
                    "shop-worker-1 1 running"
                ]
            );
        };
        with_programs(cluster, test).await;
    }
}

fn shop_without_first_host() -> Vec<Spec> {
    let mut project = shop();
    for spec in &mut project {
        spec.labels.push(("arpanet.node", "!0.1"));
    }
    project
}

#[tokio::test(start_paused = true)]
async fn another_node_undoes_an_up_whose_entry_node_dies() {
    let mut cluster = SimulatedCluster::with_images().await;
    let (project, compose) = (shop_without_first_host(), Compose::new(&cluster, 0, false));
    let interrupted = async {
        assert_comes_up(&cluster, &compose, &project, 1).await;
        tokio::select! {
            _ = compose.up(&project, 2) => panic!("the deploy has ended too early"),
            () = until_running(&cluster, "shop-api-1", 2) => {}
        }
    };
    with_programs(&cluster, interrupted).await;
    cluster.power_off(0).await;
    with_programs(&cluster, wait(120)).await;
    assert_eq!(containers(&cluster), running(1));
    assert!(
        failed_deploys(&cluster).await[0]
            .cause
            .contains("has lost the command")
    );
}

#[tokio::test(start_paused = true)]
async fn an_up_that_has_completed_an_interrupted_one_stays_if_its_entry_node_dies() {
    let mut cluster = SimulatedCluster::with_images().await;
    let project = shop_without_first_host();
    let [first, second] = [1, 0].map(|host| Compose::new(&cluster, host, false));
    let deploys = async {
        assert_comes_up(&cluster, &first, &project, 1).await;
        tokio::select! {
            _ = first.up(&project, 2) => panic!("the deploy has ended too early"),
            () = until_running(&cluster, "shop-api-1", 2) => {}
        }
        second.up(&project, 2).await.unwrap();
    };
    with_programs(&cluster, deploys).await;
    cluster.power_off(0).await;
    with_programs(&cluster, wait(120)).await;
    assert_eq!(containers(&cluster), running(2));
    assert_eq!(cluster.release_lines(1).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn another_node_finishes_a_rollback_whose_node_dies() {
    let mut cluster = SimulatedCluster::with_images().await;
    let project = shop_without_first_host();
    let interrupted = async {
        for version in [1, 2] {
            assert_comes_up(
                &cluster,
                &Compose::new(&cluster, 1, false),
                &project,
                version,
            )
            .await;
        }
        let _operation = cluster
            .api(0)
            .rollback_project("shop", &PREVIOUS)
            .await
            .unwrap();
        until_running(&cluster, "shop-api-1", 1).await;
    };
    with_programs(&cluster, interrupted).await;
    cluster.power_off(0).await;
    assert!(containers(&cluster).contains(&"shop-web-1 2 running".to_owned()));
    // The repeated command waits for the first one, and does not undo it.
    let repeated = with_programs(&cluster, cluster.roll_back_shop(1, PREVIOUS)).await;
    assert!(
        repeated
            .unwrap_err()
            .to_string()
            .contains("result of a rollback")
    );
    assert_eq!(containers(&cluster), running(1));
    cluster.power_on(0).await;
    with_programs(&cluster, wait(60)).await;
    let releases = cluster.api(0).releases("shop").await.unwrap();
    assert_eq!((releases[0].number, releases[0].rollback_to), (3, Some(1)));
    assert_eq!(containers(&cluster), running(1));
}

#[tokio::test(start_paused = true)]
async fn a_rollback_says_for_whom_it_waits_and_ends_a_client_that_hangs() {
    let cluster = &with_two_releases().await;
    let (project, compose) = (shop(), Compose::new(cluster, 1, false));
    let test = async {
        let mut up = Box::pin(compose.up(&project, 3));
        tokio::select! {
            _ = &mut up => panic!("the deploy has ended too early"),
            () = until_running(cluster, "shop-api-1", 3) => {}
        }
        let mut rollback = cluster
            .api(2)
            .rollback_project("shop", &PREVIOUS.to(1))
            .await
            .unwrap();
        let event = rollback.next().await.unwrap();
        assert_eq!(
            (event.stage, event.node),
            (ApplyStage::Waiting, cluster.hosts[1].address)
        );
        rollback.finished().await.unwrap();
        assert_refused(up.await, &["stopped sending requests"]);
        wait(30).await;
        assert_eq!(containers(cluster), running(1));
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn compose_start_for_some_services_is_no_failed_deploy() {
    let cluster = &with_two_releases().await;
    let test = async {
        Compose::new(cluster, 0, false)
            .create(&shop(), 3)
            .await
            .unwrap();
        Compose::new(cluster, 0, false)
            .start(&shop()[..2])
            .await
            .unwrap();
        wait(90).await;
        let started = all(cluster)
            .into_iter()
            .filter(|own| own.is_running() && text(own, "version") == "3");
        assert_eq!(
            (started.count(), failed_deploys(cluster).await.len()),
            (2, 0)
        );
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn an_up_for_one_service_stays_although_an_earlier_run_has_created_another() {
    let cluster = &with_two_releases().await;
    let test = async {
        let (project, compose) = (shop(), Compose::new(cluster, 0, false));
        compose.create(&project[1..2], 3).await.unwrap();
        compose.up(&project[..1], 3).await.unwrap();
        wait(90).await;
        assert_eq!(containers(cluster)[0], "shop-api-1 3 running");
        assert_eq!(cluster.release_lines(1).await[0], "3 Changed api");
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn an_up_that_continues_an_interrupted_one_is_not_undone() {
    for (host, build_time) in [(0, 0), (0, 45), (1, 0), (1, 45)] {
        let cluster = &with_two_releases().await;
        let mut project = shop();
        project[2] = Spec::server("late").after("api", Healthy);
        let test = async {
            let (first, second) = (
                Compose::new(cluster, 0, false),
                Compose::new(cluster, host, false),
            );
            tokio::select! {
                _ = first.up(&project, 3) => panic!("the deploy has ended too early"),
                () = until_running(cluster, "shop-api-1", 3) => {}
            }
            *second.docker.delay.lock() = Some((2, Duration::from_secs(build_time)));
            second.up(&project, 3).await.unwrap();
            wait(90).await;
            for spec in &project {
                assert_runs(cluster, spec, Some(3), &format!("{host} {build_time}"));
            }
            assert_eq!(
                cluster.release_lines(2).await[0],
                "3 Changed api, Added late, Changed worker",
                "{host} {build_time}"
            );
        };
        with_programs(cluster, test).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_up_for_one_service_on_another_node_stays_after_an_interrupted_one() {
    let (cluster, project) = (&with_two_releases().await, shop());
    let test = async {
        let (first, second) = (
            Compose::new(cluster, 0, false),
            Compose::new(cluster, 1, false),
        );
        tokio::select! {
            _ = first.up(&project, 3) => panic!("the deploy has ended too early"),
            () = until_running(cluster, "shop-worker-1", 3) => {}
        }
        wait(8).await;
        second.up(&project[1..2], 3).await.unwrap();
        wait(90).await;
        assert_runs(cluster, &project[1], Some(3), "");
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn a_container_that_was_only_created_does_not_delay_the_first_release() {
    let cluster = &SimulatedCluster::with_images().await;
    let compose = Compose::new(cluster, 0, false);
    compose.create(&[Spec::server("tool")], 1).await.unwrap();
    wait(30).await;
    let project = [Spec::server("web")];
    with_programs(cluster, compose.up(&project, 1))
        .await
        .unwrap();
    wait(5).await;
    assert_eq!(cluster.release_lines(1).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_up_succeeds_if_only_the_inventories_still_have_a_version_that_was_rolled_back() {
    let cluster = &SimulatedCluster::with_images().await;
    let web = Spec {
        starts_first: true,
        is_constant: true,
        labels: vec![("arpanet.node", "0.2")],
        ..Spec::server("web")
    };
    let project = vec![Spec::server("worker"), web];
    let broken = with_flaw(project[1..].to_vec(), "web", Flaw::NeverReady);
    let until_named = async |suffix: &str| {
        let is_meant = |own: &Container| own.name.contains(suffix) && own.is_running();
        while !all(cluster).iter().any(is_meant) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let test = async {
        let compose = Compose::new(cluster, 0, false);
        assert_comes_up(cluster, &compose, &project, 1).await;
        tokio::select! {
            _ = compose.up(&broken, 1) => panic!("the deploy has ended too early"),
            () = until_named(".next-") => {}
        }
        let host = &cluster.hosts[cluster.hosts_of("shop-web-1")[0]];
        let slow = Ailment::Slow(Duration::from_secs(1));
        host.engine.state().set_ailment(Some(slow));
        let mut own = host.containers().into_iter();
        let successor = own.find(|own| own.name.contains(".next-")).unwrap();
        host.engine.state().set_unhealthy(&successor.id, true);
        until_named(".failed-").await;
        // The inventory gets the new name between the list and the first creation.
        *compose.docker.delay.lock() = Some((2, Duration::from_secs(3)));
        compose.up(&project, 2).await.unwrap();
        host.engine.state().set_ailment(None);
        wait(90).await;
        assert_eq!(
            containers(cluster),
            ["shop-web-1 0 running", "shop-worker-1 2 running"]
        );
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_after_an_up_that_has_ended_between_its_creations_keeps_the_release() {
    let cluster = &with_two_releases().await;
    let test = async {
        Compose::new(cluster, 0, false)
            .create(&shop()[..1], 3)
            .await
            .unwrap();
        assert_eq!(cluster.roll_back_shop(0, PREVIOUS).await.unwrap().to, 2);
        assert_eq!(containers(cluster), running(2));
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn prunes_do_not_make_an_up_that_fails_its_wait_a_release() {
    let cluster = &SimulatedCluster::with_images().await;
    let (project, mut compose) = (
        vec![Spec::server("worker")],
        Compose::new(cluster, 0, false),
    );
    compose.waits = true;
    let prunes = async {
        loop {
            cluster.docker(0).send("POST /volumes/prune").await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
    };
    let test = async {
        assert_comes_up(cluster, &compose, &project, 1).await;
        let broken = with_flaw(project.clone(), "worker", Flaw::NeverReady);
        tokio::select! {
            result = compose.up(&broken, 2) => drop(result.unwrap_err()),
            () = prunes => {}
        }
        wait(30).await;
        assert_eq!(containers(cluster), ["shop-worker-1 1 running"]);
    };
    with_programs(cluster, test).await;
}
