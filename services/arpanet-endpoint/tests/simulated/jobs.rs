//! Jobs on a schedule. `job_month.rs` has random events.

use std::time::Duration;

use arpanet_core::backup::RestoreRequest;
use arpanet_core::deployment::{RollbackRequest, ServiceSpec};
use arpanet_core::job::{JobOutcome, JobSpec, JobStatus};
use arpanet_core::relocation::{MoveRequest, MoveState};
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{ErrorKind, Result};
use arpanet_testkit::engine::{Container, Host};
use serde_json::json;
use tokio::time::Instant;

use crate::backups::daily;
use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::text;

pub(crate) const HOUR: u64 = 60 * 60;
/// 2027-03-15T00:00:00Z
pub(crate) const MIDNIGHT: u64 = 1_805_068_800;
const LABEL: &str = "arpanet.job.report";
const ID: &str = "shop/web/report";
const QUICK: &str = "@hourly echo done; exit 0";
/// Runs until a test ends it.
const SLOW: &str = "@hourly sleep 9000; echo done";

fn web(line: &str) -> Service {
    Service::stateless("web", 2).restarting().label(LABEL, line)
}

pub(crate) fn job_of(container: &Container) -> &str {
    text(container, "arpanet.run-of-job")
}

impl SimulatedCluster {
    pub(crate) fn set_clock(&self, host: usize, time: u64) {
        self.hosts[host].engine.state().clock = Some((Duration::from_secs(time), Instant::now()));
    }

    pub(crate) fn set_clocks(&self, time: u64) {
        (0..self.hosts.len()).for_each(|host| self.set_clock(host, time));
    }

    /// Returns all runs that have started, also removed ones, with their hosts.
    pub(crate) fn job_runs(&self) -> Vec<(usize, Container)> {
        let mut all = Vec::new();
        for (number, host) in self.hosts.iter().enumerate() {
            let state = host.engine.state();
            let containers = state
                .removed_containers
                .iter()
                .chain(state.containers.values());
            let runs = containers.filter(|own| !job_of(own).is_empty() && own.state != "created");
            all.extend(runs.map(|own| (number, own.clone())));
        }
        all
    }

    /// Returns the runs that are running, with their hosts.
    pub(crate) fn open_runs(&self) -> Vec<(usize, Container)> {
        let mut all = self.job_runs();
        all.retain(|(host, run)| {
            self.hosts[*host]
                .engine
                .state()
                .find(&run.id)
                .is_some_and(Container::is_running)
        });
        all
    }

    pub(crate) fn end_runs(&self, code: i64) {
        for (host, run) in self.open_runs() {
            self.hosts[host].engine.state().exit(&run.id, code);
        }
    }

    async fn with_job(self, service: Service) -> Self {
        self.set_clocks(MIDNIGHT + 60);
        self.compose_up(0, &[service]).await;
        wait(30).await;
        self
    }

    /// Lets the clocks pass a full hour after midnight.
    async fn pass_hour(&self, hour: u64) {
        self.set_clocks(MIDNIGHT + hour * HOUR - 25);
        wait(40).await;
    }

    async fn job(&self, host: usize) -> JobStatus {
        self.api(host).jobs().await.unwrap().remove(0)
    }

    async fn run_job(&self, host: usize) -> Result<i32> {
        self.api(host).run_job(ID).await?.finished().await
    }

    async fn assert_problem(&self, host: usize, texts: &[&str]) {
        let status = self.status(host).await;
        assert!(texts.iter().all(|text| status.contains(text)), "{status}");
    }

    /// Returns the host of the only open run, and another one.
    fn runner(&self) -> (usize, usize) {
        let [(host, _)] = self.open_runs()[..] else {
            panic!("{:?}", self.open_runs());
        };
        (host, (host + 1) % self.hosts.len())
    }
}

async fn start(service: Service) -> SimulatedCluster {
    SimulatedCluster::with_images()
        .await
        .with_job(service)
        .await
}

