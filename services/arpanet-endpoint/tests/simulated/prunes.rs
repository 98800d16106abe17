//! A prune on any engine, at any step, spares what it would spare on one engine where the application simply runs.

use std::io;
use std::pin::pin;

use arpanet_core::relocation::VolumeImport;
use arpanet_testkit::engine::{IMAGE, filters};
use futures_util::stream;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::client::{Service, archive};
use crate::cluster::{NETWORK, SimulatedCluster, wait};
use crate::{deploys, failover, volumes};

/// Prunes all engines after some changes on one of them, and returns the result of the operation. `None` if that has fewer changes.
async fn with_prune<T>(
    cluster: &SimulatedCluster,
    (host, changes): (usize, usize),
    operation: impl Future<Output = T>,
) -> Option<T> {
    let mut has_pruned = false;
    let after_prune = std::iter::from_fn(|| {
        has_pruned = true;
        None
    });
    let gaps = [changes].into_iter().chain(after_prune);
    let result = with_prunes(cluster, (host, gaps), operation).await;
    has_pruned.then_some(result)
}

/// Prunes all engines repeatedly, with these numbers of changes on one of them in between. So a prune also hits the steps that repair an earlier one.
pub(crate) async fn with_prunes<T>(
    cluster: &SimulatedCluster,
    (host, gaps): (usize, impl IntoIterator<Item = usize>),
    operation: impl Future<Output = T>,
) -> T {
    let mut operation = pin!(operation);
    for changes in gaps {
        let paused = cluster.hosts[host].engine.state().pause_after(changes);
        let _pause = tokio::select! {
            pause = paused => pause,
            result = &mut operation => return result,
        };
        for host in (0..3).filter(|host| cluster.hosts[*host].node.is_some()) {
            cluster.prune(host).await;
        }
    }
    operation.await
}

#[track_caller]
fn assert_no_keepers(cluster: &SimulatedCluster) {
    assert_eq!([0, 1, 2].map(|host| cluster.hosts[host].keepers()), [0; 3]);
}

/// Returns a cluster whose first host has the service `db`, with a file in its data.
async fn start_with(service: Service) -> SimulatedCluster {
    let cluster = SimulatedCluster::start().await;
    let mut hosts = [1, 2].map(|host| cluster.hosts[host].address).into_iter();
    for node in hosts.clone() {
        cluster.node(0).drain(node).await.unwrap();
    }
    cluster.docker(0).up(&[service]).await.unwrap();
    for node in &mut hosts {
        cluster.node(0).undrain(node).await.unwrap();
    }
    cluster
        .docker(0)
        .upload("shop-db-1", "/data", &[("table", "rows")])
        .await
        .unwrap();
    cluster.settle().await;
    cluster
}

/// Returns the file of [`start_with`] in the only container, which must run.
#[track_caller]
fn table(cluster: &SimulatedCluster) -> String {
    assert_eq!(cluster.layout().concat(), "db-1");
    let host = &cluster.hosts[cluster.hosts_of("shop-db-1")[0]];
    let container = host.containers().remove(0);
    let file = host.engine.state().mounted_file(&container, "/data/table");
    std::fs::read_to_string(file.unwrap()).unwrap_or_default()
}

fn databases() -> [Service; 2] {
    [
        Service::with_volume("db"),
        Service::with_anonymous_volume("db"),
    ]
    .map(Service::restarting)
}

