//! Tests of killed agents and shims, damaged files, a full disk, and restarts.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{ContainerState, ExecSpec, LogOptions, RestartPolicy, Runtime};
use arpanet_core::watch::Change;
use arpanet_process::ProcessRuntime;
use arpanet_testkit::waiting::wait_until;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::timeout;

use crate::agent::{AGENT_ARGUMENT, CREATE_AND_REMOVE, RUN_TWO};
use crate::exec::run_command;
use crate::fixture::{
    ProcessFixture, TIMEOUT, init_pid, inspect, name, namespace_path, processes_with_argument, run,
    run_on_this_thread, send_signal, shell, shim_pids, unshare_mounts, wait_for_exit,
    wait_until_reaped,
};
use crate::logs::wait_for_text;

pub(crate) const TESTS: &[(&str, fn())] = fixture_tests![
    containers_outlive_a_killed_agent,
    recovers_from_an_agent_killed_at_any_moment,
    killing_a_shim_kills_its_container,
    removes_a_container_whose_shim_is_suspended,
    reopening_restores_all_containers,
    restarts_containers_with_policy_always_after_a_reboot,
    starts_a_container_right_after_its_shim_was_killed,
    ignores_processes_with_a_reused_pid,
    open_rejects_a_damaged_file_with_its_path,
    recovers_from_a_deleted_state_directory,
    restarts_keep_the_network_namespace,
    watch_reports_each_change,
    cancelled_calls_leave_a_consistent_state
];
pub(crate) const STANDALONE_TESTS: &[(&str, fn())] = tests![survives_a_full_disk];

struct Agent(Child);

