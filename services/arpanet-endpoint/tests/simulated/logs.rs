//! The logs that nodes keep of removed containers, and the search in them.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use arpanet_core::deployment::{
    CommandRequest, LogEvent, LogGap, LogLine, LogSearch, PastVersion, RemovalRequest, ServiceSpec,
};
use arpanet_core::job::JobSpec;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{ErrorKind, Result};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::{Compose, Flaw, Spec, with_programs};
use crate::deployments::web;

const WEEK: Duration = Duration::from_hours(7 * 24);

#[derive(Debug, Default)]
struct Found {
    lines: Vec<LogLine>,
    gaps: Vec<LogGap>,
}

impl Found {
    fn texts(&self) -> Vec<&str> {
        Vec::from_iter(self.lines.iter().map(|line| line.text.as_str()))
    }

    /// Asserts that it has one gap, with this part in its message.
    #[track_caller]
    fn assert_gap(&self, part: &str, is_expected: bool) {
        let is_meant = |gap: &LogGap| gap.message.contains(part) && gap.is_expected == is_expected;
        assert!(
            matches!(&self.gaps[..], [gap] if is_meant(gap)),
            "{:?}",
            self.gaps
        );
    }
}

impl SimulatedCluster {
    async fn try_search(&self, host: usize, name: &str, search: Value) -> Result<Found> {
        let search: LogSearch = serde_json::from_value(search).unwrap();
        let (mut events, mut found) = (
            self.api(host).search_logs(name, &search).await?,
            Found::default(),
        );
        while let Some(event) = events.try_next().await? {
            match event {
                LogEvent::Line(line) => found.lines.push(line),
                LogEvent::Gap(gap) => found.gaps.push(gap),
            }
        }
        Ok(found)
    }

    /// Returns the texts of a search that has no gap.
    async fn search(&self, name: &str, search: Value) -> Vec<String> {
        let found = self.try_search(1, name, search).await.unwrap();
        assert_eq!(found.gaps, []);
        Vec::from_iter(found.lines.into_iter().map(|line| line.text))
    }

    fn print(&self, container: &str, lines: impl IntoIterator<Item: AsRef<str>>) {
        self.with_container(container, |engine, id| {
            let container = engine.containers.get_mut(id).unwrap();
            lines
                .into_iter()
                .for_each(|line| container.print(line.as_ref()));
        });
    }

    fn log_files(&self, host: usize) -> Vec<PathBuf> {
        let directory = std::fs::read_dir(self.hosts[host].state_dir.path().join("logs"));
        Vec::from_iter(
            directory
                .into_iter()
                .flatten()
                .map(|entry| entry.unwrap().path()),
        )
    }

    async fn restart_agent(&self, host: usize) {
        self.stop_endpoint(host).await;
        self.start_endpoint(host).await;
        self.settle().await;
    }

    async fn limit_logs(&mut self, time: Duration, bytes: u64) {
        self.hosts[0].kept_logs = Some((time, bytes));
        self.restart_agent(0).await;
    }

    /// Deploys a version of a service with one replica on the first host.
    async fn deploy_single(&self, name: &str, version: u32) {
        let container = ContainerSpec::image("healthy").env("VERSION", version.to_string());
        self.apply(1, &ServiceSpec::new(name, container).nodes("0.1"))
            .await
            .unwrap();
    }

    async fn echo_in(&self, name: &str, text: &str) {
        let spec = ServiceSpec::new(name, ContainerSpec::image("healthy")).nodes("0.1");
        let request = CommandRequest::new(&spec, ["sh", "-c", &format!("echo {text}")]);
        assert_eq!(
            self.api(1)
                .run(&request)
                .await
                .unwrap()
                .finished()
                .await
                .unwrap(),
            0
        );
    }
}

fn marks() -> Value {
    json!({"grep": "^mark"})
}

fn now() -> String {
    humantime::format_rfc3339_nanos(SystemTime::now()).to_string()
}

