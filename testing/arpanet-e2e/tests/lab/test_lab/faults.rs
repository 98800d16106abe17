//! Stops, disconnects and restarts hosts, agents and engines.

use std::net::Ipv4Addr;

use arpanet_lab::StopMode;

use super::output::expect_success;
use super::{BINARY, ProcessOutput, TestLab, block_on};

impl TestLab {
    /// Kills the agent of a host with SIGKILL.
    #[track_caller]
    pub(crate) fn kill_agent(&self, host: &str) {
        self.shell(host, "kill -9 $(cat /run/arpanet2/agent.lock)");
    }

    /// Kills the agent of a host, and starts it again.
    #[track_caller]
    pub(crate) fn restart_agent(&self, host: &str) {
        self.kill_agent(host);
        self.arpanet2(host, "start");
    }

    /// Disconnects a host from all others.
    pub(crate) fn cut(&self, host: &str) {
        block_on(|| self.hosts.cut(host, None)).unwrap();
    }

    /// Drops all packets between two hosts.
    pub(crate) fn cut_between(&self, host: &str, other: &str) {
        block_on(|| self.hosts.cut(host, Some(other))).unwrap();
    }

    /// Connects all hosts again.
    pub(crate) fn heal(&self) {
        block_on(|| self.hosts.heal(None)).unwrap();
    }

    /// Kills all processes of a host.
    pub(crate) fn power_off(&self, host: &str) {
        block_on(|| self.hosts.kill(host)).unwrap();
    }

    /// Starts a host again, and waits until its Docker engine responds. The agent is not started.
    pub(crate) fn power_on(&self, host: &str) {
        block_on(|| self.hosts.start(host)).unwrap();
    }

    /// Cuts the power of a host, and starts it with `arpanet2 lab start`.
    pub(crate) fn reboot(&self, host: &str) {
        self.power_off(host);
        self.start_with_agent(host);
    }

    /// Starts a host with `arpanet2 lab start`. Its engine needs the agent to restart containers in cluster networks.
    pub(crate) fn start_with_agent(&self, host: &str) {
        expect_success(host, "lab start", self.try_start_with_agent(host));
    }

    /// Like [`start_with_agent`](Self::start_with_agent), for a node that might fail to resume.
    pub(crate) fn try_start_with_agent(&self, host: &str) -> ProcessOutput {
        let mut command = std::process::Command::new(BINARY);
        command
            .args(["lab", "start", host])
            .env("ARPANET2_LAB_DIR", self.directory.path().join("lab"));
        command.output().unwrap().into()
    }

    /// Stops the Docker engine of a host with SIGTERM.
    pub(crate) fn stop_docker(&self, host: &str) {
        block_on(|| self.hosts.stop_docker(host, StopMode::Graceful)).unwrap();
    }

    /// Kills the Docker engine of a host with SIGKILL.
    pub(crate) fn kill_docker(&self, host: &str) {
        block_on(|| self.hosts.stop_docker(host, StopMode::Kill)).unwrap();
    }

    pub(crate) fn start_docker(&self, host: &str) {
        block_on(|| self.hosts.start_docker(host)).unwrap();
    }

    /// Returns the output of a host's Docker engine.
    pub(crate) fn docker_log(&self, host: &str) -> String {
        let directory = self.directory.path().join("lab").join(host);
        std::fs::read_to_string(directory.join("docker.log")).unwrap()
    }

    /// Configures Docker to keep containers running while the engine is stopped.
    pub(crate) fn enable_live_restore(&self, host: &str) {
        self.configure_docker(host, &serde_json::json!({"live-restore": true}));
    }

    /// Restarts the Docker engine of a host with these settings in `daemon.json`.
    pub(crate) fn configure_docker(&self, host: &str, settings: &serde_json::Value) {
        self.stop_docker(host);
        self.shell(
            host,
            &format!("mkdir -p /etc/docker && echo '{settings}' > /etc/docker/daemon.json"),
        );
        self.start_docker(host);
    }

    /// Changes the underlay address of a host.
    pub(crate) fn change_address(&self, host: &str, ip: Ipv4Addr) {
        block_on(|| self.hosts.readdress(host, ip)).unwrap();
    }
}
