//! After `up --remove-orphans`, a renamed service runs under its new name, or still under its old one.

use std::time::Duration;

use arpanet_core::ingress::InstanceState;
use tokio::time::{sleep, timeout};

use crate::client::assert_refused;
use crate::cluster::{SimulatedCluster, simulate_each_seed, wait};
use crate::compose::Condition::Completed;
use crate::compose::{Compose, Flaw, Spec, service_of, with_programs};
use crate::deploys::containers;
use crate::projects::{all, assert_runs};
use crate::rollbacks::PREVIOUS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Ingress,
    Port,
    ContainerName,
    KeptSidecar,
    RenamedSidecar,
    Workers,
    Scheduler,
    Data,
}

const KINDS: [Kind; 8] = [
    Kind::Ingress,
    Kind::Port,
    Kind::ContainerName,
    Kind::KeptSidecar,
    Kind::RenamedSidecar,
    Kind::Workers,
    Kind::Scheduler,
    Kind::Data,
];

impl Kind {
    /// Returns a migration, the service, and its sidecar.
    fn project(self, name: &'static str) -> Vec<Spec> {
        let migration = Spec {
            is_job: true,
            ..Spec::server("migrate")
        };
        let (mut main, mut sidecar) = (Spec::server(name).after("migrate", Completed), None);
        main.port = Some("8080");
        match self {
            Self::Ingress => (main.replicas, main.labels) = (2, vec![("arpanet.ingress", "ports")]),
            Self::Port => {}
            Self::ContainerName => main.container_name = Some("site"),
            Self::KeptSidecar => sidecar = Some("proxy"),
            Self::RenamedSidecar => sidecar = Some(if name == "web" { "proxy" } else { "gate" }),
            Self::Workers => (main.replicas, main.port) = (2, None),
            Self::Scheduler => main.port = None,
            Self::Data => (main.has_volume, main.volume) = (true, Some("files")),
        }
        Vec::from_iter(
            [migration, main]
                .into_iter()
                .chain(sidecar.map(|own| Spec::sidecar(own, name))),
        )
    }

