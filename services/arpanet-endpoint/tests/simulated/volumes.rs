//! Containers move with their volumes, and volumes are exported and imported.

use std::io;
use std::path::PathBuf;

use arpanet_core::relocation::VolumeImport;
use futures_util::{TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::client::{Outcome, Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};

pub(crate) fn directory(cluster: &SimulatedCluster, host: usize, volume: &str) -> PathBuf {
    cluster.hosts[host].path(&format!("/var/lib/docker/volumes/{volume}/_data"))
}

pub(crate) fn volumes(cluster: &SimulatedCluster) -> [String; 3] {
    [0, 1, 2].map(|host| {
        Vec::from_iter(cluster.hosts[host].engine.state().volumes.keys().cloned()).join(" ")
    })
}

/// The number of rows that containers have written to the volume `shop_db`, each as a file.
#[derive(Default)]
pub(crate) struct Rows(usize);

impl Rows {
    /// Each running container finds all earlier rows, and adds one.
    pub(crate) fn write(&mut self, cluster: &SimulatedCluster) {
        for host in 0..3 {
            let containers = cluster.hosts[host].containers();
            let mut running = containers.iter().filter(|it| it.is_running());
            if running.any(|it| it.sources().any(|it| it == "shop_db")) {
                let directory = directory(cluster, host, "shop_db");
                assert_eq!(directory.read_dir().unwrap().count(), self.0, "on {host}");
                std::fs::write(directory.join(self.0.to_string()), "row").unwrap();
                self.0 += 1;
            }
        }
    }

    /// The volume exists once, with all rows and a running container, and no staging volume is left.
    #[track_caller]
    pub(crate) fn assert_complete(&mut self, cluster: &SimulatedCluster) {
        let before = self.0;
        self.write(cluster);
        assert_eq!(
            (volumes(cluster).concat().as_str(), self.0),
            ("shop_db", before + 1)
        );
    }
}

pub(crate) fn database() -> Service {
    Service::with_volume("db")
        .set("RestartPolicy", json!({"Name": "always"}))
        .label("arpanet.node", "!0.3")
}

/// Returns a cluster whose first host has a database with one row.
pub(crate) async fn start() -> (SimulatedCluster, Rows) {
    let (cluster, mut rows) = (SimulatedCluster::start().await, Rows::default());
    cluster.docker(0).up(&[database()]).await.unwrap();
    cluster.settle().await;
    assert_eq!(cluster.layout()[0], "db-1");
    rows.assert_complete(&cluster);
    (cluster, rows)
}

/// Begins to move the database to the second host, and pauses an engine after some changes. Returns `None` if the move has fewer.
async fn interrupt(
    cluster: &SimulatedCluster,
    host: usize,
    changes: usize,
) -> Option<oneshot::Sender<()>> {
    let paused = cluster.hosts[host].engine.state().pause_after(changes);
    tokio::select! {
        pause = paused => pause.ok(),
        _ = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1)) => None,
    }
}

