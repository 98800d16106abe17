//! Simulated hosts in network namespaces, each with the overlay and a weave router, on one switch.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use arpanet_core::Overlay;
use arpanet_router::testing::{TEST_TIMEOUT, TestBackend, TestHost};
use arpanet_test_support::weave_router;
use arpanet_weave::{RouterConfig, Weave, WeaveConfig, WeaveOverlay};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

pub(crate) const WEAVE_PORT: u16 = 6783;

pub(crate) type WeaveHost = TestHost<WeaveBackend>;

/// The weave router of a host.
#[derive(Debug)]
pub(crate) struct WeaveBackend {
    pub(crate) config: WeaveConfig,
    directory: PathBuf,
    initial_firewall: Vec<String>,
}

impl TestBackend for WeaveBackend {
    type Transport = Weave;

    fn new(router: RouterConfig, directory: &Path) -> Self {
        // The first call creates the kernel's firewall tables, which must not count as a change.
        firewall_rules();
        Self {
            config: WeaveConfig::new(router, directory.join("weave"))
                .http_addr(directory.join("weave.sock").to_str().unwrap())
                .binary(weave_router::install(directory))
                .launch_timeout_ms(60_000),
            directory: directory.to_owned(),
            initial_firewall: firewall_rules(),
        }
    }

    fn new_overlay(&self) -> WeaveOverlay {
        WeaveOverlay::new(self.config.clone()).unwrap()
    }

    fn is_released(&self) -> bool {
        let undo_log = fs::File::open(&self.config.router.undo_log).ok();
        undo_log.is_none_or(|file| Flock::lock(file, FlockArg::LockExclusiveNonblock).is_ok())
    }

    fn leftover_changes(&self) -> Vec<String> {
        let mut changes = firewall_rules();
        changes.retain(|rule| !self.initial_firewall.contains(rule));
        for file in ["weave", "weave.sock"] {
            if self.directory.join(file).exists() {
                changes.push(format!("+ {file}"));
            }
        }
        changes
    }
}

impl WeaveBackend {
    /// Starts a router that arpanet2 does not manage, in the caller's namespace. Dropping the result stops it.
    pub(crate) fn start_unmanaged_router(&self, name: &str, password: &str) -> UnmanagedRouter {
        let directory = self.directory.join("unmanaged");
        fs::create_dir_all(&directory).unwrap();
        let database = directory.join("weave");
        let mut command = Command::new(self.directory.join("weaver"));
        command
            .args(["--port", "6783", "--weave-bridge", "weave", "--no-dns"])
            .args(["--name", name, "--nickname", "unmanaged"])
            .args(["--http-addr", &self.config.http_addr])
            .args(["--db-prefix", database.to_str().unwrap()])
            .env("WEAVE_PASSWORD", password)
            .env("CHECKPOINT_DISABLE", "1")
            .stdout(Stdio::null())
            .current_dir(&directory);
        UnmanagedRouter(command.spawn().unwrap())
    }

    /// Sets the behavior of the simulated router, by a file in its directory.
    pub(crate) fn set_behavior(&self, file: &str, behavior: &str) {
        fs::write(self.directory.join(file), behavior).unwrap();
    }

    /// Returns all requests that the router has received.
    pub(crate) fn requests(&self) -> Vec<String> {
        let requests = fs::read_to_string(self.directory.join("requests"));
        requests
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Sends a request to the router, and returns the response's head and body.
    pub(crate) fn request(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> (String, String) {
        let mut stream = UnixStream::connect(&self.config.http_addr).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: weave\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.to_owned(), body.to_owned())
    }

    /// Whether a router is listening.
    pub(crate) fn is_listening(&self) -> bool {
        UnixStream::connect(&self.config.http_addr).is_ok()
    }

    /// Returns the router's report.
    pub(crate) fn report(&self) -> serde_json::Value {
        let (_, body) = self.request("GET", "/report", "Accept: application/json\r\n", "");
        serde_json::from_str(&body).unwrap()
    }

    /// Returns the router's targets.
    pub(crate) fn targets(&self) -> Vec<String> {
        let targets = self.report()["Router"]["Targets"].take();
        let targets: Option<_> = serde_json::from_value(targets).unwrap();
        targets.unwrap_or_default()
    }

    /// Returns the pid of the router.
    pub(crate) fn router(&self) -> Option<i32> {
        let record = fs::read_to_string(self.config.directory.join("router.json")).ok()?;
        let record: serde_json::Value = serde_json::from_str(&record).unwrap();
        record["process"]["pid"].as_i64().map(|pid| pid as i32)
    }

    /// Whether the process with this pid is this host's router.
    pub(crate) fn router_runs(&self, id: i32) -> bool {
        fs::read_link(format!("/proc/{id}/cwd")).is_ok_and(|cwd| cwd.starts_with(&self.directory))
    }

    /// Kills the router's process, if it is still running.
    pub(crate) fn crash_router(&self) {
        if let Some(router) = self.router().filter(|id| self.router_runs(*id)) {
            kill(Pid::from_raw(router), Signal::SIGKILL).unwrap();
        }
    }
}

/// A router that was started by a test and not by arpanet2.
pub(crate) struct UnmanagedRouter(Child);

impl UnmanagedRouter {
    pub(crate) fn is_alive(&mut self) -> bool {
        self.0.try_wait().unwrap().is_none()
    }
}

impl Drop for UnmanagedRouter {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for WeaveBackend {
    fn drop(&mut self) {
        // Cleans up after a failed test.
        self.crash_router();
    }
}

/// Lists the rules of the firewall.
fn firewall_rules() -> Vec<String> {
    let list = |table: &str| {
        let mut command = Command::new("iptables");
        command.args(["-w", "5", "-t", table, "-S"]);
        command.output().map_or_else(
            |_| String::new(),
            |output| String::from_utf8(output.stdout).unwrap(),
        )
    };
    let tables = [list("filter"), list("nat")].concat();
    tables.lines().map(str::to_owned).collect()
}

/// Replaces the overlay by one with a changed configuration, as after a restart of the agent.
pub(crate) fn configure(host: &mut WeaveHost, change: impl FnOnce(WeaveConfig) -> WeaveConfig) {
    host.backend.config = change(host.backend.config.clone());
    host.replace_overlay();
}

/// Creates hosts with real routers.
pub(crate) async fn real_hosts<const COUNT: usize>() -> [WeaveHost; COUNT] {
    let program = std::env::var_os("ARPANET_WEAVER").expect("ARPANET_WEAVER");
    let mut hosts = WeaveHost::on_switch().await.expect("weave needs root");
    for host in &mut hosts {
        configure(host, |config| config.binary(&program));
    }
    hosts
}

/// Launches the overlays of both hosts and connects them.
pub(crate) async fn connect(one: &WeaveHost, two: &WeaveHost) {
    one.launch().await;
    two.launch().await;
    one.overlay.connect(two.peer()).await.unwrap();
    two.overlay.connect(one.peer()).await.unwrap();
    one.wait_reachable(two.node).await;
    two.wait_reachable(one.node).await;
}