    /// Checks during a test that a ready container serves, or else that the two services never run at once.
    async fn watch<T>(self, cluster: &SimulatedCluster, test: impl Future<Output = T>) -> T {
        let checks = async {
            loop {
                let running =
                    Vec::from_iter(all(cluster).into_iter().filter(|it| it.state == "running"));
                let count = |names: [&str; 2]| {
                    names
                        .iter()
                        .filter(|name| running.iter().any(|it| service_of(it) == **name))
                        .count()
                };
                let ports = [cluster.node(2).ingress(), cluster.node(2).published_ports()].concat();
                let has_port = ports
                    .iter()
                    .flat_map(|port| &port.instances)
                    .any(|it| it.state == InstanceState::Passing);
                let holds = match self {
                    Self::Scheduler | Self::Data => count(["web", "app"]) < 2,
                    Self::Workers => count(["web", "app"]) > 0,
                    Self::KeptSidecar | Self::RenamedSidecar => {
                        has_port && count(["proxy", "gate"]) > 0
                    }
                    _ => has_port,
                };
                assert!(holds, "{self:?}: {:?}\n{ports:?}", containers(cluster));
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            result = test => result,
            never = checks => never,
        }
    }
}

/// Returns the names, versions and states of the containers without the migration.
fn servers(cluster: &SimulatedCluster) -> Vec<String> {
    Vec::from_iter(
        containers(cluster)
            .into_iter()
            .filter(|it| !it.contains("migrate")),
    )
}

fn running(cluster: &SimulatedCluster) -> Vec<String> {
    Vec::from_iter(
        servers(cluster)
            .into_iter()
            .filter(|it| it.ends_with("running")),
    )
}

fn compose(cluster: &SimulatedCluster, host: usize, is_version_5: bool) -> Compose {
    let mut compose = Compose::new(cluster, host, is_version_5);
    compose.removes_orphans = true;
    compose
}

async fn deploy_web(cluster: &SimulatedCluster, kind: Kind) -> Vec<String> {
    compose(cluster, 0, false)
        .up(&kind.project("web"), 1)
        .await
        .unwrap();
    wait(10).await;
    servers(cluster)
}

async fn assert_renamed(cluster: &SimulatedCluster, project: &[Spec], version: usize) {
    assert!(
        all(cluster).iter().all(|it| service_of(it) != "web"),
        "{:?}",
        servers(cluster)
    );
    wait(30).await;
    let (servers, state) = (servers(cluster), format!(" {version} running"));
    assert!(
        servers
            .iter()
            .all(|it| it.ends_with(&state) && !it.contains('.')),
        "{servers:?}"
    );
    assert_eq!(
        servers.len(),
        project[1..].iter().map(|it| it.replicas).sum::<usize>()
    );
    cluster.api(1).history("shop/web").await.unwrap_err();
    assert_eq!(cluster.status(1).await, "");
}

#[test]
fn the_old_service_outlasts_each_failure_and_goes_when_the_new_one_is_ready() {
    simulate_each_seed(16, "renames::the_old", |seed| async move {
        let (cluster, kind) = (
            &SimulatedCluster::with_images().await,
            KINDS[seed as usize / 2 % 8],
        );
        let mut compose = compose(cluster, seed as usize % 3, seed % 2 == 1);
        compose.docker.stop_delay = Duration::from_millis(200);
        let earlier = with_programs(cluster, deploy_web(cluster, kind)).await;
        let history = cluster.api(1).history("shop/web").await.unwrap();
        let test = async {
            let flaws = [
                (0, Flaw::Exits),
                (1, Flaw::FitsNoNode),
                (1, Flaw::CannotStart),
                (1, Flaw::Exits),
                (1, Flaw::NeverReady),
            ];
            for (index, flaw) in &flaws[..if kind == Kind::Data { 3 } else { 5 }] {
                let mut broken = kind.project("app");
                (broken[*index].flaw, compose.waits) = (Some(*flaw), !compose.waits);
                let error = compose.up(&broken, 2).await.unwrap_err();
                wait(30).await;
                assert_eq!(servers(cluster), earlier, "{kind:?} {flaw:?}: {error}");
                assert_eq!(cluster.api(1).history("shop/web").await.unwrap(), history);
                let status = cluster.status(2).await;
                assert!(
                    !status.contains("shop/web") && !status.contains("shop/app"),
                    "{kind:?} {flaw:?}: {status}"
                );
            }
            compose.up(&kind.project("app"), 3).await.unwrap();
            assert_renamed(cluster, &kind.project("app"), 3).await;
        };
        with_programs(cluster, kind.watch(cluster, test)).await;
    });
}

#[test]
fn the_old_service_runs_after_an_interruption_and_the_next_up_continues() {
    simulate_each_seed(16, "renames::the_old_service_runs", |seed| async move {
        let (cluster, kind) = (
            &SimulatedCluster::with_images().await,
            KINDS[seed as usize / 2 % 8],
        );
        let earlier = with_programs(cluster, deploy_web(cluster, kind)).await;
        let mut project = kind.project("app");
        // The renamed service starts before the interruption, unless it has data.
        if kind != Kind::Data {
            project[1].dependencies.clear();
        }
        project.push(Spec::server("last").after("migrate", Completed));
        let test = async {
            let first = compose(cluster, 0, seed % 4 < 2);
            timeout(Duration::from_secs(2), first.up(&project, 2))
                .await
                .unwrap_err();
            if seed % 2 == 1 {
                cluster.stop_endpoint(0).await;
                cluster.start_endpoint(0).await;
            }
            wait(60).await;
            assert_eq!(running(cluster), earlier, "{kind:?}");
            compose(cluster, 1, false).up(&project, 2).await.unwrap();
            assert_renamed(cluster, &project, 2).await;
        };
        with_programs(cluster, kind.watch(cluster, test)).await;
    });
}

#[tokio::test(start_paused = true)]
async fn start_completes_the_renaming_that_create_has_begun() {
    for kind in [Kind::Ingress, Kind::Data] {
        let (cluster, project) = (&SimulatedCluster::with_images().await, kind.project("app"));
        let earlier = with_programs(cluster, deploy_web(cluster, kind)).await;
        let test = async {
            compose(cluster, 0, false)
                .create(&project, 2)
                .await
                .unwrap();
            wait(60).await;
            assert_eq!(running(cluster), earlier);
            compose(cluster, 1, false).start(&project).await.unwrap();
            assert_renamed(cluster, &project, 2).await;
        };
        with_programs(cluster, kind.watch(cluster, test)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_user_starts_the_old_service_on_data_that_the_new_one_has_used() {
    let cluster = &SimulatedCluster::with_images().await;
    let (mut project, compose) = (Kind::Data.project("app"), compose(cluster, 0, true));
    project[1].flaw = Some(Flaw::Exits);
    let test = async {
        let earlier = deploy_web(cluster, Kind::Data).await;
        assert_refused(
            compose.up(&project, 2).await,
            &["the new service shop/app has failed"],
        );
        wait(60).await;
        assert_eq!(servers(cluster)[1], "shop-web-1 1 exited");
        assert_eq!(cluster.api(1).history("shop/web").await.unwrap().len(), 1);
        assert_eq!(deploy_web(cluster, Kind::Data).await, earlier);
    };
    with_programs(cluster, Kind::Data.watch(cluster, test)).await;
}

#[tokio::test(start_paused = true)]
async fn removed_services_and_surplus_replicas_are_gone_when_up_returns() {
    for version in [1, 2] {
        let cluster = &SimulatedCluster::with_images().await;
        let mut project = [
            Spec {
                replicas: 3,
                ..Spec::server("web")
            },
            Spec::server("worker"),
        ];
        let compose = compose(cluster, 0, version == 2);
        let test = async {
            compose.up(&project, 1).await.unwrap();
            wait(10).await;
            project[0].replicas = 2;
            compose.up(&project[..1], version).await.unwrap();
            assert_runs(cluster, &project[0], Some(version), "");
            assert_eq!(all(cluster).len(), 2, "{:?}", containers(cluster));
            wait(30).await;
            assert_eq!(cluster.status(1).await, "");
        };
        with_programs(cluster, test).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_surplus_replica_is_removed_although_its_node_is_cut_off_before_the_starts() {
    let cluster = &SimulatedCluster::with_images().await;
    let mut project = [Spec::server("web")];
    let test = async {
        project[0].replicas = 3;
        compose(cluster, 0, false).up(&project, 1).await.unwrap();
        wait(10).await;
        let host = cluster.hosts_of("shop-web-3")[0];
        let compose = compose(cluster, (host + 1) % 3, false);
        project[0].replicas = 2;
        compose.create(&project, 1).await.unwrap();
        let connection = compose.docker.send_and_keep_open("GET /_ping").await;
        cluster.cut(host).await;
        compose.start(&project).await.unwrap();
        drop(connection);
        cluster.heal().await;
        wait(60).await;
        assert_eq!(all(cluster).len(), 2, "{:?}", containers(cluster));
        assert_eq!(cluster.status(host).await, "");
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_undoes_the_renaming_of_the_only_service_also_after_a_crash_on_data() {
    for (kind, flaw) in [
        (Kind::Port, None),
        (Kind::Scheduler, None),
        (Kind::Data, Some(Flaw::Exits)),
    ] {
        let cluster = &SimulatedCluster::with_images().await;
        let project = |name, flaw| {
            let mut service = kind.project(name).remove(1);
            (service.flaw, service.dependencies) = (flaw, Vec::new());
            [service]
        };
        let test = async {
            let compose = compose(cluster, 0, false);
            compose.up(&project("web", None), 1).await.unwrap();
            wait(10).await;
            let renaming = compose.up(&project("app", flaw), 2).await;
            assert_eq!(renaming.is_ok(), flaw.is_none(), "{kind:?}");
            wait(30).await;
            let request = PREVIOUS.confirm_data(true);
            let rollback = cluster.roll_back_shop(1, request).await.unwrap();
            assert_eq!(rollback.to, 1, "{kind:?}");
            assert_eq!(running(cluster), ["shop-web-1 1 running"], "{kind:?}");
        };
        with_programs(cluster, test).await;
    }
}
