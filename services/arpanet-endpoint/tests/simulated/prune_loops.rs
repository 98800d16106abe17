//! Rollbacks and the undo of a failed `up` succeed while prunes run in a loop, and leave nothing that blocks the next command.

use std::pin::pin;
use std::time::Duration;

use arpanet_testkit::engine::MISSING_PROGRAM;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::time::timeout;

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::{Compose, Flaw, Spec, with_programs};
use crate::deployments::{database, web};
use crate::deploys::containers;
use crate::projects::{all, assert_comes_up};
use crate::prunes::with_prunes;
use crate::rollbacks::PREVIOUS;

/// Returns the numbers of changes between prunes.
fn gaps(random: &mut StdRng) -> Vec<usize> {
    Vec::from_iter((0..40).map(|_| random.random_range(0..4)))
}

#[tokio::test(start_paused = true)]
async fn a_project_returns_to_each_release_during_many_prunes() {
    for seed in 0..3 {
        let cluster = SimulatedCluster::with_images().await;
        let mut random = StdRng::seed_from_u64(seed);
        for version in ["1", "2"] {
            let image = format!("v{version}");
            cluster.add_image(&image, &json!({}));
            let mut database = database(version);
            database.container.image = Some(image.clone());
            for spec in [web(&image, version).file("/key", version), database] {
                cluster.apply_as(version, spec).await.unwrap();
            }
        }
        let data_host = cluster.hosts_of("shop-db-1")[0];
        cluster.append(data_host, "shop-db-1", "first");
        for (release, version) in [(1, "1"), (2, "2"), (3, "1")] {
            let request = PREVIOUS.to(release).confirm_data(true);
            let prunes = (random.random_range(0..3), gaps(&mut random));
            let result = with_prunes(&cluster, prunes, cluster.roll_back_shop(1, request)).await;
            result.unwrap_or_else(|error| panic!("seed {seed}, release {release}: {error:?}"));
            for host in 0..3 {
                cluster.prune(host).await;
            }
            wait(5).await;
            let names = ["db-1", "web-1", "web-2", "web-3"];
            let expected = names.map(|name| format!("shop-{name} {version} running"));
            assert_eq!(cluster.versions(&[0, 1, 2]), expected, "seed {seed}");
        }
        assert_eq!(
            cluster.append(data_host, "shop-db-1", "second"),
            "first second"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_temporary_name_that_an_engine_keeps_reserved_blocks_no_command() {
    let cluster = SimulatedCluster::start().await;
    let file = |version| {
        [Service::with_volume("db"), Service::stateless("web", 2)]
            .map(|service| service.restarting().label("version", version))
    };
    let reserve_names = || {
        let names = all(&cluster).into_iter();
        let names = Vec::from_iter(names.map(|own| format!("{:.12}_{}", own.id, own.name)));
        for host in &cluster.hosts {
            host.engine.state().reserved_names.extend(names.clone());
        }
    };
    let running =
        |version| ["db-1", "web-1", "web-2"].map(|name| format!("shop-{name} {version} running"));
    cluster.compose_up(0, &file("1")).await;
    reserve_names();
    cluster.compose_up(0, &file("2")).await;
    wait(10).await;
    assert_eq!(containers(&cluster), running("2"));
    reserve_names();
    let request = PREVIOUS.confirm_data(true);
    cluster.roll_back_shop(1, request).await.unwrap();
    assert_eq!(containers(&cluster), running("1"));
}

#[tokio::test(start_paused = true)]
async fn the_stopped_containers_of_a_failed_up_return_after_many_prunes() {
    let services = [
        Service::with_volume("db"),
        Service::with_anonymous_volume("db"),
        Service::stateless("db", 1),
    ];
    for (seed, service) in (0..6).zip(services.iter().cycle()) {
        let cluster = SimulatedCluster::start().await;
        let service = service.clone().restarting().on(0);
        cluster
            .compose_up(1, &[service.clone().label("version", "1")])
            .await;
        wait(10).await;
        let volumes = || Vec::from_iter(cluster.hosts[0].engine.state().volumes.keys().cloned());
        let (before, mut broken) = (volumes(), [service.label("version", "2")]);
        broken[0].body["Entrypoint"] = json!([MISSING_PROGRAM]);
        let (docker, mut random) = (cluster.docker(1), StdRng::seed_from_u64(seed));
        docker.begin_compose_run();
        let up = with_prunes(&cluster, (0, gaps(&mut random)), docker.up(&broken));
        let error = up.await.unwrap_err();
        wait(70).await;
        assert_eq!(
            containers(&cluster),
            ["shop-db-1 1 running"],
            "seed {seed}: {error}"
        );
        assert_eq!(volumes(), before, "seed {seed}");
        assert_eq!(cluster.hosts[0].keepers(), 0, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_prune_through_the_endpoint_spares_the_stopped_container_at_each_step_of_a_failed_up() {
    let service = Service::stateless("worker", 1).restarting().on(0);
    let service = service.label("arpanet.update", "stop-first");
    let mut broken = [service.clone().label("version", "2")];
    broken[0].body["Entrypoint"] = json!([MISSING_PROGRAM]);
    for changes in 0.. {
        let cluster = SimulatedCluster::start().await;
        let first = [service.clone().label("version", "1")];
        cluster.compose_up(1, &first).await;
        wait(10).await;
        let ids = || Vec::from_iter(all(&cluster).into_iter().map(|own| own.id));
        let (before, docker, other) = (ids(), cluster.docker(1), cluster.docker(2));
        docker.begin_compose_run();
        let paused = cluster.hosts[0].engine.state().pause_after(changes);
        let mut up = pin!(docker.up(&broken));
        let pause = tokio::select! {
            pause = paused => pause,
            _ = &mut up => break,
        };
        // The prune can wait for the step that is paused.
        let prune = other.send("POST /containers/prune");
        let _ = timeout(Duration::from_secs(1), prune).await;
        drop(pause);
        up.await.unwrap_err();
        wait(10).await;
        assert_eq!(
            containers(&cluster),
            ["shop-worker-1 1 running"],
            "{changes}"
        );
        assert_eq!(ids(), before, "{changes}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_returns_with_its_owner_after_a_prune_of_both() {
    let cluster = &SimulatedCluster::with_images().await;
    let mut project = [Spec::server("api"), Spec::sidecar("proxy", "api")];
    project[0].labels.push(("arpanet.update", "stop-first"));
    let mut compose = Compose::new(cluster, 0, false);
    with_programs(cluster, assert_comes_up(cluster, &compose, &project, 1)).await;
    let before = containers(cluster);
    project[0].flaw = Some(Flaw::CannotStart);
    compose.start_delay = Duration::from_secs(5);
    let prunes = async {
        wait(3).await;
        let mut aside = all(cluster);
        aside.retain(|own| own.name.ends_with(".set-aside"));
        assert_eq!(aside.len(), 2);
        for host in 0..3 {
            cluster.prune(host).await;
        }
    };
    let (result, ()) = tokio::join!(with_programs(cluster, compose.up(&project, 2)), prunes);
    result.unwrap_err();
    with_programs(cluster, wait(10)).await;
    assert_eq!(containers(cluster), before);
}