impl Agent {
    /// Starts an agent, and waits until its containers run.
    fn start(fixture: &ProcessFixture, operation: &str) -> Self {
        let mut agent = Self(
            // The agent inherits the descriptor 9 and ignores SIGUSR1, which its containers must not do.
            Command::new("sh")
                .args(["-c", "trap '' USR1; exec \"$@\" 9</dev/null", "agent"])
                .arg(std::env::current_exe().unwrap())
                .arg(AGENT_ARGUMENT)
                .arg(fixture.state_dir())
                .arg(operation)
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        let mut line = String::new();
        let stdout = agent.0.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        assert_eq!(line, "running\n");
        agent
    }
}

impl Drop for Agent {
    /// Kills and reaps the agent.
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn containers_outlive_a_killed_agent(fixture: ProcessFixture) {
    drop(Agent::start(&fixture, RUN_TWO));
    // The container exits while no agent runs.
    fs::write(fixture.file("go"), "").unwrap();
    wait_until("the short container has exited", TIMEOUT, async || {
        fs::read_to_string(fixture.state_dir().join("short/status.json"))
            .unwrap()
            .contains("exited")
    })
    .await;
    let runtime = fixture.open_runtime().await;
    let short = inspect(&runtime, "short").await;
    assert_eq!(short.state, ContainerState::Exited { code: 7 });
    let long = inspect(&runtime, "long").await;
    assert_eq!(long.state, ContainerState::Running);
    assert!(namespace_path(&long).exists());
    let shim = shim_pids(&fixture.state_dir()).into_iter().find(|shim| {
        let file = format!("/proc/{shim}/fd");
        fs::exists(&file).unwrap()
    });
    for process in [init_pid(&long), shim.unwrap()] {
        let inherited = fs::read_link(format!("/proc/{process}/fd/9")).ok();
        assert_ne!(inherited, Some("/dev/null".into()));
    }
    // The command does not inherit ignored signals.
    let spec = ExecSpec::new(["grep", "SigIgn", "/proc/self/status"]);
    let (line, ..) = run_command(&runtime, "long", &spec).await;
    let ignored = u64::from_str_radix(line.trim_start_matches("SigIgn:").trim(), 16).unwrap();
    assert_eq!(ignored & (1 << (Signal::SIGUSR1 as u64 - 1)), 0, "{line}");
    // The new agent controls the container.
    assert_eq!(runtime.stop(&name("long")).await.unwrap(), 143);
    assert_eq!(runtime.list().await.unwrap().len(), 2);
}

async fn recovers_from_an_agent_killed_at_any_moment(fixture: ProcessFixture) {
    for delay in [0, 3, 7, 13, 19, 26, 34, 43, 55, 70, 90, 120] {
        let agent = Agent::start(&fixture, CREATE_AND_REMOVE);
        tokio::time::sleep(std::time::Duration::from_millis(delay)).await;
        drop(agent);
        let runtime = fixture.open_runtime().await;
        for container in runtime.list().await.unwrap() {
            // Each remaining container can be started and removed.
            runtime.start(&container.name).await.unwrap();
            let running = runtime.inspect(&container.name).await.unwrap();
            assert_eq!(running.state, ContainerState::Running, "after {delay} ms");
            runtime.remove(&container.name).await.unwrap();
        }
        drop(runtime);
        wait_until("all shims have exited", TIMEOUT, async || {
            processes_with_argument(fixture.state_dir().to_str().unwrap()).is_empty()
        })
        .await;
        assert_eq!(fixture.state_files(), [".lock"], "after {delay} ms");
    }
}

async fn killing_a_shim_kills_its_container(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let container = run(&runtime, &shell("w1", "sleep 1000")).await;
    let mut always = shell("always", "sleep 1000");
    let init = init_pid(&container);
    send_signal(fixture.shim_pid(), Signal::SIGKILL);
    assert_eq!(wait_for_exit(&runtime, "w1").await, 137);
    // The process is dead, but the machine's init process may not have reaped it yet.
    wait_until_reaped(init).await;
    assert_eq!(inspect(&runtime, "w1").await.namespace, None);
    runtime.start(&name("w1")).await.unwrap();
    assert_eq!(inspect(&runtime, "w1").await.state, ContainerState::Running);
    runtime.remove(&name("w1")).await.unwrap();

    always.restart = RestartPolicy::Always;
    let container = run(&runtime, &always).await;
    send_signal(fixture.shim_pid(), Signal::SIGKILL);
    wait_until("the container was restarted", TIMEOUT, async || {
        let restarted = inspect(&runtime, "always").await;
        restarted.state == ContainerState::Running && restarted.namespace != container.namespace
    })
    .await;
}

async fn removes_a_container_whose_shim_is_suspended(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let container = run(&runtime, &shell("w1", "sleep 1000")).await;
    send_signal(fixture.shim_pid(), Signal::SIGSTOP);
    runtime.remove(&name("w1")).await.unwrap();
    assert!(!namespace_path(&container).exists());
    assert_eq!(runtime.list().await.unwrap(), []);
}

async fn reopening_restores_all_containers(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    runtime.create(&shell("idle", "exit 4")).await.unwrap();
    run(&runtime, &shell("busy", "sleep 1000")).await;
    run(&runtime, &shell("done", "exit 3")).await;
    assert_eq!(wait_for_exit(&runtime, "done").await, 3);
    let before = runtime.list().await.unwrap();
    drop(runtime);
    let runtime = fixture.open_runtime().await;
    assert_eq!(runtime.list().await.unwrap(), before);
    runtime.start(&name("idle")).await.unwrap();
    assert_eq!(wait_for_exit(&runtime, "idle").await, 4);
    send_signal(init_pid(&inspect(&runtime, "busy").await), Signal::SIGKILL);
    assert_eq!(wait_for_exit(&runtime, "busy").await, 137);
}

async fn restarts_containers_with_policy_always_after_a_reboot(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let mut always = shell("always", "sleep 1000");
    always.restart = RestartPolicy::Always;
    run(&runtime, &always).await;
    run(&runtime, &shell("once", "sleep 1000")).await;
    let idle = runtime.create(&shell("idle", "sleep 1000")).await.unwrap();
    let mut stopped = always.clone();
    stopped.name = Some(name("stopped"));
    run(&runtime, &stopped).await;
    assert_eq!(runtime.stop(&name("stopped")).await.unwrap(), 143);
    drop(runtime);
    for shim in shim_pids(&fixture.state_dir()) {
        // The shim of the stopped container has exited already.
        let _ = kill(Pid::from_raw(shim), Signal::SIGKILL);
    }
    let runtime = fixture.open_runtime().await;
    wait_until("the container was restarted", TIMEOUT, async || {
        inspect(&runtime, "always").await.state == ContainerState::Running
    })
    .await;
    let state = async |container| inspect(&runtime, container).await.state;
    assert_eq!(state("once").await, ContainerState::Exited { code: 137 });
    assert_eq!(state("stopped").await, ContainerState::Exited { code: 143 });
    assert_eq!(state("idle").await, ContainerState::Created);
    // After a reboot, `create` creates the namespaces of a container that was never started.
    let recreated = runtime.create(&idle.spec).await.unwrap();
    assert_eq!(recreated.id, idle.id);
    assert!(namespace_path(&recreated).exists());
}

async fn starts_a_container_right_after_its_shim_was_killed(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let mut previous = run(&runtime, &shell("w1", "sleep 1000")).await;
    for _ in 0..5 {
        send_signal(fixture.shim_pid(), Signal::SIGKILL);
        // The container is still running, or has already exited.
        runtime.start(&name("w1")).await.unwrap();
        wait_until("the container was restarted", TIMEOUT, async || {
            let current = inspect(&runtime, "w1").await;
            if current.state != ContainerState::Running {
                runtime.start(&name("w1")).await.unwrap();
            }
            current.state == ContainerState::Running && current.namespace != previous.namespace
        })
        .await;
        previous = inspect(&runtime, "w1").await;
        assert!(namespace_path(&previous).exists());
    }
    assert_eq!(runtime.stop(&name("w1")).await.unwrap(), 143);
}

async fn ignores_processes_with_a_reused_pid(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    run(&runtime, &shell("w1", "sleep 1000")).await;
    let shim = fixture.shim_pid();
    drop(runtime);
    send_signal(shim, Signal::SIGKILL);
    wait_until_reaped(shim).await;
    // The ids of the shim and the init process now belong to another process.
    let mut other = Command::new("sleep").arg("1000").spawn().unwrap();
    for (file, pointer) in [("status.json", "/init"), ("shim.lock", "")] {
        let path = fixture.state_dir().join("w1").join(file);
        let mut json: serde_json::Value =
            serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
        let process = json.pointer_mut(pointer).unwrap();
        process["pid"] = other.id().into();
        // Start times count ticks of 10 ms. A real reuse of an id takes longer, but this test can fit into one tick.
        process["start_time"] = (process["start_time"].as_u64().unwrap() - 1).into();
        fs::write(&path, json.to_string()).unwrap();
    }
    let runtime = fixture.open_runtime().await;
    let state = inspect(&runtime, "w1").await.state;
    assert_eq!(state, ContainerState::Exited { code: 137 });
    runtime.remove(&name("w1")).await.unwrap();
    let still_runs = other.try_wait().unwrap().is_none();
    other.kill().unwrap();
    other.wait().unwrap();
    assert!(still_runs);
}

async fn open_rejects_a_damaged_file_with_its_path(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    runtime.create(&shell("w1", "sleep 1000")).await.unwrap();
    drop(runtime);
    let path = fixture.state_dir().join("w1/spec.json");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, &text[..text.len() / 2]).unwrap();
    let error = ProcessRuntime::open(fixture.config()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("w1/spec.json"), "{error}");
    // The container is intact, and can be used after the file was repaired.
    fs::write(&path, text).unwrap();
    let runtime = fixture.open_runtime().await;
    assert_eq!(runtime.list().await.unwrap().len(), 1);
}

/// A file system of one megabyte. Only this thread and its child processes can see it.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn new() -> Self {
        unshare_mounts();
        let directory = tempfile::tempdir().unwrap();
        let (tmpfs, options) = (Some("tmpfs"), Some("size=1m,mode=700"));
        mount(tmpfs, directory.path(), tmpfs, MsFlags::empty(), options).unwrap();
        Self(directory)
    }
}

