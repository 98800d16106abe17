//! Backups and restores, with a simulated restic. The lab has pauses, dumps and mount points.

use std::collections::BTreeSet;
use std::fs;

use arpanet_core::backup::{
    Backup, BackupSettings, BackupSpec, RecoveryRequest, RestoreRequest, Restored,
};
use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{ErrorKind, Result, label};
use futures_util::FutureExt;
use serde_json::json;

use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};
use crate::deployments::database;

pub(crate) fn daily(service: Service) -> Service {
    service.restarting().label(label::BACKUP, "daily")
}

impl SimulatedCluster {
    pub(crate) async fn with_backups() -> Self {
        let mut cluster = Self::with_images().await;
        cluster.enable_backups().await;
        cluster
    }

    /// Returns the host that is on and runs a container.
    pub(crate) fn running_host(&self, container: &str) -> usize {
        let runs = |host: &usize| {
            let host = &self.hosts[*host];
            host.node.is_some()
                && host
                    .engine
                    .state()
                    .find(container)
                    .is_some_and(|it| it.is_running())
        };
        (0..self.hosts.len())
            .find(runs)
            .unwrap_or_else(|| panic!("{container} does not run"))
    }

    pub(crate) fn write_data(&self, container: &str, name: &str, text: &str) {
        let path = self.file_of(
            self.running_host(container),
            container,
            &format!("/data/{name}"),
        );
        let path = path.unwrap();
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Returns an empty text for a missing file.
    pub(crate) fn read_data(&self, container: &str, name: &str) -> String {
        let path = self.file_of(
            self.running_host(container),
            container,
            &format!("/data/{name}"),
        );
        fs::read_to_string(path.unwrap()).unwrap_or_default()
    }

    pub(crate) async fn listed(&self, host: usize, service: &str) -> Vec<Backup> {
        let mut services = self
            .backups(host)
            .list()
            .await
            .unwrap()
            .services
            .into_iter();
        services
            .find(|it| it.name == service)
            .unwrap_or_default()
            .backups
    }

    async fn restore_latest(&self, name: &str) -> Result<Restored> {
        self.backups(0).restore(&RestoreRequest::new(name)).await
    }

    /// Starts `shop/db`, and makes a backup in which its table has `orders`.
    async fn with_orders(service: Service) -> Self {
        let cluster = Self::with_backups().await;
        cluster.compose_up(0, &[daily(service)]).await;
        cluster.write_data("shop-db-1", "table", "orders");
        cluster.backups(0).create("shop/db").await.unwrap();
        cluster
    }

    pub(crate) async fn forget_host(&mut self, host: usize) -> RecoveryRequest {
        let address = self.hosts[host].address;
        self.power_off(host).await;
        self.node((host + 1) % 3).forget(address).await.unwrap();
        RecoveryRequest::new(address)
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_label_or_field_changes_nothing() {
    let cluster = SimulatedCluster::with_images().await;
    let docker = cluster.docker(0);
    let service = Service::stateless("db", 1).label(label::BACKUP, "daily");
    docker.up(std::slice::from_ref(&service)).await.unwrap();
    let ids = async || Vec::from_iter(docker.project().await.iter().map(|it| it["Id"].clone()));
    let before = ids().await;
    for (name, value) in [
        (label::BACKUP, "0 3 * * *"),
        (label::BACKUP_KEEP, "last=0"),
        (label::BACKUP_PAUSE, "long"),
        (label::BACKUP_EXCLUDE, "cache"),
        (label::BACKUP_EXCLUDE, "/unmounted"),
        (label::BACKUP_DUMP, ""),
        ("arpanet.backups", ""),
        ("arpanet.backup.puase", ""),
    ] {
        let wrong = service.clone().label(
            name,
            if name == label::BACKUP_DUMP {
                "pg_dumpall"
            } else {
                value
            },
        );
        assert_refused(docker.up(&[wrong]).await, &[name, value]);
        assert_eq!(ids().await, before);
    }

    let container = ContainerSpec::image(service.body["Image"].as_str().unwrap());
    let spec = ServiceSpec::new("blog/db", container).backup(BackupSpec::new("yearly"));
    let error = cluster.apply(1, &spec).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    assert!(cluster.api(1).get("blog/db").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_repeated_restore_gives_the_same_data_and_leaves_what_is_excluded() {
    let service = Service::with_volume("db").label(label::BACKUP_EXCLUDE, "/data/cache");
    let cluster = SimulatedCluster::with_orders(service).await;
    for round in ["first", "second"] {
        cluster.write_data("shop-db-1", "table", "damaged");
        cluster.write_data("shop-db-1", "cache/page", round);
        // The first backup of the restored data has the damage.
        wait(30).await;
        let restored = cluster.restore_latest("shop/db").await.unwrap();
        assert!(restored.is_started && restored.previous.unwrap().is_before_restore);
        let files = ["table", "cache/page"].map(|name| cluster.read_data("shop-db-1", name));
        assert_eq!(files, ["orders", round]);
    }
    assert_eq!(cluster.listed(1, "shop/db").await.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn new_volumes_need_the_id_of_a_backup_and_moved_ones_do_not() {
    let services = [daily(Service::with_volume("db"))];
    let cluster = SimulatedCluster::with_orders(Service::with_volume("db")).await;
    let backup = cluster.listed(0, "shop/db").await.remove(0);
    let store = usize::from(backup.node.unwrap().index()) - 1;
    let moved = cluster.relocate_volumes(0, cluster.to("shop-db-1", store));
    moved.await.unwrap();
    wait(30).await;
    assert_ne!(cluster.listed(0, "shop/db").await[0].node, backup.node);
    let plan = RestoreRequest::new("shop/db").dry_run(true);
    cluster.backups(1).restore(&plan).await.unwrap();

    cluster.docker(0).down(&services).await.unwrap();
    cluster.compose_up(0, &services).await;
    let error = cluster.restore_latest("shop/db").await.unwrap_err();
    assert!(error.hint().unwrap().contains("--backup"), "{error}");
    let request = RestoreRequest::new("shop/db").backup(backup.id);
    cluster.backups(2).restore(&request).await.unwrap();
    cluster.restore_latest("shop/db").await.unwrap();
    assert_eq!(cluster.read_data("shop-db-1", "table"), "orders");
}

#[tokio::test(start_paused = true)]
async fn one_call_brings_back_each_kind_of_service_of_a_lost_host() {
    let mut cluster = SimulatedCluster::with_backups().await;
    let services = [
        daily(Service::with_volume("db")).on(2),
        daily(Service::with_anonymous_volume("queue")).on(2),
        daily(Service::with_path("files", "/srv/files")).on(2),
        Service::stateless("web", 2).restarting().on(2),
    ];
    let names = ["shop-db-1", "shop-queue-1", "shop-files-1"];
    cluster.compose_up(2, &services).await;
    names
        .iter()
        .for_each(|name| cluster.write_data(name, "table", name));
    wait(90).await;
    let request = cluster.forget_host(2).await;
    let steps = cluster.backups(0).recover(&request).await.unwrap();
    assert_eq!(steps.iter().filter(|step| step.backup.is_some()).count(), 3);
    assert_eq!(names.map(|name| cluster.read_data(name, "table")), names);
    wait(10).await;
    assert_eq!(cluster.names(&[0, 1]), "db-1 files-1 queue-1 web-1 web-2");
    assert_eq!(cluster.status(1).await, "");
    assert_eq!(cluster.backups(1).recover(&request).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_service_without_backups_fails_the_recovery_and_a_removed_one_does_not_wait() {
    let mut cluster = SimulatedCluster::with_orders(Service::with_volume("db").on(2)).await;
    cluster
        .docker(0)
        .down(&[Service::with_volume("db")])
        .await
        .unwrap();
    cluster
        .compose_up(0, &[Service::with_volume("queue").on(2)])
        .await;
    wait(10).await;
    let request = cluster.forget_host(2).await;
    let error = cluster.backups(0).recover(&request).await.unwrap_err();
    assert!(
        error.hint().unwrap().contains("decline shop/queue"),
        "{error}"
    );
    let status = cluster.status(0).await;
    assert!(
        status.contains("shop/queue") && !status.contains("shop/db"),
        "{status}"
    );
}

#[tokio::test(start_paused = true)]
async fn any_replica_continues_the_backups_and_no_job_runs_again() {
    let cluster = SimulatedCluster::with_backups().await;
    let service = Service::with_volume("db").scale(2).restarting();
    cluster
        .compose_up(0, &[service.label(label::BACKUP, "5m")])
        .await;
    cluster.write_data("shop-db-1", "table", "orders");
    cluster.backups(0).create("shop/db").await.unwrap();
    let mut job = Service::with_path("import", "shop_db");
    job.body["Cmd"] = json!(["exit 0"]);
    cluster
        .docker(0)
        .run(&job.label(label::BACKUP, "off"))
        .await
        .unwrap();
    cluster
        .docker(0)
        .remove("shop-db-1", "force=1")
        .await
        .unwrap();
    wait(6 * 60).await;
    assert_eq!(cluster.listed(1, "shop/db").await.len(), 2);

    let started =
        async || cluster.docker(0).inspect("import").await.unwrap()["State"]["StartedAt"].clone();
    let before = started().await;
    cluster.backups(0).create("import").await.unwrap();
    assert!(!cluster.restore_latest("import").await.unwrap().is_started);
    assert_eq!(started().await, before);
    assert_eq!(cluster.read_data("shop-db-2", "table"), "orders");
}

#[tokio::test(start_paused = true)]
async fn a_restore_stops_each_container_that_has_the_files_under_another_name() {
    let cluster = SimulatedCluster::with_orders(Service::with_path("db", "/srv/db").on(0)).await;
    let (host, docker) = (&cluster.hosts[0], cluster.docker(0));
    host.write("/srv/other/file", "");
    std::os::unix::fs::symlink("db", host.path("/srv/link")).unwrap();
    let options = json!({"type": "none", "o": "bind", "device": "/srv/link"});
    let volume = json!({"Name": "bound", "DriverOpts": options});
    let engine = cluster.engine(0);
    engine
        .send_with("POST /volumes/create", &volume)
        .await
        .unwrap();
    let users = [
        ("linked", "/srv/link"),
        ("bound", "bound"),
        ("other", "/srv/other"),
    ];
    for (name, source) in users {
        engine.run(&Service::with_path(name, source)).await.unwrap();
    }
    let starts = async || {
        let mut all = Vec::new();
        for (name, _) in users {
            all.push(docker.inspect(name).await.unwrap()["State"]["StartedAt"].take());
        }
        all
    };
    wait(5).await;
    let before = starts().await;
    cluster.restore_latest("shop/db").await.unwrap();
    let after = starts().await;
    let has_restarted = [0, 1, 2].map(|index| before[index] != after[index]);
    assert_eq!(has_restarted, [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_recovery_runs_no_job_and_restores_a_shared_volume_once() {
    let mut cluster = SimulatedCluster::with_backups().await;
    let mut job = Service::with_path("migrate", "shop_db").on(2);
    job.body["Cmd"] = json!(["exit 0"]);
    let worker = Service::with_path("worker", "shop_db").restarting().on(2);
    let services = [daily(Service::with_volume("db")).on(2), worker, job];
    cluster.compose_up(2, &services).await;
    cluster.write_data("shop-db-1", "table", "orders");
    wait(90).await;
    let request = cluster.forget_host(2).await;
    cluster.backups(0).recover(&request).await.unwrap();
    let tables = ["shop-db-1", "shop-worker-1"].map(|name| cluster.read_data(name, "table"));
    assert_eq!(tables, ["orders"; 2]);
    wait(10).await;
    assert_eq!(cluster.names(&[0, 1]), "db-1 worker-1");
    assert_eq!(cluster.status(1).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_project_without_a_recent_common_moment_needs_a_choice() {
    let cluster = SimulatedCluster::with_backups().await;
    let services = ["db", "web"].map(|name| {
        let service = Service::with_volume(name).restarting();
        service.label(label::BACKUP, "5m")
    });
    cluster.compose_up(0, &services).await;
    wait(90).await;
    let common = cluster.backups(0).create("shop").await.unwrap();
    let docker = cluster.docker(0);
    docker.remove("shop-web-1", "force=1").await.unwrap();
    wait(30 * 60).await;
    let error = cluster.restore_latest("shop").await.unwrap_err();
    assert!(error.hint().unwrap().contains(&common.id), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_at_any_request_of_a_restore_leaves_all_services_running_on_one_moment() {
    let mut cluster = SimulatedCluster::with_backups().await;
    let services =
        [("db", 0), ("web", 1)].map(|(name, host)| daily(Service::with_volume(name)).on(host));
    cluster.compose_up(0, &services).await;
    let names = ["shop-db-1", "shop-web-1"];
    let write = |cluster: &SimulatedCluster, text: &str| {
        for name in names {
            cluster.write_data(name, "table", text);
        }
    };
    let mut outcomes = BTreeSet::new();
    for victim in [0, 1] {
        for step in 0.. {
            write(&cluster, "saved");
            let backups = cluster.backups(2);
            let backup = backups.create("shop").await.unwrap();
            let request = RestoreRequest::new("shop").backup(backup.id);
            write(&cluster, "later");
            let paused = cluster.hosts[victim].engine.state().pause_after(step);
            let mut restore = backups.restore(&request);
            let pause = tokio::select! {
                pause = paused => pause.unwrap(),
                result = &mut restore => {
                    result.unwrap();
                    break;
                }
            };
            cluster.power_off(victim).await;
            drop(pause);
            wait([0, 40][step % 2]).await;
            cluster.power_on(victim).await;
            wait(30).await;
            let [db, web] = names.map(|name| cluster.read_data(name, "table"));
            assert_eq!(db, web, "step {step} of host {victim}");
            outcomes.insert(db);
        }
    }
    assert_eq!(Vec::from_iter(outcomes), ["later", "saved"]);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_before_the_decision_cancels_its_restore() {
    let cluster = SimulatedCluster::with_backups().await;
    let services =
        [("db", 0), ("web", 1)].map(|(name, host)| daily(Service::with_volume(name)).on(host));
    cluster.compose_up(0, &services).await;
    let names = ["shop-db-1", "shop-web-1"];
    let write = |text: &str| names.map(|name| cluster.write_data(name, "table", text));
    let first_run = || {
        cluster.hosts[0]
            .engine
            .state()
            .find(names[0])
            .unwrap()
            .started()
    };
    let mut outcomes = Vec::new();
    for step in 0.. {
        write("saved");
        let backups = cluster.backups(2);
        let backup = backups.create("shop").await.unwrap();
        let request = RestoreRequest::new("shop").backup(backup.id);
        write("later");
        let (run, paused) = (
            first_run(),
            cluster.hosts[0].engine.state().pause_after(step),
        );
        let pause = tokio::select! {
            pause = paused => pause.unwrap(),
            result = backups.restore(&request) => {
                result.unwrap();
                break;
            }
        };
        wait(1).await;
        drop(pause);
        wait(30).await;
        let [db, web] = names.map(|name| cluster.read_data(name, "table"));
        assert_eq!(db, web, "step {step}");
        assert_eq!(cluster.status(1).await, "", "step {step}");
        outcomes.push((db, first_run() != run));
    }
    outcomes.dedup();
    let outcomes = outcomes
        .iter()
        .map(|(table, has_restarted)| (table.as_str(), *has_restarted));
    assert_eq!(
        Vec::from_iter(outcomes),
        [("later", false), ("later", true), ("saved", true)]
    );
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_its_client_cancels_a_restore_but_no_recovery() {
    let mut cluster = SimulatedCluster::with_backups().await;
    let service = daily(Service::with_volume("db")).on(0);
    cluster.compose_up(0, &[service]).await;
    cluster.write_data("shop-db-1", "table", "saved");
    let backups = cluster.backups(2);
    backups.create("shop").await.unwrap();
    cluster.write_data("shop-db-1", "table", "later");
    let request = RestoreRequest::new("shop");
    let mut restore = backups.restore(&request);
    let paused = cluster.hosts[0].engine.state().pause_after(0);
    let pause = tokio::select! {
        pause = paused => pause.unwrap(),
        result = &mut restore => panic!("{result:?}"),
    };
    cluster.cut(2).await;
    wait(10).await;
    drop(pause);
    wait(5).await;
    cluster.heal().await;
    restore.await.unwrap_err();
    wait(30).await;
    assert_eq!(cluster.read_data("shop-db-1", "table"), "later");

    backups.create("shop").await.unwrap();
    let request = cluster.forget_host(0).await;
    wait(10).await;
    assert!(backups.recover(&request).now_or_never().is_none());
    wait(60).await;
    assert_eq!(cluster.read_data("shop-db-1", "table"), "later");
}

#[tokio::test(start_paused = true)]
async fn a_backup_fills_another_project_only_for_the_same_customer() {
    let cluster = SimulatedCluster::with_backups().await;
    for project in ["shop", "staging"] {
        let mut spec = database("1")
            .backup(BackupSpec::new("daily"))
            .untrusted(true);
        spec.name = format!("{project}/db");
        spec.container.mounts = vec![format!("{project}_data:/data").parse().unwrap()];
        spec.container.image = Some("registry.example/team/slow:1".to_owned());
        cluster.apply(0, &spec).await.unwrap();
        cluster.write_data(&format!("{project}-db-1"), "table", project);
    }
    let (backups, request) = (
        cluster.backups(1),
        RestoreRequest::new("shop").into("staging"),
    );
    backups.create("shop").await.unwrap();
    let error = backups.restore(&request).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    cluster.write_data("shop-db-1", "table", "later");
    backups
        .restore(&request.is_same_customer(true))
        .await
        .unwrap();
    let tables = ["shop-db-1", "staging-db-1"].map(|name| cluster.read_data(name, "table"));
    assert_eq!(tables, ["later", "shop"]);
}

#[tokio::test(start_paused = true)]
async fn a_repository_moves_with_its_ids_and_gets_a_new_password() {
    let cluster = SimulatedCluster::with_orders(Service::with_volume("db").on(0)).await;
    let (backups, first) = (
        cluster.backups(0),
        cluster.listed(0, "shop/db").await.remove(0),
    );
    assert_eq!(
        backups.hand_over(first.node.unwrap()).await.unwrap(),
        ["shop/db"]
    );
    let moved = cluster.listed(0, "shop/db").await;
    assert_eq!((moved.len(), &moved[0].id), (1, &first.id));
    assert!(![first.node, Some(cluster.hosts[0].address)].contains(&moved[0].node));

    let mut settings = BackupSettings::default();
    settings.repository = Some("s3:https://s3.test/backups".to_owned());
    settings.password = Some("Pears".to_owned());
    assert!(backups.set(&settings).await.unwrap().is_password_known);
    wait(70).await;
    assert_eq!(backups.password("shop/db").await.unwrap(), "Pears");
    cluster.write_data("shop-db-1", "table", "damaged");
    cluster.restore_latest("shop/db").await.unwrap();
    assert_eq!(cluster.read_data("shop-db-1", "table"), "orders");

    backups.remove("shop/db").await.unwrap();
    assert_eq!(cluster.listed(2, "shop/db").await, []);
    let has_files = |host: usize| {
        cluster.hosts[host]
            .state_dir
            .path()
            .join("backups/shop")
            .exists()
    };
    assert_eq!([0, 1, 2].map(has_files), [false; 3]);
}

#[tokio::test(start_paused = true)]
async fn only_a_majority_chooses_the_password() {
    let cluster = SimulatedCluster::with_backups().await;
    cluster.cut(2).await;
    let error = cluster.backups(2).password("").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let password = cluster.backups(0).password("").await.unwrap();
    cluster.heal().await;
    assert_eq!(cluster.backups(2).password("").await.unwrap(), password);
}
