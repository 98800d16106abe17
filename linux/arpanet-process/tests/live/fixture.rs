//! A runtime with a temporary state directory, and helper functions for tests.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::overlay::NetNamespace;
use arpanet_core::runtime::{Container, ContainerSpec, ContainerState, Runtime};
use arpanet_core::{ContainerName, ErrorKind};
use arpanet_process::{ProcessConfig, ProcessRuntime, ShimCommand};
use arpanet_testkit::waiting::wait_until;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::timeout;

/// Argument that makes this binary a shim.
pub(crate) const SHIM_ARGUMENT: &str = "shim-of-the-live-tests";

/// Maximum duration of any step, also on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a test with a new fixture and a time limit.
pub(crate) fn run_test<F: Future<Output = ()>>(test: impl FnOnce(ProcessFixture) -> F) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let test = test(ProcessFixture::new());
        timeout(3 * TIMEOUT, test)
            .await
            .expect("the test timed out");
    });
}

/// A temporary directory with a state directory. Dropping it kills the containers.
pub(crate) struct ProcessFixture {
    root: tempfile::TempDir,
}

impl ProcessFixture {
    pub(crate) fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        // Containers with other users write files to it.
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o777)).unwrap();
        Self { root }
    }

    /// A path next to the state directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(crate) fn state_dir(&self) -> PathBuf {
        self.root.path().join("containers")
    }

    /// The process id of the only container's shim.
    pub(crate) fn shim_pid(&self) -> i32 {
        shim_pids(&self.state_dir())[0]
    }

    /// The names of the files in the state directory.
    pub(crate) fn state_files(&self) -> Vec<OsString> {
        let files = fs::read_dir(self.state_dir()).unwrap();
        files.map(|file| file.unwrap().file_name()).collect()
    }

    pub(crate) fn config(&self) -> ProcessConfig {
        config(&self.state_dir())
    }

    pub(crate) async fn open_runtime(&self) -> ProcessRuntime {
        ProcessRuntime::open(self.config()).await.unwrap()
    }
}

/// Moves this thread to a new mount namespace, which its child processes inherit.
pub(crate) fn unshare_mounts() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
}

/// Runs a test with a time limit on the current thread only.
pub(crate) fn run_on_this_thread(max_duration: Duration, test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        timeout(max_duration, test)
            .await
            .expect("the test timed out")
    });
}

pub(crate) fn config(state_dir: &Path) -> ProcessConfig {
    let program = std::env::current_exe().unwrap();
    ProcessConfig::new(state_dir, ShimCommand::new(program).arg(SHIM_ARGUMENT))
}

impl Drop for ProcessFixture {
    fn drop(&mut self) {
        for shim in shim_pids(&self.state_dir()) {
            // The id may belong to another process by now.
            if has_argument(shim, SHIM_ARGUMENT) {
                let _ = kill(Pid::from_raw(shim), Signal::SIGKILL);
            }
        }
    }
}

/// The process ids of all shims in a state directory.
pub(crate) fn shim_pids(state_dir: &Path) -> Vec<i32> {
    let containers = fs::read_dir(state_dir).into_iter().flatten().flatten();
    containers
        .filter_map(|container| {
            let text = fs::read_to_string(container.path().join("shim.lock")).ok()?;
            let identity: serde_json::Value = serde_json::from_str(&text).ok()?;
            i32::try_from(identity["pid"].as_i64()?).ok()
        })
        .collect()
}

fn has_argument(pid: i32, text: &str) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).contains(text)
}

pub(crate) fn send_signal(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).unwrap();
}

/// Waits until a process has exited and was reaped.
pub(crate) async fn wait_until_reaped(pid: i32) {
    let is_reaped = async || !fs::exists(format!("/proc/{pid}")).unwrap();
    wait_until(&format!("the process {pid} has exited"), TIMEOUT, is_reaped).await;
}

/// All processes with an argument that contains this text.
pub(crate) fn processes_with_argument(text: &str) -> Vec<i32> {
    let all = fs::read_dir("/proc").unwrap().flatten();
    all.filter_map(|process| process.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| has_argument(*pid, text))
        .collect()
}

pub(crate) fn name(text: &str) -> ContainerName {
    text.parse().unwrap()
}

/// The spec of a container that runs a shell script.
pub(crate) fn shell(container: &str, script: &str) -> ContainerSpec {
    ContainerSpec::command(["sh", "-c", script]).named(name(container))
}

/// Waits until a container has exited, and returns its exit code.
pub(crate) async fn wait_for_exit(runtime: &ProcessRuntime, container: &str) -> i32 {
    let mut code = None;
    wait_until(&format!("{container} has exited"), TIMEOUT, async || {
        if let ContainerState::Exited { code: exit_code } = inspect(runtime, container).await.state
        {
            code = Some(exit_code);
        }
        code.is_some()
    })
    .await;
    code.unwrap()
}

pub(crate) async fn inspect(runtime: &ProcessRuntime, container: &str) -> Container {
    runtime.inspect(&name(container)).await.unwrap()
}

pub(crate) async fn is_removed(runtime: &ProcessRuntime, container: &str) -> bool {
    let result = runtime.inspect(&name(container)).await;
    result.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Creates and starts a container.
pub(crate) async fn run(runtime: &ProcessRuntime, spec: &ContainerSpec) -> Container {
    let container = runtime.create(spec).await.unwrap();
    runtime.start(&container.name).await.unwrap();
    runtime.inspect(&container.name).await.unwrap()
}

pub(crate) fn namespace_path(container: &Container) -> PathBuf {
    match &container.namespace {
        Some(NetNamespace::Path(path)) => path.clone(),
        other => panic!("expected the path of a namespace, not {other:?}"),
    }
}

/// The host's process id of the container's init process.
pub(crate) fn init_pid(container: &Container) -> i32 {
    let path = namespace_path(container);
    let pid = path.iter().nth(2).unwrap();
    pid.to_str().unwrap().parse().unwrap()
}

/// Waits until a container has written `end` to a file, and returns the text before it.
pub(crate) async fn read_output_file(path: &Path) -> String {
    wait_until(
        &format!("{} is written", path.display()),
        TIMEOUT,
        async || fs::read_to_string(path).is_ok_and(|text| text.ends_with("end\n")),
    )
    .await;
    let text = fs::read_to_string(path).unwrap();
    text.trim_end_matches("end\n").to_owned()
}