#[tokio::test(start_paused = true)]
async fn containers_move_with_all_their_volumes_and_compose_recreates_nothing() {
    let (cluster, mut rows) = start().await;
    let (docker, mut queue) = (cluster.docker(0), Service::with_anonymous_volume("queue"));
    queue.body["HostConfig"]["Binds"] = json!(["shop_db:/db:ro"]);
    let project = [
        database(),
        queue,
        Service::with_nfs("archive").label("arpanet.node", "!0.2"),
    ];
    docker.up(&project).await.unwrap();
    docker.act("stop", "shop-queue-1").await.unwrap();
    let anonymous = docker.inspect("shop-queue-1").await.unwrap()["Mounts"][1]["Name"].take();
    let anonymous = anonymous.as_str().unwrap();
    std::fs::write(directory(&cluster, 0, anonymous).join("job"), "").unwrap();
    cluster.settle().await;

    let events = cluster
        .relocate(2, cluster.to("shop-db-1", 1), false)
        .await
        .unwrap();
    assert!(events.contains("moves only with --volumes"), "{events}");
    let events = cluster
        .relocate_volumes(2, cluster.to("shop-db-1", 1))
        .await
        .unwrap();
    assert!(
        events.contains("stays stopped, together with shop-db-1"),
        "{events}"
    );
    assert_eq!(cluster.layout()[1], "(queue-1) db-1", "{events}");
    assert_eq!(volumes(&cluster)[1], format!("{anonymous} shop_db"));
    assert!(directory(&cluster, 1, anonymous).join("job").exists());
    rows.write(&cluster);
    let other = 2 - cluster.hosts_of("shop-archive-1")[0];
    cluster
        .relocate_volumes(1, cluster.to("shop-archive-1", other))
        .await
        .unwrap();
    assert_eq!(cluster.hosts_of("shop-archive-1"), [other]);

    wait(70).await;
    assert_eq!(
        (cluster.resolve(2, "db").await, cluster.status(2).await),
        (vec![1], String::new())
    );
    let docker = cluster.docker(0);
    docker.up(&project).await.unwrap();
    assert!(docker.created.lock().is_empty());
    docker.converge(&project, true).await.unwrap();
    assert_eq!(
        docker.inspect("shop-queue-1").await.unwrap()["Mounts"][1]["Name"],
        anonymous
    );
    rows.write(&cluster);
    assert_eq!(rows.0, 3);
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_of_either_node_at_any_step_leaves_one_volume_with_all_rows() {
    let mut outcomes = Vec::new();
    for (paused, victim) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        for step in 0.. {
            let (mut cluster, mut rows) = start().await;
            let Some(pause) = interrupt(&cluster, paused, step).await else {
                break;
            };
            cluster.power_off(victim).await;
            drop(pause);
            for _ in 0..2 {
                wait(20).await;
                rows.write(&cluster);
                let _ = cluster.docker(2).converge(&[database()], true).await;
            }
            cluster.power_on(victim).await;
            rows.write(&cluster);
            wait(15).await;
            let context = format!("step {step} of {paused}, without {victim}");
            assert_eq!(cluster.layout().concat(), "db-1", "{context}");
            assert_eq!(cluster.status(2).await, "", "{context}");
            rows.assert_complete(&cluster);
            let inspected = cluster.docker(2).inspect("shop-db-1").await.unwrap();
            assert_eq!(
                inspected["HostConfig"]["RestartPolicy"]["Name"], "always",
                "{context}"
            );
            outcomes.extend(cluster.hosts_of("shop-db-1"));
        }
    }
    assert!(
        outcomes.len() >= 20 && outcomes.contains(&0) && outcomes.contains(&1),
        "{outcomes:?}"
    );
}

/// Returns the directory of the staging volume on the second host.
fn staged(cluster: &SimulatedCluster) -> Option<PathBuf> {
    let volumes = volumes(cluster);
    let name = volumes[1]
        .split(' ')
        .find(|name| name.starts_with("shop_db."))?;
    Some(directory(cluster, 1, name))
}

fn database_runs(cluster: &SimulatedCluster) -> bool {
    let containers = cluster.hosts[0].containers();
    containers.iter().any(|container| container.is_running())
}

