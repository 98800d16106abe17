//! The runtime on an engine that other clients use, too, and that is killed and restarted.

#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::runtime::{
    Container, ContainerSpec, ContainerState, EngineHealth, ExecInput, ExecOutput, ExecSpec,
    LogOptions, Output, OutputStream, RestartPolicy, Runtime,
};
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{ContainerName, ErrorKind};
use arpanet_lab::{IMAGE, StopMode};
use arpanet_testkit::waiting::wait_until;
use bytes::Bytes;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use crate::engines::{EngineFixture, shell, within};

const TIMEOUT: Duration = Duration::from_secs(20);

impl EngineFixture {
    /// Runs `sleep` with these options, as another client.
    fn run_sleep(&self, name: &str, options: &str) -> String {
        self.docker(&format!("run -d --name {name} {options} $IMAGE sleep 600"))
    }

    async fn run(&self, spec: &ContainerSpec) -> ContainerName {
        let created = self.runtime.create(spec).await.unwrap();
        self.runtime.start(&created.name).await.unwrap();
        created.name
    }
}

type Containers = Watch<ContainerName, Container>;
type ContainerChange = Change<ContainerName, Container>;

/// Waits for a matching change.
async fn wait_for_change(watch: &mut Containers, matches: impl Fn(&ContainerChange) -> bool) {
    let found = async { while !matches(&watch.next().await.unwrap()) {} };
    within(TIMEOUT, "no matching change", found).await;
}

async fn wait_until_running(watch: &mut Containers, name: &str) {
    let name: ContainerName = name.parse().unwrap();
    let is_running = |container: &Container| container.state == ContainerState::Running;
    wait_for_change(watch, |change| match change {
        Change::Upsert(key, container) => *key == name && is_running(container),
        Change::Snapshot(all) => all.get(&name).is_some_and(is_running),
        _ => false,
    })
    .await;
}

async fn wait_until_removed(watch: &mut Containers, name: &str) {
    let removal = Change::Removed(name.parse().unwrap());
    wait_for_change(watch, |change| *change == removal).await;
}

/// Applies the changes of a new watch until its containers, sorted by name, match.
async fn wait_for_containers(mut watch: Containers, matches: impl Fn(Vec<Container>) -> bool) {
    let mut known = BTreeMap::new();
    let follow = async {
        while !matches(known.values().cloned().collect()) {
            match watch.next().await.unwrap() {
                Change::Snapshot(all) => known = all,
                Change::Upsert(name, container) => drop(known.insert(name, container)),
                Change::Removed(name) => drop(known.remove(&name)),
                _ => {}
            }
        }
    };
    let result = timeout(TIMEOUT, follow).await;
    assert!(result.is_ok(), "unexpected containers: {known:?}");
}

/// Reads standard output until it has this length or ends.
async fn read_output(receiver: &mut Receiver<Output>, length: usize) -> String {
    let mut text = String::new();
    let reading = async {
        while text.len() < length
            && let Some(chunk) = receiver.recv().await
        {
            assert_eq!(chunk.stream, OutputStream::Stdout);
            text.push_str(&String::from_utf8_lossy(&chunk.bytes));
        }
    };
    within(TIMEOUT, "the output is incomplete", reading).await;
    text
}