/// Returns numbered lines, each of which takes about 0.5 KiB after compression.
fn noise(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| {
        let hashes = (0..16).map(|part| hex::encode(Sha256::digest(format!("{number} {part}"))));
        format!("noise {number} {}", String::from_iter(hashes))
    })
}

#[tokio::test(start_paused = true)]
async fn a_search_has_each_line_once_and_in_order_after_every_kind_of_removal() {
    let cluster = SimulatedCluster::with_images().await;
    let mut expected = Vec::new();
    let mut mark = |replicas: &[u32], revision: u64| {
        for number in replicas {
            let (replica, text) = (
                format!("shop-web-{number}"),
                format!("mark {}", expected.len()),
            );
            cluster.print(&replica, [&text]);
            expected.push((replica, Some(revision), text));
        }
    };
    for version in 1..=5 {
        cluster
            .apply(0, &web("healthy", &version.to_string()))
            .await
            .unwrap();
        mark(&[3, 1, 2, 1], version);
    }
    cluster.apply(0, &web("crashing", "6")).await.unwrap_err();
    mark(&[1, 2], 5);
    let goal = cluster.to("shop-web-1", (cluster.hosts_of("shop-web-1")[0] + 1) % 3);
    cluster.relocate_volumes(0, goal).await.unwrap();
    mark(&[1, 3], 5);
    cluster
        .roll_back(0, "shop/web", crate::rollbacks::PREVIOUS.to(4))
        .await
        .unwrap();
    mark(&[2, 3], 6);
    cluster
        .api(0)
        .scale("shop/web", 2)
        .await
        .unwrap()
        .finished()
        .await
        .unwrap();
    mark(&[2, 1], 6);
    cluster
        .docker(0)
        .remove("shop-web-2", "force=1")
        .await
        .unwrap();
    cluster.echo_in("shop/web", "migrated").await;
    for host in 0..3 {
        cluster.restart_agent(host).await;
    }
    wait(120).await;

    for name in ["shop/web", "shop"] {
        let found = cluster.try_search(2, name, marks()).await.unwrap();
        let lines = found
            .lines
            .into_iter()
            .map(|line| (line.replica, line.revision, line.text));
        assert_eq!(
            (Vec::from_iter(lines), found.gaps),
            (expected.clone(), vec![])
        );
    }
    assert_eq!(
        cluster
            .search("shop/web", json!({"grep": "migrated"}))
            .await,
        ["migrated"]
    );
    let second = cluster.search(
        "shop/web",
        json!({"grep": "mark", "revision": 2, "replica": "shop-web-1"}),
    );
    assert_eq!(second.await, ["mark 5", "mark 7"]);
    let failed = cluster
        .try_search(2, "shop/web", json!({"version": "failed"}))
        .await
        .unwrap();
    assert_eq!(
        failed.texts(),
        ["crashing is starting", "crashing has crashed"]
    );
    assert!(
        failed
            .lines
            .iter()
            .all(|line| line.has_failed && line.revision.is_none())
    );
}