async fn start_time(cluster: &SimulatedCluster) -> Value {
    cluster.docker(2).inspect("shop-db-1").await.unwrap()["State"]["StartedAt"].take()
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_copied_before_the_stop_and_the_last_pass_brings_the_rest() {
    let (cluster, mut rows) = start().await;
    let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
    let pause = cluster
        .pause_until(0, || !database_runs(&cluster), moving)
        .await;
    let copy = staged(&cluster).unwrap();
    assert_eq!(std::fs::read(copy.join("0")).unwrap(), b"row");
    assert!(!copy.with_file_name("arpanet2-transfer").exists());
    std::fs::write(directory(&cluster, 0, "shop_db").join("0"), "new").unwrap();
    drop(pause);
    wait(10).await;
    assert_eq!(cluster.layout()[1], "db-1");
    assert_eq!(
        std::fs::read(directory(&cluster, 1, "shop_db").join("0")).unwrap(),
        b"new"
    );
    rows.assert_complete(&cluster);
}

#[tokio::test(start_paused = true)]
async fn a_failed_first_pass_stops_nothing_and_leaves_no_copy() {
    for cause in ["stray file", "partition", "power cut"] {
        let (mut cluster, mut rows) = start().await;
        let before = start_time(&cluster).await;
        let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
        let pause = cluster
            .pause_until(1, || staged(&cluster).is_some(), moving)
            .await;
        match cause {
            "stray file" => std::fs::write(staged(&cluster).unwrap().join("stray"), "").unwrap(),
            "partition" => cluster.cut(1).await,
            _ => cluster.power_off(1).await,
        }
        drop(pause);
        wait(20).await;
        match cause {
            "power cut" => cluster.power_on(1).await,
            _ => cluster.heal().await,
        }
        wait(15).await;
        assert_eq!(cluster.layout(), ["db-1", "", ""], "{cause}");
        assert_eq!(start_time(&cluster).await, before, "{cause}");
        rows.assert_complete(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn a_partial_copy_is_removed_after_the_loss_of_its_source() {
    let mut cluster = start().await.0;
    let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
    let pause = cluster
        .pause_until(0, || !database_runs(&cluster), moving)
        .await;
    assert!(staged(&cluster).is_some());
    cluster.power_off(0).await;
    drop(pause);
    wait(5).await;
    assert_eq!(volumes(&cluster)[1], "");
}

#[tokio::test(start_paused = true)]
async fn a_partition_at_any_step_leaves_one_volume_with_all_rows() {
    let mut outcomes = Vec::new();
    for paused in [0, 1] {
        for step in 0.. {
            let (cluster, mut rows) = start().await;
            let Some(pause) = interrupt(&cluster, paused, step).await else {
                break;
            };
            rows.write(&cluster);
            cluster.cut(paused).await;
            drop(pause);
            wait(20).await;
            rows.write(&cluster);
            cluster.heal().await;
            wait(15).await;
            assert_eq!(cluster.layout().concat(), "db-1", "step {step} of {paused}");
            rows.assert_complete(&cluster);
            outcomes.extend(cluster.hosts_of("shop-db-1"));
        }
    }
    assert!(
        outcomes.contains(&0) && outcomes.contains(&1),
        "{outcomes:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_job_that_ends_during_the_first_pass_does_not_run_again() {
    let cluster = SimulatedCluster::start().await;
    let job = Service::with_volume("db").label("arpanet.node", "!0.3");
    cluster.docker(0).up(&[job]).await.unwrap();
    cluster.settle().await;
    let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
    let pause = cluster
        .pause_until(1, || staged(&cluster).is_some(), moving)
        .await;
    cluster.with_container("shop-db-1", |engine, id| engine.exit(id, 0));
    drop(pause);
    wait(10).await;
    assert_eq!(cluster.layout(), ["", "(db-1)", ""]);
}

#[tokio::test(start_paused = true)]
async fn a_crash_during_the_first_pass_stays_a_problem() {
    let cluster = SimulatedCluster::start().await;
    let service = Service::with_volume("db").label("arpanet.node", "!0.3");
    cluster.docker(0).up(&[service]).await.unwrap();
    cluster.settle().await;
    let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
    let has_begun = || staged(&cluster).is_some();
    let pause = cluster.pause_until(1, has_begun, moving).await;
    cluster.with_container("shop-db-1", |engine, id| engine.exit(id, 73));
    drop(pause);
    wait(70).await;
    assert_eq!(cluster.layout(), ["", "(db-1)", ""]);
    let status = cluster.status(2).await;
    assert!(status.contains("73"), "{status}");
}

#[tokio::test(start_paused = true)]
async fn clients_cannot_use_a_volume_while_it_moves_and_status_shows_that() {
    let (mut cluster, mut rows) = start().await;
    let has_arrived = || {
        cluster.hosts[1]
            .engine
            .state()
            .volumes
            .contains_key("shop_db")
    };
    let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
    let pause = cluster.pause_until(1, has_arrived, moving).await;
    cluster.settle().await;
    let docker = cluster.docker(2);
    for refused in [
        docker.up(&[database()]).await,
        docker.down(&[database()]).await,
        docker.run(&Service::with_path("reader", "shop_db")).await,
        docker.send("POST /containers/prune").await.map(drop),
    ] {
        assert_refused(refused, &["409", "is moving from node-0-1 to node-0-2"]);
    }
    assert_eq!(
        cluster.node(2).applications().services[0]
            .deploy
            .unwrap()
            .to_string(),
        "moving"
    );
    cluster.power_off(1).await;
    drop(pause);
    let status = cluster.status(2).await;
    assert!(
        status.contains("the move of shop/db waits for an unreachable node"),
        "{status}"
    );
    assert_refused(
        docker.up(&[database()]).await,
        &["arpanet2 forget node-0-2 undoes the move"],
    );
    cluster
        .node(0)
        .forget(cluster.hosts[1].address)
        .await
        .unwrap();
    wait(5).await;
    assert_eq!(cluster.layout()[0], "db-1");
    rows.write(&cluster);
    assert_eq!(rows.0, 2);
}

#[tokio::test(start_paused = true)]
async fn a_move_is_undone_if_others_change_either_copy() {
    for cause in ["write", "removal", "name"] {
        let (cluster, mut rows) = start().await;
        // The source ends the restart policy when the copy is verified.
        let is_copied = || {
            let database = cluster.hosts[0].containers().remove(0);
            database.body["HostConfig"]["RestartPolicy"]["Name"] == "no"
        };
        let moving = cluster.relocate_volumes(2, cluster.to("shop-db-1", 1));
        let pause = cluster.pause_until(0, is_copied, moving).await;
        match cause {
            "write" => {
                std::fs::write(directory(&cluster, 0, "shop_db").join("0"), "changed").unwrap()
            }
            "removal" => {
                cluster.hosts[1].engine.state().containers.clear();
                cluster.prune(1).await;
                cluster.hosts[1].engine.state().pull_images();
            }
            _ => drop(
                cluster
                    .engine(1)
                    .create("shop-db-1", &Service::stateless("", 1).body)
                    .await
                    .unwrap(),
            ),
        }
        drop(pause);
        wait(10).await;
        assert_eq!(cluster.layout()[0], "db-1", "{cause}");
        assert_eq!(
            cluster.layout()[1],
            if cause == "name" { "(db-1)" } else { "" }
        );
        rows.assert_complete(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_does_not_end_an_export() {
    let cluster = start().await.0;
    std::fs::write(
        directory(&cluster, 0, "shop_db").join("large"),
        vec![1; 20 << 20],
    )
    .unwrap();
    let export = cluster.endpoint(0).export_volume("shop_db").await.unwrap();
    let events = cluster
        .relocate_volumes(2, cluster.to("shop-db-1", 1))
        .await
        .unwrap();
    assert!(events.contains("is being exported"), "{events}");
    assert!(
        export
            .archive
            .try_collect::<Vec<_>>()
            .await
            .unwrap()
            .concat()
            .len()
            > 20 << 20
    );
}

#[tokio::test(start_paused = true)]
async fn an_evacuation_names_the_data_that_stays() {
    let cluster = start().await.0;
    let engine = cluster.engine(0);
    let bound = json!({"Name": "bound", "DriverOpts": {"o": "bind"}});
    for volume in [
        bound,
        json!({"Name": "unused"}),
        json!({"Name": "a".repeat(64)}),
    ] {
        engine
            .send_with("POST /volumes/create", &volume)
            .await
            .unwrap();
    }
    engine
        .create("job", &Service::with_path("", "shop_db").body)
        .await
        .unwrap();
    for service in [
        Service::with_path("bound", "bound"),
        Service::with_path("files", "/srv"),
    ] {
        cluster.docker(0).run(&service).await.unwrap();
    }
    cluster.settle().await;
    let (before, events) = (
        cluster.layout(),
        cluster
            .relocate_volumes(1, cluster.evacuation(0, None))
            .await
            .unwrap(),
    );
    for text in [
        "aaaa refused no container uses this volume",
        "unused refused no container uses this volume",
        "bound refused it uses the volume bound, which has driver options",
        "files refused it uses the path /srv",
        "shop-db-1 refused it shares a volume with job, and it was not created through",
    ] {
        assert!(events.contains(text), "{events}");
    }
    assert_eq!(cluster.layout(), before);
}

#[tokio::test(start_paused = true)]
async fn an_exported_volume_returns_on_any_node_and_a_bad_import_changes_nothing() {
    let (cluster, mut rows) = start().await;
    let export = cluster.endpoint(1).export_volume("shop_db").await.unwrap();
    assert_eq!(export.writers, ["shop-db-1"]);
    let archive = export
        .archive
        .try_collect::<Vec<_>>()
        .await
        .unwrap()
        .concat();
    let import =
        async |name: &str, archive: &[u8], replace: bool, host: Option<usize>| -> Outcome<String> {
            let (mut options, parts) = (
                VolumeImport::default(),
                [io::Result::Ok(archive.to_vec().into())],
            );
            (options.replace, options.node) = (replace, host.map(|it| cluster.hosts[it].address));
            let result = cluster
                .endpoint(1)
                .import_volume(name, &options, stream::iter(parts))
                .await;
            result.map_err(|it| it.to_string())
        };
    rows.write(&cluster);
    assert_refused(
        import("shop_db", &archive, true, None).await,
        &["running containers use"],
    );
    cluster.docker(0).stop().await.unwrap();
    assert_refused(
        import("shop_db", &archive, false, None).await,
        &["has files"],
    );
    assert_refused(
        import("shop_db", &archive, true, Some(2)).await,
        &["exists on node-0-1"],
    );
    assert_refused(
        import("shop_db", &archive[..archive.len() - 1024], true, None).await,
        &["is incomplete"],
    );
    assert_refused(
        import("new", b"text", false, None).await,
        &["no tar archive"],
    );
    assert_refused(
        import("../x", &archive, false, None).await,
        &["not the name of a volume"],
    );
    assert_refused(
        import("typo", &archive, true, None).await,
        &["no volume typo to replace"],
    );
    cluster.docker(0).up(&[database()]).await.unwrap();
    rows.assert_complete(&cluster);

    cluster.docker(0).stop().await.unwrap();
    assert_eq!(
        import("shop_db", &archive, true, None).await.unwrap(),
        "node-0-1"
    );
    cluster.docker(0).up(&[database()]).await.unwrap();
    Rows(1).assert_complete(&cluster);
    cluster.docker(0).down(&[database()]).await.unwrap();
    assert_eq!(
        import("shop_db", &archive, false, Some(1)).await.unwrap(),
        "node-0-2"
    );
    cluster.docker(0).up(&[database()]).await.unwrap();
    Rows(1).assert_complete(&cluster);
}