async fn read_all(mut receiver: Receiver<Output>) -> String {
    read_output(&mut receiver, usize::MAX).await
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn lists_containers_of_other_clients_with_their_settings() {
    let fixture = EngineFixture::start().await;
    let runtime = &fixture.runtime;
    let mut watch = runtime.watch().await.unwrap();
    fixture.run_sleep("plain", "");
    fixture.run_sleep(
        "shop_web_1",
        "--label arpanet.ip=10.1.0.5/16 --label arpanet.service=web \
         --label arpanet.port=80 --label arpanet.check=http:/health",
    );
    fixture.run_sleep("weaver", "-e 'WEAVE_CIDR=net:10.2.0.0/16 ip:10.3.0.7/16'");
    fixture.run_sleep("wrong", "--label arpanet.net=nonsense/99");
    fixture.run_sleep("shared", "--net host --label arpanet.net=10.1.0.0/16");
    wait_until_running(&mut watch, "shared").await;

    let listed = runtime.list().await.unwrap();
    let names: Vec<&str> = listed
        .iter()
        .map(|container| container.name.as_str())
        .collect();
    assert_eq!(names, ["shared", "shop_web_1", "weaver", "wrong"]);
    let [shared, web, weaver, wrong] = &listed[..] else {
        unreachable!()
    };
    assert_eq!(shared.namespace, None, "the namespace belongs to the host");
    assert_eq!(web.spec.nets, ["10.1.0.5/16".parse().unwrap()]);
    assert_eq!(web.spec.service.as_ref().unwrap().port, 80);
    assert_eq!(web.spec.checks.len(), 1);
    assert!(web.namespace.is_some() && web.problems.is_empty());
    let nets = ["10.2.0.0/16", "10.3.0.7/16"].map(|net| net.parse().unwrap());
    assert_eq!(weaver.spec.nets, nets);
    assert!(wrong.spec.nets.is_empty() && !wrong.problems.is_empty());

    // A container without settings is managed as soon as it gets one.
    let plain = "plain".parse().unwrap();
    runtime.inspect(&plain).await.unwrap();
    let address = Some("+10.1.0.9/16@1".to_owned());
    let changed = runtime.set_label(&plain, "arpanet.addresses", address);
    changed.await.unwrap();
    wait_until_running(&mut watch, "plain").await;

    fixture.docker("rename weaver weaver2");
    wait_until_running(&mut watch, "weaver2").await;
    fixture.docker("rm -f shop_web_1");
    wait_until_removed(&mut watch, "shop_web_1").await;
    let spec = shell("plain", "true");
    let error = runtime.create(&spec).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn does_not_accept_id_prefixes_as_names() {
    let fixture = EngineFixture::start().await;
    let id = fixture.run_sleep("plain", "");
    for length in [2, 12, 64] {
        let name: ContainerName = id[..length].parse().unwrap();
        let error = fixture.runtime.inspect(&name).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
        fixture.runtime.remove(&name).await.unwrap();
    }
    let state = fixture.docker("inspect -f {{.State.Running}} plain");
    assert_eq!(state, "true");
    let bridge = fixture.runtime.bridge_address().await.unwrap();
    let route = fixture.docker("exec plain ip route show default");
    let expected = format!("via {} ", bridge.unwrap());
    assert!(route.contains(&expected), "{expected}");
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_continues_after_an_engine_restart() {
    let mut fixture = EngineFixture::start().await;
    let mut always = shell("always", "exec sleep 600");
    always.restart = RestartPolicy::Always;
    let mut watch = fixture.runtime.watch().await.unwrap();
    wait_for_change(&mut watch, |change| matches!(change, Change::Snapshot(_))).await;
    fixture.run(&always).await;
    fixture.run(&shell("once", "exec sleep 600")).await;
    for name in ["always", "once"] {
        wait_until_running(&mut watch, name).await;
    }
    for mode in [StopMode::Graceful, StopMode::Kill] {
        fixture.engine.stop(mode).await.unwrap();
        wait_for_change(&mut watch, |change| *change == Change::Stale).await;
        let error = fixture.runtime.list().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        fixture.engine.start_again().await.unwrap();
        wait_for_change(&mut watch, |change| *change == Change::Fresh).await;
    }
    // The runtime and its watch keep working.
    let always: ContainerName = "always".parse().unwrap();
    let listed = fixture.runtime.list().await.unwrap();
    assert_eq!(listed.len(), 2);
    fixture.runtime.remove(&always).await.unwrap();
    wait_until_removed(&mut watch, "always").await;
    fixture.docker("rm -f once");
    wait_until_removed(&mut watch, "once").await;
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn restarts_running_but_not_stopped_containers_after_a_crash() {
    let mut fixture = EngineFixture::start().await;
    let mut names = Vec::new();
    for name in ["runs", "stopped", "started"] {
        let mut spec = shell(name, "exec sleep 600");
        spec.restart = RestartPolicy::Always;
        spec.stop_grace = Some(Duration::ZERO);
        names.push(fixture.run(&spec).await);
    }
    for name in &names[1..] {
        fixture.runtime.stop(name).await.unwrap();
        // A second call has no effect.
        fixture.runtime.stop(name).await.unwrap();
    }
    fixture.runtime.start(&names[2]).await.unwrap();
    for mode in [StopMode::Kill, StopMode::Graceful, StopMode::Kill] {
        fixture.engine.stop(mode).await.unwrap();
        fixture.engine.start_again().await.unwrap();
        let watch = fixture.runtime.watch().await.unwrap();
        wait_for_containers(watch, |mut containers| {
            containers.retain(|container| container.state == ContainerState::Running);
            let running = containers.iter().map(|container| container.name.as_str());
            running.eq(["runs", "started"])
        })
        .await;
    }
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_converges_to_the_list_after_many_changes() {
    let fixture = EngineFixture::start().await;
    let watch = fixture.runtime.watch().await.unwrap();
    let script = "for i in $(seq 1 20); do docker run -d --name a$i --label arpanet.net=10.1.0.0/16 IMAGE true; done; \
                  for i in $(seq 1 2 20); do docker rm -f a$i; done; docker run -d --name last --label arpanet.net=10.1.0.0/16 IMAGE sleep 600";
    let script = script
        .replace("docker", "/usr/bin/docker")
        .replace("IMAGE", IMAGE);
    let output = fixture.engine.command("sh").args(["-c", &script]).output();
    assert!(output.unwrap().status.success());
    let listed = fixture.runtime.list().await.unwrap();
    assert_eq!(listed.len(), 11);
    wait_for_containers(watch, |containers| containers == listed).await;
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn follows_logs_over_a_restart_without_gaps() {
    let fixture = EngineFixture::start().await;
    let runtime = &fixture.runtime;
    let script = "i=0; while [ $i -lt 1000 ]; do i=$((i+1)); echo line $i; done";
    let name = fixture.run(&shell("w1", script)).await;
    let logs = async |options| runtime.logs(&name, options).await.unwrap();
    let mut following = logs(LogOptions::all().follow()).await;
    let expected: String = (1..=1000).map(|line| format!("line {line}\n")).collect();
    assert_eq!(read_output(&mut following, expected.len()).await, expected);
    assert_eq!(read_all(logs(LogOptions::all()).await).await, expected);
    let tail = logs(LogOptions::all().tail(2)).await;
    assert_eq!(read_all(tail).await, "line 999\nline 1000\n");

    // The output of the second run follows, and that of the first is not repeated.
    runtime.stop(&name).await.unwrap();
    runtime.start(&name).await.unwrap();
    assert_eq!(read_output(&mut following, expected.len()).await, expected);
    runtime.remove(&name).await.unwrap();
    assert_eq!(read_all(following).await, "");
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn exec_transfers_megabytes_in_both_directions() {
    let fixture = EngineFixture::start().await;
    let name = fixture.run(&shell("w1", "exec sleep 600")).await;
    let cat = ExecSpec::new(["cat"]);
    let exec = fixture.runtime.exec(&name, &cat).await.unwrap();
    let (input, mut output) = (exec.input, exec.output);
    let sent: Vec<u8> = (0..10_000_000_u32).map(|at| (at % 251) as u8).collect();
    let data = Bytes::from(sent.clone());
    let sending = tokio::spawn(async move {
        for chunk in data.chunks(100_000) {
            let chunk = Bytes::copy_from_slice(chunk);
            input.send(ExecInput::Data(chunk)).await.unwrap();
        }
    });
    let mut received = Vec::new();
    let code = timeout(3 * TIMEOUT, async {
        loop {
            match output.recv().await.unwrap() {
                ExecOutput::Output(chunk) => received.extend_from_slice(&chunk.bytes),
                ExecOutput::Exited(code) => return code,
                _ => {}
            }
        }
    })
    .await
    .unwrap();
    sending.await.unwrap();
    assert_eq!(code, 0);
    assert!(
        received == sent,
        "{} of {} bytes",
        received.len(),
        sent.len()
    );

    // A terminal has the requested size.
    let mut spec = ExecSpec::new(["sh", "-c", "sleep 0.2; stty size"]);
    spec.terminal = Some((97, 31));
    let mut exec = fixture.runtime.exec(&name, &spec).await.unwrap();
    let mut output = String::new();
    timeout(TIMEOUT, async {
        while let Some(ExecOutput::Output(chunk)) = exec.output.recv().await {
            output.push_str(&String::from_utf8_lossy(&chunk.bytes));
        }
    })
    .await
    .unwrap();
    assert_eq!(output.trim(), "31 97");
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_the_health_check_of_the_engine() {
    let fixture = EngineFixture::start().await;
    let mut watch = fixture.runtime.watch().await.unwrap();
    let check = "--health-cmd 'test -e /tmp/well' --health-interval 200ms --health-retries 1";
    fixture.run_sleep("w1", &format!("{check} --label arpanet.net=10.1.0.0/16"));
    let health = |change: &Change<ContainerName, Container>| match change {
        Change::Upsert(_, container) => container.health,
        _ => None,
    };
    wait_for_change(&mut watch, |change| {
        health(change) == Some(EngineHealth::Unhealthy)
    })
    .await;
    fixture.docker("exec w1 touch /tmp/well");
    wait_for_change(&mut watch, |change| {
        health(change) == Some(EngineHealth::Healthy)
    })
    .await;
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_an_unavailable_image() {
    let fixture = EngineFixture::start().await;
    let spec = ContainerSpec::image("nowhere.invalid/web:1").named("w1".parse().unwrap());
    let error = fixture.runtime.create(&spec).await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NotFound),
        "{error}"
    );
    assert!(error.to_string().contains("nowhere.invalid/web:1") && error.hint().is_some());
    assert!(fixture.runtime.list().await.unwrap().is_empty());
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn applies_mounts_published_ports_and_limits() {
    let fixture = EngineFixture::start().await;
    let runtime = &fixture.runtime;
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("file"), "of the host").unwrap();
    let read_only = format!("{}:/host:ro", directory.path().display());
    let server = |name: &str| {
        shell(name, "exec httpd -f -p 80 -h /data")
            .mount("pages:/data".parse().unwrap())
            .mount(read_only.parse().unwrap())
            .port("8080:80".parse().unwrap())
            .port("127.0.0.1:8081:80".parse().unwrap())
            .port("5353:53/udp".parse().unwrap())
            .memory_bytes(64 << 20)
            .millicpus(500)
    };
    let first = fixture.run(&server("first")).await;
    fixture.docker("exec first cp /host/file /data/page");
    let written = fixture.docker("exec first sh -c 'touch /host/new 2>&1; true'");
    assert!(written.contains("Read-only file system"), "{written}");
    // The files of control groups in version 1 and in version 2.
    let files = "memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us memory.max cpu.max";
    let script = format!("cd /sys/fs/cgroup; cat {files} 2>/dev/null; true");
    let limits = fixture.docker(&format!("exec first sh -c '{script}'"));
    assert!(limits.starts_with("67108864\n50000"), "{limits}");
    assert!(fixture.docker("port first 53/udp").contains(":5353"));

    // The port of a container, and the port of a process.
    let namespace = fixture.engine.namespace().unwrap();
    let listener = namespace.run(|| std::net::TcpListener::bind("0.0.0.0:8082"));
    let _listener = listener.unwrap().unwrap();
    for port in ["8080", "8082"] {
        let spec = shell("late", "sleep 600").port(format!("{port}:80").parse().unwrap());
        let name = runtime.create(&spec).await.unwrap().name;
        let error = runtime.start(&name).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
        assert!(error.message_with_causes().contains(port), "{error:?}");
        runtime.remove(&name).await.unwrap();
    }

    let missing = directory.path().join("missing");
    let mount = format!("{}:/data", missing.display()).parse().unwrap();
    let error = runtime.create(&shell("lost", "true").mount(mount)).await;
    let error = error.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    let expected = format!("{} does not exist", missing.display());
    assert!(error.to_string().starts_with(&expected), "{error}");
    assert!(!missing.exists());
    runtime.remove(&first).await.unwrap();
    assert_eq!(fixture.docker("ps -aq"), "");

    fixture.run(&server("second")).await;
    for port in [8080, 8081] {
        let url = format!("http://127.0.0.1:{port}/page");
        wait_until("the published port answers", TIMEOUT, async || {
            let mut wget = fixture.engine.command("busybox");
            wget.args(["wget", "-qO-", &url]).output().unwrap().stdout == b"of the host"
        })
        .await;
    }
}
