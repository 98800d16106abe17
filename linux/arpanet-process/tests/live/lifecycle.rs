//! Tests of creating, starting, stopping and removing containers.

use std::fs;

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{ContainerSpec, ContainerState, Runtime};
use arpanet_netlink::Namespace;
use arpanet_process::ProcessRuntime;
use arpanet_testkit::waiting::wait_until;
use tokio::task::JoinSet;

use crate::fixture::{
    ProcessFixture, TIMEOUT, init_pid, inspect, is_removed, name, namespace_path,
    processes_with_argument, run, shell, wait_for_exit, wait_until_reaped,
};

pub(crate) const TESTS: &[(&str, fn())] = fixture_tests![
    creates_starts_stops_and_removes_a_container,
    reports_exit_codes_like_a_shell,
    stop_sends_sigterm_then_sigkill,
    reports_commands_that_cannot_start,
    create_is_idempotent_and_rejects_other_specs,
    leaves_no_processes_files_or_mounts,
    runs_thirty_containers_at_once,
    starts_an_exited_container_again,
    isolates_runtimes_with_separate_state_directories
];
pub(crate) const STANDALONE_TESTS: &[(&str, fn())] = tests![works_without_root_in_a_user_namespace];

async fn creates_starts_stops_and_removes_a_container(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let created = runtime.create(&shell("w1", "sleep 1000")).await.unwrap();
    assert_eq!(created.state, ContainerState::Created);
    let namespace = Namespace::open(namespace_path(&created)).unwrap();
    assert!(!namespace.same_as(&Namespace::current().unwrap()));
    let links = namespace.netlink().unwrap().links().await.unwrap();
    assert_eq!(links.len(), 1, "{links:?}");

    runtime.start(&created.name).await.unwrap();
    runtime.start(&created.name).await.unwrap();
    let running = inspect(&runtime, "w1").await;
    assert_eq!(running.state, ContainerState::Running);
    assert_eq!(running.namespace, created.namespace);
    assert_eq!(runtime.list().await.unwrap(), [running]);

    assert_eq!(runtime.stop(&created.name).await.unwrap(), 143);
    let exited = inspect(&runtime, "w1").await;
    assert_eq!(exited.state, ContainerState::Exited { code: 143 });
    assert_eq!(exited.namespace, None);
    assert_eq!(runtime.stop(&created.name).await.unwrap(), 143);

    runtime.remove(&created.name).await.unwrap();
    runtime.remove(&created.name).await.unwrap();
    assert!(is_removed(&runtime, "w1").await);
    assert_eq!(runtime.list().await.unwrap(), []);
    let error = runtime.start(&created.name).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

async fn reports_exit_codes_like_a_shell(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    for (container, script, code) in [
        ("zero", "exit 0", 0),
        ("three", "exit 3", 3),
        ("killed", "kill -9 $$", 137),
        ("aborted", "kill -6 $$", 134),
    ] {
        run(&runtime, &shell(container, script)).await;
        let exit_code = wait_for_exit(&runtime, container).await;
        assert_eq!(exit_code, code, "{container}");
    }
}

async fn stop_sends_sigterm_then_sigkill(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let ready = fixture.file("ready");
    let script = format!(
        "trap 'exit 5' TERM; touch {}; while :; do sleep 0.01; done",
        ready.display()
    );
    run(&runtime, &shell("graceful", &script)).await;
    wait_until("the trap is set", TIMEOUT, async || ready.exists()).await;
    assert_eq!(runtime.stop(&name("graceful")).await.unwrap(), 5);

    let mut ignoring = shell("ignoring", "trap '' TERM; while :; do sleep 0.01; done");
    ignoring.stop_grace = Some(std::time::Duration::from_millis(200));
    run(&runtime, &ignoring).await;
    // If SIGTERM arrives before the trap is set, the code is 143.
    let code = runtime.stop(&name("ignoring")).await.unwrap();
    assert!([137, 143].contains(&code), "{code}");

    let created = runtime.create(&shell("idle", "sleep 1000")).await.unwrap();
    assert_eq!(runtime.stop(&created.name).await.unwrap(), 0);
    assert_eq!(inspect(&runtime, "idle").await, created);
}

async fn reports_commands_that_cannot_start(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let spec =
        |container: &str, command: &str| ContainerSpec::command([command]).named(name(container));
    for (container, command, code) in [
        ("missing", "/nonexistent/command", 127),
        ("unknown", "no-such-command-anywhere", 127),
        ("no-program", "/etc/passwd", 126),
    ] {
        let created = runtime.create(&spec(container, command)).await.unwrap();
        let error = runtime.start(&created.name).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
        assert!(error.to_string().contains(command), "{error}");
        let exit_code = wait_for_exit(&runtime, container).await;
        assert_eq!(exit_code, code, "{container}");
    }
    let mut missing_workdir = spec("no-workdir", "true");
    missing_workdir.workdir = Some("/nonexistent".to_owned());
    runtime.create(&missing_workdir).await.unwrap();
    let error = runtime.start(&name("no-workdir")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(error.to_string().contains("/nonexistent"), "{error}");
    let mut unknown_user = spec("unknown-user", "true");
    unknown_user.user = Some("no-such-user".to_owned());
    runtime.create(&unknown_user).await.unwrap();
    let error = runtime.start(&name("unknown-user")).await.unwrap_err();
    assert!(error.to_string().contains("no-such-user"), "{error}");
}

async fn create_is_idempotent_and_rejects_other_specs(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let spec = shell("w1", "sleep 1000").env("A", "1");
    let created = runtime.create(&spec).await.unwrap();
    assert_eq!(runtime.create(&spec).await.unwrap(), created);
    let error = runtime
        .create(&spec.clone().env("A", "2"))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    for invalid in [
        ContainerSpec::command(["true"]),
        ContainerSpec::image("nginx").named(name("w2")),
        ContainerSpec::default().named(name("w2")),
        shell("w2", "true").env("A=B", "1"),
        shell("w2", "true\0"),
    ] {
        let error = runtime.create(&invalid).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{invalid:?}");
    }
    // Concurrent calls create one container.
    let mut tasks = JoinSet::new();
    for _ in 0..8 {
        let (runtime, spec) = (runtime.clone(), shell("w3", "sleep 1000"));
        tasks.spawn(async move { runtime.create(&spec).await.unwrap().id });
    }
    let mut ids = tasks.join_all().await;
    ids.dedup();
    assert_eq!(ids.len(), 1);
}

async fn leaves_no_processes_files_or_mounts(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let marker = format!("sleep-{}", fixture.state_dir().display());
    // The script leaves children in separate sessions, one of which ignores SIGTERM.
    let script = format!(
        ": {marker}; setsid sh -c ': {marker}; trap \"\" TERM; while :; do sleep 1; done' & \
         setsid sleep 1000 & exit 0"
    );
    let container = runtime.create(&shell("messy", &script)).await.unwrap();
    let init = init_pid(&container);
    let shim = fixture.shim_pid();
    runtime.start(&container.name).await.unwrap();
    assert_eq!(wait_for_exit(&runtime, "messy").await, 0);
    assert_eq!(processes_with_argument(&marker), [0; 0]);
    wait_until_reaped(init).await;
    wait_until_reaped(shim).await;
    runtime.remove(&container.name).await.unwrap();

    // Removing a running container kills its processes.
    let busy = shell("busy", &format!(": {marker}; sleep 1000; :"));
    let container = run(&runtime, &busy).await;
    let init = init_pid(&container);
    runtime.remove(&container.name).await.unwrap();
    assert!(!fs::exists(format!("/proc/{init}")).unwrap());
    assert_eq!(processes_with_argument(&marker), [0; 0]);
    assert_eq!(fixture.state_files(), [".lock"]);
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(!mounts.contains(fixture.state_dir().to_str().unwrap()));
}

async fn runs_thirty_containers_at_once(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let mut starts = JoinSet::new();
    for number in 0..30 {
        let runtime = runtime.clone();
        let spec = shell(&format!("w{number}"), "exec sleep 1000");
        starts.spawn(async move { run(&runtime, &spec).await });
    }
    let mut namespaces = std::collections::BTreeSet::new();
    for container in starts.join_all().await {
        assert_eq!(container.state, ContainerState::Running);
        namespaces.insert(fs::read_link(namespace_path(&container)).unwrap());
    }
    assert_eq!(namespaces.len(), 30);
    let mut removals = JoinSet::new();
    for container in runtime.list().await.unwrap() {
        let runtime = runtime.clone();
        removals.spawn(async move {
            assert_eq!(runtime.stop(&container.name).await.unwrap(), 143);
            runtime.remove(&container.name).await.unwrap();
        });
    }
    removals.join_all().await;
    assert_eq!(runtime.list().await.unwrap(), []);
}

async fn starts_an_exited_container_again(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let count = fixture.file("count");
    let script = format!("echo x >> {}", count.display());
    runtime.create(&shell("again", &script)).await.unwrap();
    for round in 1..=5 {
        runtime.start(&name("again")).await.unwrap();
        assert_eq!(wait_for_exit(&runtime, "again").await, 0);
        let lines = fs::read_to_string(&count).unwrap().lines().count();
        assert_eq!(lines, round);
    }
}

async fn isolates_runtimes_with_separate_state_directories(fixture: ProcessFixture) {
    let first_runtime = fixture.open_runtime().await;
    let error = ProcessRuntime::open(fixture.config()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    let other_config = crate::fixture::config(&fixture.state_dir().join("other"));
    let second_runtime = ProcessRuntime::open(other_config).await.unwrap();
    let first_container = run(&first_runtime, &shell("w1", "sleep 1000")).await;
    let second_container = run(&second_runtime, &shell("w1", "sleep 2000")).await;
    let open = |container| Namespace::open(namespace_path(container)).unwrap();
    assert!(!open(&first_container).same_as(&open(&second_container)));
    second_runtime.remove(&name("w1")).await.unwrap();
    assert_eq!(inspect(&first_runtime, "w1").await, first_container);
    assert_eq!(second_runtime.list().await.unwrap(), []);
}

/// Runs a command as an ordinary user in new namespaces.
fn run_in_namespace(arguments: &[&str]) -> std::process::Output {
    let mut command_line = std::process::Command::new("setpriv");
    command_line.args(["--reuid", "65534", "--regid", "65534", "--clear-groups"]);
    command_line.args(["unshare", "--user", "--map-root-user", "--mount", "--pid"]);
    command_line.args(["--fork", "--mount-proc"]);
    command_line.args(arguments).output().unwrap()
}

/// Whether a test can run as root on this machine. Some machines do not let users create namespaces.
pub(crate) fn is_supported(test: &str) -> bool {
    test != "works_without_root_in_a_user_namespace" || run_in_namespace(&["true"]).status.success()
}

fn works_without_root_in_a_user_namespace() {
    let program = std::env::current_exe().unwrap();
    for test in [
        "creates_starts_stops_and_removes_a_container",
        "runs_a_command_in_the_container",
        "container_cannot_harm_its_host",
    ] {
        let output = run_in_namespace(&[program.to_str().unwrap(), test, "--exact"]);
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(" 1 passed; 0 failed"), "{text}");
    }
}