impl Drop for SmallDisk {
    /// Unmounts the file system, before its directory is removed.
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

fn survives_a_full_disk() {
    let disk = SmallDisk::new();
    run_on_this_thread(3 * TIMEOUT, test_full_disk(disk.0.path()));
}

async fn test_full_disk(disk: &Path) {
    let state_dir = disk.join("containers");
    let config = crate::fixture::config(&state_dir);
    let runtime = ProcessRuntime::open(config).await.unwrap();
    let script = "trap 'echo finally; exit 9' TERM; while :; do echo line; sleep 0.01; done";
    run(&runtime, &shell("w1", script)).await;
    let idle = shell("idle", "sleep 1000");
    runtime.create(&idle).await.unwrap();
    let state = async |container| inspect(&runtime, container).await.state;
    let ballast = disk.join("ballast");
    let fill = || {
        let mut options = fs::File::options();
        let mut file = options.create(true).append(true).open(&ballast).unwrap();
        while std::io::Write::write_all(&mut file, &[0; 4096]).is_ok() {}
    };

    fill();
    let error = runtime.create(&shell("w2", "true")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Exhausted, "{error}");
    let error = runtime.start(&name("idle")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Exhausted, "{error}");
    assert_eq!(state("idle").await, ContainerState::Created);
    assert_eq!(runtime.list().await.unwrap().len(), 2);
    // The running container continues. A notice in its log reports the lost output later.
    wait_until("output was lost", TIMEOUT, async || {
        let log = state_dir.join("w1/log");
        let length = fs::metadata(&log).unwrap().len();
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        fs::metadata(&log).unwrap().len() == length
    })
    .await;
    assert_eq!(state("w1").await, ContainerState::Running);
    fs::remove_file(&ballast).unwrap();
    let follow = LogOptions::all().follow();
    let mut log = runtime.logs(&name("w1"), follow).await.unwrap();
    wait_for_text(&mut log, "bytes of output were lost").await;
    runtime.start(&name("idle")).await.unwrap();

    // The exit code is available although it cannot be saved, and is saved as soon as there is space.
    fill();
    assert_eq!(runtime.stop(&name("w1")).await.unwrap(), 9);
    assert_eq!(state("w1").await, ContainerState::Exited { code: 9 });
    fs::remove_file(&ballast).unwrap();
    wait_until("the exit code is saved", TIMEOUT, async || {
        let status = fs::read_to_string(state_dir.join("w1/status.json"));
        status.unwrap().contains("exited")
    })
    .await;

    // Containers can be removed while the disk is full.
    fill();
    for container in ["w1", "idle"] {
        runtime.remove(&name(container)).await.unwrap();
    }
    fs::remove_file(&ballast).unwrap();
    let container = runtime.create(&shell("w2", "true")).await.unwrap();
    runtime.remove(&container.name).await.unwrap();
}

async fn recovers_from_a_deleted_state_directory(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let mut spec = shell("w1", "sleep 1000");
    spec.stop_grace = Some(std::time::Duration::MAX);
    let container = run(&runtime, &spec).await;
    let shim = fixture.shim_pid();
    fs::remove_dir_all(fixture.state_dir().join("w1")).unwrap();
    runtime.remove(&name("w1")).await.unwrap();
    wait_until("the processes have exited", TIMEOUT, async || {
        !namespace_path(&container).exists() && !fs::exists(format!("/proc/{shim}")).unwrap()
    })
    .await;
    // The name can be used again.
    run(&runtime, &spec).await;
    assert_eq!(runtime.stop(&name("w1")).await.unwrap(), 143);
}

async fn restarts_keep_the_network_namespace(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let count = fixture.file("count");
    let mut spec = shell("w1", &format!("echo x >> {}; exit 1", count.display()));
    spec.restart = RestartPolicy::OnFailure;
    let first = run(&runtime, &spec).await;
    wait_until(
        "the container was started three times",
        TIMEOUT,
        async || fs::read_to_string(&count).is_ok_and(|text| text.lines().count() >= 3),
    )
    .await;
    assert_eq!(inspect(&runtime, "w1").await, first);
    // The stop arrives between two runs, or its SIGTERM ends one.
    let code = runtime.stop(&name("w1")).await.unwrap();
    assert!([1, 143].contains(&code), "{code}");
    let lines = fs::read_to_string(&count).unwrap();
    assert_eq!(
        inspect(&runtime, "w1").await.state,
        ContainerState::Exited { code }
    );
    assert_eq!(fs::read_to_string(&count).unwrap(), lines);

    let mut spec = shell("w2", "exit 0");
    spec.restart = RestartPolicy::OnFailure;
    run(&runtime, &spec).await;
    assert_eq!(wait_for_exit(&runtime, "w2").await, 0);
}

async fn watch_reports_each_change(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let mut watch = runtime.watch().await.unwrap();
    let mut next = async || timeout(TIMEOUT, watch.next()).await.unwrap().unwrap();
    assert_eq!(next().await, Change::Snapshot(Default::default()));
    let created = runtime.create(&shell("w1", "sleep 1000")).await.unwrap();
    assert_eq!(next().await, Change::Upsert(name("w1"), created));
    runtime.start(&name("w1")).await.unwrap();
    let Change::Upsert(_, running) = next().await else {
        panic!("no change");
    };
    assert_eq!(running.state, ContainerState::Running);
    // The process exits without a call of the runtime.
    send_signal(init_pid(&running), Signal::SIGKILL);
    let Change::Upsert(_, exited) = next().await else {
        panic!("no change");
    };
    assert_eq!(exited.state, ContainerState::Exited { code: 137 });
    runtime.remove(&name("w1")).await.unwrap();
    assert_eq!(next().await, Change::Removed(name("w1")));
    drop(runtime);
    assert_eq!(timeout(TIMEOUT, watch.next()).await.unwrap(), None);
}

async fn cancelled_calls_leave_a_consistent_state(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    for delay in [0, 1, 5, 10, 20] {
        let spec = shell("w1", "sleep 1000");
        let delay = std::time::Duration::from_millis(delay);
        // The timeout cancels the call at any point.

        let _ = timeout(delay, runtime.create(&spec)).await;
        let container = runtime.create(&spec).await.unwrap();
        assert!(namespace_path(&container).exists());
        let _ = timeout(delay, runtime.start(&container.name)).await;
        runtime.start(&container.name).await.unwrap();
        let logs = runtime
            .logs(&container.name, LogOptions::all().follow())
            .await
            .unwrap();
        let _ = timeout(delay, runtime.remove(&container.name)).await;
        runtime.remove(&container.name).await.unwrap();
        drop(logs);
        assert_eq!(runtime.list().await.unwrap(), []);
    }
    assert_eq!(shim_pids(&fixture.state_dir()), [0; 0]);
}
