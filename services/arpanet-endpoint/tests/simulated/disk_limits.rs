//! The disk space of services: its measurement, and the stop at a limit.

use arpanet_client::problems::ProblemKind;
use arpanet_core::ErrorKind;
use arpanet_core::application::{Cause, ServingState};
use arpanet_core::deployment::{CommandRequest, ServiceSpec};
use arpanet_core::runtime::ContainerSpec;
use arpanet_testkit::engine::Ailment;
use arpanet_testkit::simulation::image_archive;

use crate::cluster::{SimulatedCluster, wait};
use crate::deployments::{database, running, web};

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 100 * MIB;
const DATABASE: &str = "shop-db-1";

impl SimulatedCluster {
    fn write(&self, container: &str, path: &str, mebibytes: i64) {
        self.with_container(container, |engine, id| {
            engine.grow_file(id, path, mebibytes << 20)
        });
    }

    async fn causes(&self, service: &str) -> Vec<Option<Cause>> {
        let replicas = self.api(0).get(service).await.unwrap().replicas;
        replicas.iter().map(|own| own.cause).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_above_its_limit_stays_stopped_until_a_start() {
    let mut cluster = SimulatedCluster::with_images().await;
    let spec = database("1").disk_bytes(LIMIT).nodes("0.2");
    cluster.apply(0, &spec).await.unwrap();
    cluster.write(DATABASE, "/data/table", 60);
    cluster.write(DATABASE, "/tmp/sort", 40);
    wait(60).await;
    assert_eq!(cluster.versions(&[1]), ["shop-db-1 1 running"]);
    cluster.write(DATABASE, "/data/table", 1);
    wait(2).await;
    assert_eq!(cluster.versions(&[1]), ["shop-db-1 1 exited"]);

    cluster.power_off(1).await;
    cluster.power_on(1).await;
    wait(120).await;
    let api = cluster.api(2);
    let replica = api.get("shop/db").await.unwrap().replicas.remove(0);
    assert_eq!(
        (replica.state, replica.cause),
        (ServingState::Stopped, Some(Cause::DiskLimit))
    );
    assert!(
        replica
            .reason
            .unwrap()
            .ends_with("has exceeded its disk limit of 100M")
    );
    let problem = cluster.all_problems(0).await.remove(0);
    assert_eq!(
        (problem.kind, problem.degrades, problem.projects),
        (ProblemKind::DiskLimit, false, vec!["shop".to_owned()])
    );
    assert_eq!(api.volumes().await.unwrap()[0].bytes, Some(61 * MIB));

    let raised = spec.disk_bytes(2 * LIMIT);
    cluster.apply(0, &raised).await.unwrap();
    wait(60).await;
    assert_eq!(cluster.causes("shop/db").await, [None]);
    assert_eq!(cluster.versions(&[1]), ["shop-db-1 1 running"]);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_service_can_delete_files_after_a_start_or_with_a_command() {
    let cluster = SimulatedCluster::with_images().await;
    let (api, spec) = (cluster.api(1), database("1").disk_bytes(LIMIT));
    cluster.apply(0, &spec).await.unwrap();
    cluster.write(DATABASE, "/data/table", 150);
    for _ in 0..2 {
        wait(60).await;
        assert_eq!(cluster.causes("shop/db").await, [Some(Cause::DiskLimit)]);
        api.start("shop/db")
            .await
            .unwrap()
            .finished()
            .await
            .unwrap();
    }
    wait(60).await;

    let command = api
        .run(&CommandRequest::new(&spec, ["sleep 600"]))
        .await
        .unwrap();
    wait(120).await;
    let name = api.get("shop/db").await.unwrap().commands.remove(0).name;
    cluster.write(&name, "/data/table", 40);
    assert_eq!(command.finished().await.unwrap(), 143);

    api.start("shop/db")
        .await
        .unwrap()
        .finished()
        .await
        .unwrap();
    wait(10).await;
    cluster.write(DATABASE, "/data/table", -100);
    wait(120).await;
    assert_eq!(api.get("shop/db").await.unwrap().running, 1);
}

#[tokio::test(start_paused = true)]
async fn one_replica_stops_those_of_all_nodes_and_a_new_version_only_itself() {
    let cluster = SimulatedCluster::with_images().await;
    cluster
        .apply(0, &web("healthy", "1").disk_bytes(LIMIT))
        .await
        .unwrap();
    cluster.write("shop-web-1", "/tmp/cache", 80);
    let deploy = cluster
        .api(0)
        .apply(&web("never-ready", "2").disk_bytes(LIMIT))
        .await
        .unwrap();
    wait(10).await;
    let mut containers = cluster.hosts.iter().flat_map(|host| host.containers());
    let successor = containers
        .find(|own| own.is_running() && own.name.contains(".next"))
        .unwrap();
    cluster.write(&successor.name, "/tmp/cache", 500);
    let error = deploy.finished().await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("has exceeded its disk limit of 100M on "),
        "{error}"
    );
    wait(60).await;
    assert_eq!(cluster.versions(&[0, 1, 2]), running("1"));

    cluster.write("shop-web-1", "/tmp/cache", 21);
    wait(60).await;
    assert_eq!(
        cluster.causes("shop/web").await,
        [Some(Cause::DiskLimit); 3]
    );
    cluster
        .api(1)
        .stop("shop/web")
        .await
        .unwrap()
        .finished()
        .await
        .unwrap();
    assert_eq!(cluster.causes("shop/web").await, [None; 3]);
}

#[tokio::test(start_paused = true)]
async fn usage_and_a_full_disk_name_the_sizes() {
    let cluster = SimulatedCluster::with_images().await;
    let (api, image) = (cluster.api(0), "shop.apps.internal/web:1");
    cluster
        .api(1)
        .upload_image(image, image_archive(1))
        .await
        .unwrap();
    cluster.apply(0, &database("1").nodes("0.2")).await.unwrap();
    cluster
        .apply(
            0,
            &ServiceSpec::new("blog/web", ContainerSpec::image("healthy")),
        )
        .await
        .unwrap();
    cluster.write(DATABASE, "/data/table", 900);
    cluster.write(DATABASE, "/tmp/sort", 40);
    let usage = api.usage("shop/db").await.unwrap().remove(0);
    assert_eq!(
        (usage.file_bytes, usage.volume_bytes),
        (Some(40 * MIB), Some(900 * MIB))
    );

    api.stop("shop/db").await.unwrap().finished().await.unwrap();
    let project = api.project_usage("Shop").await.unwrap();
    assert_eq!(
        Vec::from_iter(
            project
                .replicas
                .iter()
                .map(|own| (own.millicpus, own.file_bytes))
        ),
        [(0, Some(40 * MIB))]
    );
    assert_eq!(
        Vec::from_iter(project.volumes.iter().map(|own| own.bytes)),
        [Some(900 * MIB)]
    );
    assert_eq!(
        Vec::from_iter(project.images.iter().map(|own| (&*own.name, own.bytes))),
        [(image, 10 * MIB)]
    );
    assert_eq!(api.project_volumes("Shop").await.unwrap(), project.volumes);
    assert_eq!(api.project_volumes("blog").await.unwrap(), []);
    let all = api.list().await.unwrap();
    assert_eq!(api.list_project("blog").await.unwrap(), all[..1]);
    assert_eq!(api.list_project("Shop").await.unwrap(), all[1..]);

    (0..3).for_each(|host| cluster.set_ailment(host, Ailment::DiskFull));
    for seconds in [0, 20] {
        wait(seconds).await;
        assert_eq!(
            cluster
                .apply(0, &web("healthy", "1"))
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::Exhausted
        );
    }
    assert_eq!(
        api.upload_image(image, image_archive(2))
            .await
            .unwrap_err()
            .kind(),
        ErrorKind::Exhausted
    );
    let status = cluster.status(0).await;
    assert!(
        status.contains("are the volume shop_data (900M), the own files of shop-db-1 (40M), "),
        "{status}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_start_after_a_reboot_gets_time_to_delete_files() {
    let mut cluster = SimulatedCluster::with_images().await;
    let spec = database("1").disk_bytes(LIMIT).nodes("0.2");
    cluster.apply(0, &spec).await.unwrap();
    cluster.write(DATABASE, "/data/table", 150);
    wait(60).await;
    cluster.power_off(1).await;
    cluster.power_on(1).await;
    wait(60).await;
    cluster
        .api(0)
        .start("shop/db")
        .await
        .unwrap()
        .finished()
        .await
        .unwrap();
    wait(20).await;
    assert_eq!(cluster.causes("shop/db").await, [None]);
    wait(40).await;
    assert_eq!(cluster.causes("shop/db").await, [Some(Cause::DiskLimit)]);
}

#[tokio::test(start_paused = true)]
async fn a_new_untrusted_service_gets_a_limit_and_an_existing_one_keeps_its_own() {
    let cluster = SimulatedCluster::with_images().await;
    let untrusted = |version| database(version).untrusted(true);
    cluster.apply(0, &untrusted("1")).await.unwrap();
    cluster.write(DATABASE, "/data/table", 10 * 1024 + 1);
    wait(60).await;
    assert_eq!(cluster.causes("shop/db").await, [Some(Cause::DiskLimit)]);
    for (requested, stored) in [(20 << 30, Some(20 << 30)), (0, None)] {
        cluster
            .apply(1, &untrusted("1").disk_bytes(requested))
            .await
            .unwrap();
        assert_eq!(cluster.apply(2, &untrusted("1")).await.unwrap().changes, []);
        let spec = cluster.api(0).spec("shop/db", true).await.unwrap();
        wait(60).await;
        assert_eq!(
            (spec.disk_bytes, cluster.causes("shop/db").await),
            (stored, vec![None])
        );
    }
}