#[tokio::test(start_paused = true)]
async fn a_database_survives_a_prune_at_each_step_of_its_move() {
    for (service, paused) in databases()
        .into_iter()
        .flat_map(|it| [(it.clone(), 0), (it, 1)])
    {
        let mut outcomes = Vec::new();
        for step in 0.. {
            let cluster = start_with(service.clone()).await;
            let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
            let Some(events) = with_prune(&cluster, (paused, step), moving).await else {
                break;
            };
            wait(10).await;
            assert_eq!(table(&cluster), "rows", "step {step}: {events:?}");
            assert_eq!(cluster.status(2).await, "", "step {step}: {events:?}");
            assert_eq!(volumes::volumes(&cluster).concat().split(' ').count(), 1);
            assert_no_keepers(&cluster);
            outcomes.extend(cluster.hosts_of("shop-db-1"));
        }
        // Only a prune before the protection has begun ends the move.
        let moved = outcomes.iter().filter(|host| **host == 1).count();
        assert!(
            moved >= 4 && 2 * moved > outcomes.len(),
            "{paused}: {outcomes:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_that_is_undone_after_a_prune_starts_the_container_again() {
    for service in databases() {
        let mut cluster = start_with(service).await;
        let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
        let pause = cluster
            .pause_until(0, || cluster.layout()[0] == "(db-1)", moving)
            .await;
        cluster.prune(0).await;
        cluster.power_off(1).await;
        drop(pause);
        wait(10).await;
        assert_eq!(table(&cluster), "rows");
        let inspected = cluster.docker(2).inspect("shop-db-1").await.unwrap();
        assert_eq!(
            inspected["HostConfig"]["RestartPolicy"]["Name"],
            "unless-stopped"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_without_data_survives_a_prune_at_each_step_of_its_move() {
    for paused in [0, 1] {
        for step in 0.. {
            let cluster = start_with(Service::stateless("db", 1)).await;
            let moving = cluster.relocate(2, cluster.to("shop-db-1", 1), false);
            let Some(events) = with_prune(&cluster, (paused, step), moving).await else {
                assert!(step > 3);
                break;
            };
            wait(70).await;
            assert_eq!(cluster.layout().concat(), "db-1", "step {step}: {events:?}");
            assert_no_keepers(&cluster);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_recreated_database_keeps_its_volume_through_a_prune_at_each_step() {
    for service in databases() {
        for step in 0.. {
            let (cluster, project) = (start_with(service.clone()).await, [service.clone()]);
            let docker = cluster.docker(1);
            let Some(outcome) =
                with_prune(&cluster, (0, step), docker.converge(&project, true)).await
            else {
                assert!(step > 4);
                break;
            };
            // As on one engine, Compose fails if a container disappears between two of its steps.
            cluster.prune(0).await;
            wait(5).await;
            if outcome.is_err() {
                docker.converge(&project, true).await.unwrap();
            }
            assert_eq!(table(&cluster), "rows", "step {step}: {outcome:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_database_is_recreated_and_moved_during_many_prunes() {
    for (service, seed) in databases()
        .into_iter()
        .flat_map(|it| (0..6).map(move |seed| (it.clone(), seed)))
    {
        let (cluster, mut random) = (
            start_with(service.clone()).await,
            StdRng::seed_from_u64(seed),
        );
        let mut gaps = || Vec::from_iter((0..12).map(|_| random.random_range(0..3)));
        let (docker, project) = (cluster.docker(1), [service]);
        let outcome = with_prunes(&cluster, (0, gaps()), docker.converge(&project, true)).await;
        assert_eq!(outcome, Ok(()), "seed {seed}");
        assert_eq!(table(&cluster), "rows", "seed {seed}");
        let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
        let events = with_prunes(&cluster, (usize::from(seed % 2 == 0), gaps()), moving).await;
        wait(10).await;
        assert_eq!(table(&cluster), "rows", "seed {seed}: {events:?}");
        assert_no_keepers(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn an_import_and_its_stopped_container_survive_a_prune() {
    let cluster = start_with(Service::with_volume("db")).await;
    let (docker, mut options) = (cluster.docker(1), VolumeImport::default());
    docker.stop().await.unwrap();
    options.replace = true;
    let whole = archive(&[("table", "restored rows")]);
    let (first, rest) = whole.split_at(512);
    let parts = stream::iter([(first.to_vec(), false), (rest.to_vec(), true)]);
    let parts = futures_util::StreamExt::then(parts, async |(bytes, is_late)| {
        wait(if is_late { 10 } else { 0 }).await;
        io::Result::Ok(bytes.into())
    });
    let (endpoint, prune) = (cluster.endpoint(1), async {
        wait(5).await;
        cluster.prune(0).await;
    });
    let (node, ()) = tokio::join!(endpoint.import_volume("shop_db", &options, parts), prune);
    assert_eq!(node.unwrap(), "node-0-1");
    cluster.prune(0).await;
    docker.act("start", "shop-db-1").await.unwrap();
    assert_eq!(table(&cluster), "restored rows");
    wait(2).await;
    assert_no_keepers(&cluster);
}

/// The third replica of the new version fails, after the first two predecessors have stopped.
async fn deploy_and_fail_last(cluster: &SimulatedCluster) -> crate::client::Outcome {
    let (docker, services) = (cluster.docker(0), [deploys::web("2")]);
    let fail = async {
        loop {
            let is_replaced = |it: &&String| it.ends_with(" 2 running") && !it.contains('.');
            let all = deploys::containers(cluster);
            for host in cluster
                .hosts
                .iter()
                .filter(|_| all.iter().filter(is_replaced).count() == 2)
            {
                let mut containers = host.containers().into_iter();
                if let Some(last) = containers.find(|it| {
                    it.is_running()
                        && it.body["Labels"]["version"] == "2"
                        && it.name.contains(".next-")
                }) {
                    host.engine.state().exit(&last.id, 1);
                }
            }
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        outcome = docker.up(&services) => outcome,
        () = fail => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn one_version_serves_after_a_prune_at_each_step_of_a_deploy_or_a_rollback() {
    for is_good in [true, false] {
        for step in 0.. {
            let cluster = deploys::start().await;
            let (docker, services) = (cluster.docker(0), [deploys::web("2")]);
            let deploy = async {
                match is_good {
                    true => docker.up(&services).await,
                    false => deploy_and_fail_last(&cluster).await,
                }
            };
            let Some(outcome) = with_prune(&cluster, (1, step), deploy).await else {
                assert!(step > 7, "{step}");
                break;
            };
            wait(70).await;
            let version = if outcome.is_ok() { "2" } else { "1" };
            let mut containers = deploys::containers(&cluster);
            // After an error in the creations, Compose starts none of the successors.
            containers.retain(|it| {
                !(outcome.is_err() && it.contains(".next-") && it.ends_with("created"))
            });
            assert_eq!(
                containers,
                deploys::running(version),
                "step {step}: {outcome:?}"
            );
            assert!(
                step < 4 || outcome.is_ok() == is_good,
                "step {step}: {outcome:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_prune_through_the_endpoint_removes_everything_but_the_containers_of_a_deploy() {
    let cluster = deploys::start().await;
    let (docker, services) = (cluster.docker(0), [deploys::web("2")]);
    let mut unused = Vec::new();
    for name in ["first", "second"] {
        let body = Service::stateless("", 1).label("name", name).body;
        unused.push(docker.create(name, &body).await.unwrap());
    }
    let prune = async |filter| {
        let line = format!("POST /containers/prune?{}", filters(&filter));
        cluster
            .docker(1)
            .send(&line)
            .await
            .map(|it| it["ContainersDeleted"].clone())
    };
    let prunes = async {
        wait(6).await;
        let before = deploys::containers(&cluster).join("\n");
        assert!(
            before.contains(" 1 exited") && before.contains(" 2 created"),
            "{before}"
        );
        assert_eq!(
            prune(json!({"until": ["2001-01-01"]})).await,
            Ok(json!(null))
        );
        assert_eq!(
            prune(json!({"label!": ["name=second"]})).await,
            Ok(json!([unused[0]]))
        );
        assert_eq!(prune(json!({})).await, Ok(json!([unused[1]])));
        assert!(
            prune(json!({"name": ["x"]}))
                .await
                .unwrap_err()
                .starts_with("400")
        );
    };
    tokio::join!(docker.up(&services), prunes).0.unwrap();
    assert_eq!(deploys::containers(&cluster), deploys::running("2"));
}

#[tokio::test(start_paused = true)]
async fn a_removal_on_an_own_engine_is_no_prune() {
    let cluster = start_with(Service::with_volume("db")).await;
    let (docker, old) = (
        cluster.docker(0),
        cluster.hosts[0].containers().remove(0).id,
    );
    let name = format!("{old:.12}_shop-db-1");
    docker
        .create(&name, &Service::with_volume("db").container(1))
        .await
        .unwrap();
    assert_eq!(cluster.hosts[0].keepers(), 1);
    cluster.engine(0).remove(&name, "").await.unwrap();
    wait(2).await;
    assert_eq!(table(&cluster), "rows");
    assert_no_keepers(&cluster);
}

#[tokio::test(start_paused = true)]
async fn a_container_fails_over_after_a_prune_of_its_deputies_and_leaves_nothing_behind() {
    let mut cluster = failover::start(&[Service::stateless("job", 1).restarting()]).await;
    let host = cluster.hosts_of("shop-job-1")[0];
    let others = Vec::from_iter((0..3).filter(|it| *it != host));
    let docker = cluster.docker(others[0]);
    assert_eq!(docker.list(json!({})).await.len(), 1);
    assert_eq!(
        docker.send("GET /containers/json?limit=1").await.unwrap()[0]["Names"][0],
        "/shop-job-1"
    );
    cluster.power_off(host).await;
    for other in &others {
        // The keepers return with the engine.
        cluster.power_off(*other).await;
        cluster.power_on(*other).await;
        cluster.prune(*other).await;
        assert!(
            cluster
                .node(*other)
                .plumbing()
                .is_network_used_elsewhere(NETWORK)
        );
    }
    wait(320).await;
    assert_eq!(cluster.names(&others), "job-1");

    cluster.hosts[host].engine.state().pull_images();
    cluster.power_on(host).await;
    wait(5).await;
    let docker = cluster.docker(others[0]);
    docker.down(&[]).await.unwrap();
    docker
        .send(&format!("DELETE /images/{IMAGE}"))
        .await
        .unwrap();
    assert_no_keepers(&cluster);
    cluster.settle().await;
    assert!(
        !cluster
            .node(host)
            .plumbing()
            .is_network_used_elsewhere(NETWORK)
    );
}

#[tokio::test(start_paused = true)]
async fn a_deputy_keeps_the_images_of_recipes_from_before_its_upgrade() {
    let mut cluster = failover::start(&[Service::stateless("job", 1).restarting()]).await;
    let host = cluster.hosts_of("shop-job-1")[0];
    let others = Vec::from_iter((0..3).filter(|it| *it != host));
    cluster.power_off(host).await;
    for other in &others {
        cluster.stop_endpoint(*other).await;
        let state_dir = cluster.hosts[*other].state_dir.path();
        std::fs::remove_file(state_dir.join("endpoint-keepers.json")).unwrap();
        cluster.hosts[*other].engine.state().containers.clear();
        cluster.start_endpoint(*other).await;
        cluster.settle().await;
        cluster.prune(*other).await;
    }
    wait(70).await;
    assert_eq!(cluster.names(&others), "job-1");
}