#[tokio::test(start_paused = true)]
async fn times_and_the_tail_select_across_the_containers_of_a_replica() {
    let cluster = SimulatedCluster::with_images().await;
    let mut times = Vec::new();
    for version in 1..=3 {
        cluster.deploy_single("shop/web", version).await;
        for line in ["a", "b"] {
            times.push(now());
            cluster.print("shop-web-1", [format!("mark {version}{line}")]);
        }
    }
    let between = json!({"grep": "mark", "since": times[1], "until": times[5]});
    assert_eq!(
        cluster.search("shop/web", between).await,
        ["mark 1b", "mark 2a", "mark 2b", "mark 3a"]
    );
    let tail = async |count: usize| {
        cluster
            .search("shop/web", json!({"grep": "mark", "tail": count}))
            .await
    };
    assert_eq!(tail(0).await, [""; 0]);
    assert_eq!(tail(3).await, ["mark 2b", "mark 3a", "mark 3b"]);
    assert_eq!(tail(usize::MAX).await.len(), 6);

    // The container of a failed deploy is the newest, but does not have the last lines.
    let crashing = ServiceSpec::new("shop/web", ContainerSpec::image("crashing")).nodes("0.1");
    cluster.apply(1, &crashing).await.unwrap_err();
    cluster.print("shop-web-1", ["later"]);
    assert_eq!(
        cluster.search("shop/web", json!({"tail": 2})).await,
        ["crashing has crashed", "later"]
    );

    for (name, search) in [
        ("shop/web", json!({"grep": "("})),
        ("shop/web", json!({"since": times[1], "until": times[0]})),
        ("shop/web", json!({"follow": true, "until": times[0]})),
        ("shop", json!({"version": "previous"})),
        ("../shop", json!({})),
    ] {
        let error = cluster.try_search(1, name, search).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    }
    for (name, search) in [
        ("sho", json!({})),
        ("shop/we", json!({})),
        ("shop/web", json!({"revision": 9})),
    ] {
        let error = cluster.try_search(1, name, search).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_log_is_whole_before_and_after_its_removal() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.deploy_single("shop/web", 1).await;
    let lines = Vec::from_iter(noise(5_000));
    cluster.print("shop-web-1", &lines[..4_990]);
    let since = now();
    cluster.print("shop-web-1", &lines[4_990..]);
    for version in [1, 2] {
        cluster.deploy_single("shop/web", version).await;
        assert!(cluster.search("shop", json!({"grep": "noise"})).await == lines);
        assert!(
            cluster
                .search("shop", json!({"grep": "noise", "since": since}))
                .await
                == lines[4_990..]
        );
        assert!(
            cluster
                .search("shop", json!({"grep": "noise", "tail": 3_000}))
                .await
                == lines[2_000..]
        );
        assert!(
            cluster
                .search("shop", json!({"grep": "noise 7 ", "tail": 5}))
                .await
                == lines[7..8]
        );
    }

    let mut parts = cluster.log_files(0);
    parts.retain(|path| path.extension().unwrap() == "zst");
    let mut bytes = std::fs::read(&parts[0]).unwrap();
    bytes[1_000] ^= 1;
    std::fs::write(&parts[0], bytes).unwrap();
    let found = cluster
        .try_search(1, "shop", json!({"grep": "none"}))
        .await
        .unwrap();
    found.assert_gap("its file cannot be read", false);
}

#[tokio::test(start_paused = true)]
async fn a_search_names_a_host_that_is_down() {
    let mut cluster = SimulatedCluster::with_images().await;
    cluster.deploy_single("shop/web", 1).await;
    cluster.print("shop-web-1", ["mark on the first host"]);
    let elsewhere = ServiceSpec::new("shop/web", ContainerSpec::image("healthy")).nodes("0.3");
    cluster.apply(1, &elsewhere).await.unwrap();
    cluster.print("shop-web-1", ["mark on the third host"]);
    cluster.power_off(0).await;
    // The others have not noticed the failure at first.
    for seconds in [0, 30] {
        wait(seconds).await;
        let found = cluster.try_search(1, "shop/web", marks()).await.unwrap();
        assert_eq!(found.texts(), ["mark on the third host"]);
        found.assert_gap("are missing", false);
        assert_eq!(found.gaps[0].node, cluster.hosts[0].address);
    }
    let previous = cluster
        .api(1)
        .past_logs("shop/web", PastVersion::Previous)
        .await;
    assert_eq!(previous.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(
        cluster
            .search("shop", json!({"grep": "mark", "node": "0.3"}))
            .await
            .len(),
        1
    );
    cluster.power_on(0).await;
    wait(30).await;
    assert_eq!(cluster.search("shop", marks()).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_engine_is_a_gap_also_for_a_new_agent() {
    let cluster = SimulatedCluster::with_images().await;
    for version in [1, 2] {
        cluster.deploy_single("shop/web", version).await;
        cluster.print("shop-web-1", [format!("mark {version}")]);
    }
    cluster.hosts[0].engine.state().stop(true);
    for is_new_agent in [false, true] {
        if is_new_agent {
            cluster.stop_endpoint(0).await;
            cluster.start_endpoint(0).await;
        }
        for seconds in [0, 60] {
            wait(seconds).await;
            for host in [0, 1] {
                let found = cluster.try_search(host, "shop", marks()).await.unwrap();
                assert!(found.gaps.iter().any(|gap| !gap.is_expected), "{found:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_that_outlives_its_copy_has_no_line_twice() {
    let cluster = SimulatedCluster::with_images().await;
    let (docker, services) = (
        cluster.docker(1),
        ["web", "db"].map(|name| Service::stateless(name, 1).on(0)),
    );
    docker.up(&services).await.unwrap();
    cluster.print("shop-web-1", ["mark 1"]);
    docker.remove("shop-web-1", "").await.unwrap_err();
    assert_eq!(cluster.log_files(0), [""; 0].map(PathBuf::from));

    docker.act("stop", "shop-web-1").await.unwrap();
    cluster.hosts[0].engine.state().refuses_removals = true;
    docker.remove("shop-web-1", "").await.unwrap_err();
    cluster.hosts[0].engine.state().refuses_removals = false;
    assert_eq!(cluster.log_files(0).len(), 2);
    cluster.restart_agent(0).await;
    assert_eq!(cluster.search("shop", marks()).await, ["mark 1"]);

    docker.act("start", "shop-web-1").await.unwrap();
    cluster.print("shop-web-1", ["mark 2"]);
    assert_eq!(cluster.search("shop", marks()).await, ["mark 1", "mark 2"]);
    docker.remove("shop-web-1", "force=1").await.unwrap();
    wait(1_000).await;
    assert_eq!(
        cluster.search("shop/web", marks()).await,
        ["mark 1", "mark 2"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_log_that_cannot_be_kept_is_a_gap_and_fails_no_deploy() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.deploy_single("shop/web", 1).await;
    let obstacle = cluster.hosts[0].state_dir.path().join("logs");
    std::fs::write(&obstacle, "").unwrap();
    cluster.deploy_single("shop/web", 2).await;
    let since = now();
    std::fs::remove_file(&obstacle).unwrap();
    wait(90).await;
    cluster.restart_agent(0).await;
    let found = cluster.try_search(1, "shop", marks()).await.unwrap();
    found.assert_gap("has lost the log of shop-web-1", false);
    assert_eq!(
        cluster.search("shop", json!({"since": since})).await,
        [""; 0]
    );
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_logging_driver_is_an_expected_gap() {
    let cluster = SimulatedCluster::with_images().await;
    let service = Service::stateless("web", 1).on(0).restarting();
    let silent = service.clone().set("LogConfig", json!({"Type": "none"}));
    for service in [silent, service] {
        cluster.docker(1).up(&[service]).await.unwrap();
        wait(60).await;
        let found = cluster.try_search(1, "shop", marks()).await.unwrap();
        found.assert_gap("logging driver", true);
    }
}

#[tokio::test(start_paused = true)]
async fn a_noisy_service_loses_only_its_own_oldest_lines() {
    const LIMIT: u64 = 2 << 20;
    let mut cluster = SimulatedCluster::with_images().await;
    cluster.limit_logs(WEEK, LIMIT).await;
    for (name, replica) in [("blog/web", "blog-web-1"), ("shop/db", "shop-db-1")] {
        cluster.deploy_single(name, 1).await;
        cluster.print(replica, ["mark"]);
        cluster.deploy_single(name, 2).await;
    }
    let mut since = now();
    for version in 1..=3 {
        cluster.deploy_single("shop/web", version).await;
        cluster.print("shop-web-1", noise(4_999));
        since = now();
        cluster.print("shop-web-1", [format!("end {version}")]);
    }
    cluster.deploy_single("shop/web", 4).await;
    let sizes = cluster
        .log_files(0)
        .into_iter()
        .map(|path| path.metadata().unwrap().len());
    assert!((LIMIT / 2..=LIMIT).contains(&sizes.sum()));
    for name in ["blog", "shop/db"] {
        assert_eq!(cluster.search(name, marks()).await, ["mark"]);
    }
    let found = cluster
        .try_search(1, "shop/web", json!({"grep": "^end"}))
        .await
        .unwrap();
    assert_eq!(found.texts(), ["end 3"]);
    let is_limit =
        |gap: &LogGap| gap.is_expected && gap.message.contains("has deleted logs of shop/web");
    assert!(
        (1..=2).contains(&found.gaps.len()) && found.gaps.iter().all(is_limit),
        "{:?}",
        found.gaps
    );
    assert_eq!(
        cluster
            .search("shop/web", json!({"grep": "^end", "since": since}))
            .await,
        ["end 3"]
    );

    cluster.limit_logs(Duration::from_nanos(1), LIMIT).await;
    wait(90).await;
    assert_eq!(cluster.log_files(0).len(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_next_customer_gets_no_log_from_a_host_that_was_down_at_the_removal() {
    let mut cluster = SimulatedCluster::with_images().await;
    for (name, replica) in [("shop/web", "shop-web-1"), ("shop2/web", "shop2-web-1")] {
        for version in [1, 2] {
            cluster.deploy_single(name, version).await;
            cluster.print(replica, [format!("mark of {name}")]);
        }
    }
    cluster.echo_in("shop/task", "mark of a command").await;
    assert_eq!(
        cluster.search("shop", marks()).await,
        ["mark of shop/web", "mark of shop/web", "mark of a command"]
    );
    cluster.power_off(0).await;
    wait(30).await;
    cluster
        .api(1)
        .remove_project("shop", RemovalRequest::default())
        .await
        .unwrap();
    let next = ServiceSpec::new("shop/web", ContainerSpec::image("healthy"));
    cluster.apply(1, &next).await.unwrap();
    cluster.power_on(0).await;
    for _ in 0..90 {
        for host in [0, 1] {
            assert_eq!(
                cluster
                    .try_search(host, "shop", marks())
                    .await
                    .unwrap()
                    .lines,
                []
            );
        }
        wait(1).await;
    }
    assert_eq!(
        cluster.search("shop2", marks()).await,
        ["mark of shop2/web"; 2]
    );
    assert_eq!(cluster.log_files(0).len(), 2);

    cluster.echo_in("blog/task", "mark").await;
    cluster.api(1).remove("blog/task", false).await.unwrap();
    let removed = cluster.try_search(1, "blog", marks()).await;
    assert_eq!(removed.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(cluster.api(1).list().await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_logs_of_compose_end_with_their_project() {
    let cluster = SimulatedCluster::with_images().await;
    let docker = cluster.docker(1);
    let services = |version| {
        [Service::stateless("web", 1), Service::with_volume("db")]
            .map(|own| own.on(0).restarting().label("version", version))
    };
    for version in ["1", "2"] {
        docker.begin_compose_run();
        docker.up(&services(version)).await.unwrap();
        cluster.print("shop-web-1", [format!("mark web {version}")]);
        cluster.print("shop-db-1", [format!("mark db {version}")]);
        wait(60).await;
    }
    let plain = cluster.docker(1);
    plain.remove("shop-web-1", "force=1").await.unwrap();
    docker.begin_compose_run();
    docker.up(&services("2")).await.unwrap();
    wait(1_000).await;
    let found = cluster.try_search(2, "shop", marks()).await.unwrap();
    assert_eq!(
        found.texts(),
        ["mark web 1", "mark db 1", "mark web 2", "mark db 2"]
    );
    assert_eq!(
        Vec::from_iter(found.lines.iter().flat_map(|line| line.revision)),
        [1, 1, 2, 2]
    );

    docker.begin_compose_run();
    docker.down(&[]).await.unwrap();
    docker.begin_compose_run();
    docker.up(&[Service::stateless("api", 1)]).await.unwrap();
    assert_eq!(cluster.search("shop", marks()).await, [""; 0]);
    wait(90).await;
    assert_eq!(cluster.log_files(0).len(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_log_of_a_crash_ends_with_it_and_has_no_line_twice() {
    let cluster = SimulatedCluster::with_images().await;
    let docker = cluster.docker(1);
    docker
        .up(&[Service::stateless("job", 1).on(0)])
        .await
        .unwrap();
    wait(60).await;
    let mut lines = Vec::from_iter((0..1_500).map(|number| format!("mark {number}")));
    cluster.print("shop-job-1", &lines);
    cluster.with_container("shop-job-1", |engine, id| engine.exit(id, 3));
    wait(5).await;
    docker.act("start", "shop-job-1").await.unwrap();
    wait(5).await;
    cluster.print("shop-job-1", ["mark after the crash"]);
    assert!(
        cluster
            .search("shop/job", json!({"grep": "mark", "version": "failed"}))
            .await
            == lines
    );
    lines.push("mark after the crash".to_owned());
    assert!(cluster.search("shop/job", marks()).await == lines);
}

#[tokio::test(start_paused = true)]
async fn a_follower_gets_the_lines_of_later_containers_until_the_removal() {
    let cluster = SimulatedCluster::with_images().await;
    for version in [1, 2] {
        cluster.deploy_single("shop/web", version).await;
        cluster.print("shop-web-1", [format!("mark {version}")]);
    }
    let search = serde_json::from_value(json!({"grep": "mark", "follow": true})).unwrap();
    let mut events = cluster.api(2).search_logs("shop", &search).await.unwrap();
    let mut next = async || match timeout(Duration::from_secs(60), events.next())
        .await
        .unwrap()?
    {
        Ok(LogEvent::Line(line)) => Some(line.text),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        [next().await.unwrap(), next().await.unwrap()],
        ["mark 1", "mark 2"]
    );
    wait(5).await;
    // Only the kept log has this line.
    cluster.print("shop-web-1", ["mark at the end"]);
    cluster.deploy_single("shop/web", 3).await;
    assert_eq!(next().await.unwrap(), "mark at the end");
    cluster.echo_in("shop/task", "mark of a command").await;
    assert_eq!(next().await.unwrap(), "mark of a command");
    cluster
        .api(1)
        .remove_project("shop", RemovalRequest::default())
        .await
        .unwrap();
    assert_eq!(next().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_slow_follower_gets_no_line_of_the_next_customer() {
    for (name, removes_project) in [("shop", true), ("shop", false), ("shop/web", false)] {
        let cluster = SimulatedCluster::with_images().await;
        cluster.deploy_single("shop/web", 1).await;
        cluster.print("shop-web-1", ["mark"; 1_000]);
        let search = serde_json::from_value(json!({"follow": true})).unwrap();
        let (api, request) = (cluster.api(1), RemovalRequest::default());
        let events = api.search_logs(name, &search).await.unwrap();
        wait(1).await;
        match removes_project {
            true => api.remove_project("shop", request).await.unwrap(),
            false => api.remove_with("shop/web", request).await.unwrap(),
        };
        cluster.deploy_single("shop/web", 2).await;
        let events = timeout(Duration::from_secs(60), events.count());
        assert_eq!(events.await.unwrap(), 1_001);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollback_keeps_the_logs_of_a_service_that_it_removes() {
    let cluster = SimulatedCluster::with_images().await;
    for name in ["shop/web", "shop/worker"] {
        cluster.deploy_single(name, 1).await;
    }
    cluster.print("shop-worker-1", ["mark"]);
    let (api, request) = (cluster.api(1), crate::rollbacks::PREVIOUS.to(1));
    let rollback = api.rollback_project("shop", &request).await.unwrap();
    rollback.finished().await.unwrap();
    wait(120).await;
    assert_eq!(api.list().await.unwrap().len(), 1);
    assert_eq!(cluster.search("shop/worker", marks()).await, ["mark"]);
    api.remove("shop/worker", false).await.unwrap();
    assert_eq!(cluster.search("shop", marks()).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_first_up_keeps_its_log_as_a_failure() {
    let cluster = &SimulatedCluster::with_images().await;
    let (mut project, mut compose) = ([Spec::server("worker")], Compose::new(cluster, 1, true));
    (compose.waits, project[0].flaw) = (true, Some(Flaw::Exits));
    let test = async {
        compose.up(&project, 1).await.unwrap_err();
        wait(1_000).await;
        let failed = cluster.search("shop", json!({"version": "failed"})).await;
        assert_eq!(failed, ["crashing is starting", "crashing has crashed"]);
    };
    with_programs(cluster, test).await;
}

#[tokio::test(start_paused = true)]
async fn a_search_before_the_kept_days_is_an_expected_gap() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.deploy_single("shop/web", 1).await;
    let since = |age| humantime::format_rfc3339(SystemTime::now() - age).to_string();
    cluster.search("shop", json!({"since": since(WEEK)})).await;
    let search = json!({"since": since(2 * WEEK), "node": "0.1"});
    let found = cluster.try_search(1, "shop", search).await.unwrap();
    found.assert_gap("only for 7 days", true);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_description_is_a_gap_in_its_period_after_each_restart() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.deploy_single("shop/web", 1).await;
    cluster.print("shop-web-1", ["mark"]);
    cluster.deploy_single("shop/web", 2).await;
    for path in cluster.log_files(0) {
        std::fs::write(path, "damaged").unwrap();
    }
    for _ in 0..2 {
        cluster.stop_endpoint(0).await;
        cluster.start_endpoint(0).await;
        cluster.settle().await;
        let found = cluster.try_search(1, "shop", marks()).await.unwrap();
        found.assert_gap("its description is damaged", false);
    }
    let since = humantime::format_rfc3339_nanos(SystemTime::now()).to_string();
    let later = cluster.try_search(1, "shop", json!({"since": since})).await;
    assert!(later.unwrap().gaps.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_a_crash_has_interrupted_keeps_its_lines_and_is_a_gap() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.deploy_single("shop/web", 1).await;
    cluster.print("shop-web-1", ["mark"]);
    cluster.deploy_single("shop/web", 2).await;
    cluster.stop_endpoint(0).await;
    // A copy under way has no end yet, and can have written more than its description lists.
    for path in cluster.log_files(0) {
        let mut bytes = std::fs::read(&path).unwrap();
        if let Ok(mut kept) = serde_json::from_slice::<Value>(&bytes) {
            kept["log"]["last"] = Value::Null;
            bytes = kept.to_string().into();
        } else {
            bytes.extend(b"half a frame");
        }
        std::fs::write(path, bytes).unwrap();
    }
    cluster.start_endpoint(0).await;
    cluster.settle().await;
    let found = cluster.try_search(1, "shop", marks()).await.unwrap();
    assert_eq!(found.texts(), ["mark"]);
    found.assert_gap("has stopped during its copy", false);
}

#[tokio::test(start_paused = true)]
async fn the_runs_of_a_job_have_their_versions_and_a_common_name() {
    let cluster = SimulatedCluster::with_images().await;
    let api = cluster.api(1);
    for version in ["1", "2"] {
        let mut spec = web("healthy", version);
        for job in ["mail", "other"] {
            let command = format!("echo {job} {version}; exit 0");
            spec = spec.job(job, JobSpec::new("@yearly", command));
        }
        cluster.apply(1, &spec).await.unwrap();
        wait(10).await;
        for job in ["shop/web/mail", "shop/web/other"] {
            api.run_job(job).await.unwrap().finished().await.unwrap();
        }
        wait(30).await;
    }
    let search = json!({"replica": "shop-web-job-mail"});
    let found = cluster.try_search(2, "shop/web", search).await.unwrap();
    assert_eq!(found.texts(), ["mail 1", "mail 2"]);
    assert_eq!(
        Vec::from_iter(found.lines.iter().flat_map(|line| line.revision)),
        [1, 2]
    );
}