#[tokio::test(start_paused = true)]
async fn a_run_has_the_settings_of_the_running_revision_and_no_traffic() {
    let version = |number: &str| {
        let mut service = web(QUICK).publish("8080").set("Memory", json!(64 << 20));
        service.body["Env"] = json!([format!("VERSION={number}")]);
        service.body["Entrypoint"] = json!(["server"]);
        service
            .label("traefik.enable", "true")
            .label("arpanet.service", "web")
    };
    let cluster = start(version("1")).await;
    assert_eq!(cluster.job(2).await.next, Some(MIDNIGHT + HOUR));
    for (project, count) in [("Shop", 1), ("sho", 0)] {
        let jobs = cluster.api(2).project_jobs(project).await.unwrap();
        assert_eq!(jobs.len(), count, "{project}");
    }
    assert!(cluster.job_runs().is_empty());
    let count = |number: &str| {
        let runs = cluster.job_runs().into_iter();
        runs.filter(|(_, run)| run.body["Env"][0] == format!("VERSION={number}"))
            .count()
    };
    cluster.pass_hour(1).await;
    let (_, run) = cluster.job_runs().remove(0);
    let host_config = &run.body["HostConfig"];
    assert_eq!(
        (&run.body["Entrypoint"], &host_config["Memory"]),
        (&json!(["server"]), &json!(64 << 20))
    );
    assert!(
        host_config["RestartPolicy"].is_null()
            && !host_config["PortBindings"].to_string().contains("80")
    );
    for name in [
        "traefik.enable",
        "arpanet.service",
        "arpanet.placement.published",
    ] {
        assert_eq!(text(&run, name), "", "{name}");
    }
    let last = cluster.job(1).await.last.unwrap();
    assert_eq!(
        (last.outcome, last.scheduled),
        (JobOutcome::Succeeded, Some(MIDNIGHT + HOUR))
    );
    assert!(cluster.hosts_of(&last.container).is_empty());

    cluster.compose_up(1, &[version("2")]).await;
    cluster.pass_hour(2).await;
    assert_eq!((count("1"), count("2")), (1, 1));
    let rollback = cluster
        .api(2)
        .rollback("shop/web", &RollbackRequest::previous())
        .await;
    rollback.unwrap().finished().await.unwrap();
    cluster.pass_hour(3).await;
    assert_eq!((count("1"), count("2")), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_new_schedule_a_start_and_a_recreation_make_up_for_nothing() {
    let cluster = start(web("0 12 * * * exit 1")).await;
    cluster.pass_hour(5).await;
    let services = [web("@hourly exit 1")];
    cluster.compose_up(0, &services).await;
    wait(40).await;
    cluster.docker(0).stop().await.unwrap();
    wait(10).await;
    cluster.pass_hour(7).await;
    assert_eq!(cluster.job(1).await.next, None);
    assert_eq!(
        cluster.run_job(1).await.unwrap_err().to_string(),
        "shop/web is stopped"
    );
    cluster.compose_up(0, &services).await;
    wait(40).await;
    assert!(cluster.job_runs().is_empty());

    cluster.pass_hour(8).await;
    cluster
        .assert_problem(
            2,
            &[
                "the last run of the job shop/web/report has failed",
                "exited with 1",
            ],
        )
        .await;
    cluster.docker(0).down(&[]).await.unwrap();
    wait(10).await;
    cluster.pass_hour(10).await;
    assert_eq!(cluster.api(1).jobs().await.unwrap(), []);

    cluster.compose_up(0, &services).await;
    wait(40).await;
    assert_eq!(
        (cluster.job_runs().len(), cluster.status(1).await),
        (1, String::new())
    );
    assert_eq!(cluster.job(1).await.next, Some(MIDNIGHT + 11 * HOUR));
}

#[tokio::test(start_paused = true)]
async fn a_wrong_label_fails_the_deploy_and_an_image_defines_no_job() {
    let cluster = SimulatedCluster::with_images().await;
    for (name, value, expected) in [
        (LABEL, "0 25 * * * rake", "\"25\" is not a valid hour"),
        (
            LABEL,
            "0 3 * * rake db:clean",
            "\"rake\" is not a valid day of the week",
        ),
        (LABEL, "0 3 * * *", "the command is missing"),
        (
            "arpanet.job.report.timezone",
            "Berlin",
            "\"Berlin\" is no time zone",
        ),
        ("arpanet.job.report.timeout", "30", "\"30\" is no timeout"),
        ("arpanet.job.report.tz", "UTC", "is an unknown label"),
        (
            "arpanet.job.reports.timeout",
            "1m",
            "has no effect without its job",
        ),
        ("arpanet.jobs.report", QUICK, "arpanet.job.NAME"),
        ("arpanet.job", QUICK, "arpanet.job.NAME"),
        (
            "arpanet.mode",
            "global",
            "has no effect on a global service",
        ),
    ] {
        let service = web(QUICK).scale(1).label(name, value);
        assert_refused(cluster.docker(0).up(&[service]).await, &[expected]);
    }
    let single = cluster.docker(0).create("single", &web(QUICK).body).await;
    assert_refused(single, &["has no effect outside of Compose"]);
    let spec = ServiceSpec::new("shop/web", ContainerSpec::image("healthy"));
    let error = cluster
        .apply(0, &spec.job("report", JobSpec::new("0 3 * *", "1 rake")))
        .await;
    assert_eq!(
        error.unwrap_err().to_string(),
        "the job report: a schedule has 5 fields, not 4"
    );

    cluster.add_image("scheduled", &json!({"Labels": {LABEL: QUICK}}));
    let mut service = Service::stateless("web", 1);
    service.body["Image"] = "scheduled".into();
    let cluster = cluster.with_job(service).await;
    cluster.pass_hour(1).await;
    assert_eq!(
        (
            cluster.api(0).jobs().await.unwrap(),
            cluster.job_runs().len()
        ),
        (vec![], 0)
    );
    let has_ledger = |host: &Host| host.state_dir.path().join("endpoint-jobs.json").exists();
    assert!(!cluster.hosts.iter().any(has_ledger));
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_service_runs_its_job_on_request_with_its_confinement() {
    let cluster = SimulatedCluster::with_images().await;
    let job = JobSpec::new("@yearly", "echo sent; exit 3");
    let spec = ServiceSpec::new("shop/web", ContainerSpec::image("healthy")).untrusted(true);
    cluster
        .apply(0, &spec.file("/key", "Apples").job("report", job))
        .await
        .unwrap();
    let mut operation = cluster.api(1).run_job(ID).await.unwrap();
    assert_eq!(operation.next().await.unwrap().text, "sent");
    assert_eq!(operation.finished().await.unwrap(), 3);
    let (_, run) = cluster.job_runs().remove(0);
    assert_eq!(run.body["HostConfig"]["CapDrop"], json!(["ALL"]));
    assert!(run.body["NetworkingConfig"].to_string().contains("egress"));
    assert!(run.files.contains_key(std::path::Path::new("/key")));
    let error = cluster.api(1).run_job("shop/web/other").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn a_long_run_outlasts_a_deploy_and_its_agent_and_nothing_runs_beside_it() {
    let cluster = start(web(SLOW)).await;
    cluster.pass_hour(1).await;
    let (runner, other) = cluster.runner();
    assert_eq!(
        cluster.run_job(other).await.unwrap_err().kind(),
        ErrorKind::Conflict
    );
    cluster
        .compose_up(0, &[web(SLOW).label("version", "2")])
        .await;
    cluster.stop_endpoint(runner).await;
    cluster.world.cut(cluster.hosts[runner].address);
    cluster.pass_hour(2).await;
    wait(300).await;
    cluster
        .assert_problem(other, &["might still be running"])
        .await;
    cluster.heal().await;
    cluster.start_endpoint(runner).await;
    wait(30).await;
    assert_eq!(cluster.runner().0, runner);
    cluster.end_runs(0);
    wait(30).await;
    assert_eq!(cluster.job_runs().len(), 1);
    cluster
        .assert_problem(
            other,
            &["has missed a run", "its previous run had not ended"],
        )
        .await;
    cluster.pass_hour(3).await;
    cluster.end_runs(0);
    wait(5).await;
    assert_eq!(cluster.status(other).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_timeout_stops_a_run_also_after_a_restart_of_its_agent() {
    let cluster = start(web(SLOW).label("arpanet.job.report.timeout", "1m")).await;
    cluster.pass_hour(1).await;
    let (runner, other) = cluster.runner();
    cluster.stop_endpoint(runner).await;
    cluster.start_endpoint(runner).await;
    wait(35).await;
    assert_eq!(cluster.open_runs().len(), 1);
    wait(15).await;
    cluster
        .assert_problem(other, &["has timed out", "within 1m"])
        .await;
    assert_eq!(
        cluster.run_job(other).await.unwrap_err().kind(),
        ErrorKind::Timeout
    );
}

#[tokio::test(start_paused = true)]
async fn a_runner_that_is_cut_off_stops_its_run_before_the_next_one_starts() {
    let cluster = start(web(SLOW)).await;
    cluster.pass_hour(1).await;
    let (runner, other) = cluster.runner();
    cluster.cut(runner).await;
    cluster.pass_hour(2).await;
    assert_eq!(cluster.runner().0, runner);
    cluster
        .assert_problem(other, &["might still be running"])
        .await;
    wait(60).await;
    assert!(cluster.open_runs().is_empty());
    wait(130).await;
    assert_ne!(cluster.runner().0, runner);
    cluster
        .assert_problem(other, &["is lost", "went down during the run"])
        .await;
    cluster.heal().await;
    wait(30).await;
    cluster.end_runs(0);
    wait(30).await;
    assert_eq!(
        (cluster.job_runs().len(), cluster.status(runner).await),
        (2, String::new())
    );
}

#[tokio::test(start_paused = true)]
async fn of_two_hosts_each_waits_for_the_other_and_one_delayed_run_follows() {
    let mut cluster = SimulatedCluster::with_hosts(2)
        .await
        .with_job(web(QUICK))
        .await;
    cluster.power_off(1).await;
    cluster.pass_hour(3).await;
    cluster
        .assert_problem(
            0,
            &[
                "has missed a run",
                "no majority",
                "from 2027-03-15T01:00:00Z to 2027-03-15T02:00:00Z",
            ],
        )
        .await;
    assert_eq!(
        cluster.run_job(0).await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );
    cluster.power_on(1).await;
    wait(40).await;
    assert_eq!(cluster.job_runs().len(), 1);
    assert!(!cluster.job(1).await.missed.unwrap().is_open);

    cluster.power_off(1).await;
    cluster.pass_hour(4).await;
    cluster
        .node(0)
        .forget(cluster.hosts[1].address)
        .await
        .unwrap();
    wait(40).await;
    assert_eq!(cluster.job_runs().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_time_does_not_run_again_after_the_loss_of_the_nodes_that_ran_it() {
    let mut cluster = start(web(QUICK).scale(3)).await;
    cluster.cut(0).await;
    cluster.pass_hour(1).await;
    for host in [1, 2] {
        cluster.power_off(host).await;
        cluster
            .node(0)
            .forget(cluster.hosts[host].address)
            .await
            .unwrap();
    }
    wait(40).await;
    assert_eq!(cluster.job_runs().len(), 1);
    cluster
        .assert_problem(0, &["the nodes that knew whether it has run are gone"])
        .await;
    cluster.pass_hour(2).await;
    assert_eq!(cluster.job_runs().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn one_wrong_clock_changes_nothing_and_clocks_that_return_repeat_no_time() {
    let cluster = start(web(QUICK)).await;
    for host in 0..3 {
        cluster.set_clocks(MIDNIGHT + 600);
        cluster.set_clock(host, MIDNIGHT + 900 * HOUR);
        wait(50).await;
        assert_eq!(
            (cluster.job_runs().len(), cluster.status(host).await),
            (0, String::new())
        );
    }
    cluster.pass_hour(5).await;
    let count = cluster.job_runs().len();
    cluster.pass_hour(5).await;
    cluster.pass_hour(2).await;
    assert_eq!(cluster.job_runs().len(), count);
    cluster
        .assert_problem(0, &["the clocks were set back"])
        .await;
    assert_eq!(cluster.run_job(0).await.unwrap(), 0);
    assert_eq!(cluster.job(0).await.next, Some(MIDNIGHT + 3 * HOUR));
}

#[tokio::test(start_paused = true)]
async fn a_run_waits_for_the_host_of_its_volume() {
    let service = Service::with_volume("web").restarting().label(LABEL, QUICK);
    let mut cluster = start(service.label("arpanet.group", "store")).await;
    let host = cluster.running_host("shop-web-1");
    cluster.power_off(host).await;
    cluster.pass_hour(1).await;
    wait(300).await;
    cluster
        .assert_problem((host + 1) % 3, &["has missed a run", "shop_web"])
        .await;
    cluster.power_on(host).await;
    wait(60).await;
    let [(runner, run)] = &cluster.job_runs()[..] else {
        panic!("{:?}", cluster.job_runs());
    };
    assert_eq!(
        (*runner, run.sources().next(), text(run, "arpanet.group")),
        (host, Some("shop_web"), "")
    );
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_a_run_and_the_removal_of_its_service_ends_it() {
    let cluster = start(web(SLOW)).await;
    cluster.pass_hour(1).await;
    let (runner, other) = cluster.runner();
    let (endpoint, request) = (
        cluster.endpoint(other),
        MoveRequest::new(cluster.evacuation(runner, None), false),
    );
    let (events, ()) = tokio::join!(endpoint.move_containers(request), async {
        wait(20).await;
        cluster.end_runs(0);
    });
    let mut events = events.unwrap();
    while let Some(event) = events.recv().await {
        assert!(
            !event.name.contains("job") && event.state != MoveState::Failed,
            "{event:?}"
        );
    }
    assert_eq!(
        cluster.job(other).await.last.unwrap().outcome,
        JobOutcome::Succeeded
    );
    cluster.pass_hour(2).await;
    cluster.runner();
    let docker = cluster.docker(0);
    docker.begin_compose_run();
    docker.down(&[]).await.unwrap();
    wait(20).await;
    assert!(
        cluster
            .hosts
            .iter()
            .all(|host| host.containers().is_empty())
    );
}

#[tokio::test(start_paused = true)]
async fn a_restore_and_a_run_of_one_project_wait_for_each_other() {
    let cluster = SimulatedCluster::with_backups().await;
    cluster.set_clocks(MIDNIGHT + 60);
    cluster
        .compose_up(
            0,
            &[
                web(SLOW),
                daily(Service::with_volume("db").label(LABEL, QUICK)),
            ],
        )
        .await;
    cluster.write_data("shop-db-1", "table", "orders");
    cluster.backups(0).create("shop/db").await.unwrap();
    wait(30).await;
    cluster.pass_hour(1).await;
    let (backups, request) = (cluster.backups(0), RestoreRequest::new("shop/db"));
    let error = backups.restore(&request).await.unwrap_err().to_string();
    assert!(
        error.contains("the job shop/web/report is running"),
        "{error}"
    );
    cluster.end_runs(0);
    wait(10).await;

    // The jobs become due while the restore has stopped the database.
    let host = cluster.running_host("shop-db-1");
    let is_stopped = || {
        !cluster.hosts[host]
            .engine
            .state()
            .find("shop-db-1")
            .unwrap()
            .is_running()
    };
    let (restored, ()) = tokio::join!(backups.restore(&request), async {
        while !is_stopped() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster.set_clocks(MIDNIGHT + 2 * HOUR);
        let error = cluster.run_job(1).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "a restore or a deploy in its project has not ended"
        );
        while is_stopped() {
            assert_eq!(cluster.job_runs().len(), 2);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    restored.unwrap();
    wait(40).await;
    assert_eq!(cluster.job_runs().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_run_keeps_a_deploy_off_its_data_but_not_the_removal_of_that() {
    let version = |number| {
        Service::with_volume("web")
            .restarting()
            .label(LABEL, SLOW)
            .label("version", number)
    };
    let cluster = start(version("1")).await;
    cluster.pass_hour(1).await;
    let docker = cluster.docker(0);
    docker.begin_compose_run();
    let refused = docker.up(&[version("2")]).await;
    assert_refused(refused, &["the job shop/web/report is running"]);
    let services = [version("2")];
    tokio::join!(cluster.compose_up(0, &services), async {
        wait(20).await;
        cluster.end_runs(0);
    });
    cluster.pass_hour(2).await;
    cluster.runner();
    docker.begin_compose_run();
    docker.down(&services).await.unwrap();
    assert!((cluster.hosts.iter()).all(|host| host.engine.state().volumes.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn a_job_creates_no_volume_in_place_of_a_lost_one() {
    let mut cluster = start(Service::with_volume("web").restarting().label(LABEL, QUICK)).await;
    let host = cluster.running_host("shop-web-1");
    cluster.forget_host(host).await;
    cluster.pass_hour(1).await;
    wait(300).await;
    let other = (host + 1) % 3;
    cluster
        .assert_problem(other, &["shop/web has no container with its data"])
        .await;
    assert!(
        [other, (host + 2) % 3]
            .iter()
            .all(|host| cluster.hosts[*host].engine.state().volumes.is_empty())
    );
}

#[tokio::test(start_paused = true)]
async fn a_run_waits_for_its_dependency_and_fails_if_it_is_stopped() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.set_clocks(MIDNIGHT + 60);
    let web = web("@hourly trap 'exit 0' TERM; sleep 9000")
        .label("com.docker.compose.depends_on", "db:service_healthy:false");
    cluster
        .compose_up(0, &[Service::stateless("db", 1), web])
        .await;
    wait(30).await;
    cluster.with_container("shop-db-1", |engine, id| engine.set_unhealthy(id, true));
    cluster.pass_hour(1).await;
    assert!(cluster.job_runs().is_empty());
    cluster.with_container("shop-db-1", |engine, id| engine.set_unhealthy(id, false));
    wait(30).await;
    let (host, run) = cluster.open_runs().remove(0);
    cluster.engine(host).act("stop", &run.id).await.unwrap();
    wait(5).await;
    let last = cluster.job(0).await.last.unwrap();
    assert_eq!(
        (last.outcome, last.exit_code),
        (JobOutcome::Failed, Some(0))
    );
}

#[tokio::test(start_paused = true)]
async fn the_output_of_a_requested_run_continues_after_a_restart_of_its_agent() {
    let cluster = start(web("@yearly echo begin; sleep 9000").on(1)).await;
    let mut operation = cluster.api(0).run_job(ID).await.unwrap();
    assert_eq!(operation.next().await.unwrap().text, "begin");
    cluster.stop_endpoint(1).await;
    wait(2).await;
    let (_, run) = cluster.open_runs().remove(0);
    (cluster.hosts[1]
        .engine
        .state()
        .containers
        .get_mut(&run.id)
        .unwrap())
    .print("end");
    cluster.start_endpoint(1).await;
    cluster.end_runs(0);
    assert_eq!(operation.next().await.unwrap().text, "end");
    assert_eq!(operation.finished().await.unwrap(), 0);
}
