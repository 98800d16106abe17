//! The cluster endpoint with the Docker client: routing, placement, volumes, networks and lost hosts.

mod data;
mod failures;
mod fake_engine;
mod lost_servers;
mod requested_settings;
mod restarts;
mod routing;
mod sick_hosts;
mod successors;

use crate::test_lab::{DOCKER, ProcessOutput, TestLab, assert_contains};
use crate::waiting::wait_for_eq;

const IDLE: &str = "--stop-timeout 0 arpanet2-lab sleep 600";
const HOSTS: [&str; 3] = ["node1", "node2", "node3"];

/// Three nodes. Scripts get `docker` with the context that the join has written.
struct Cluster(TestLab);

impl Cluster {
    fn start() -> Self {
        Self::with(TestLab::start_with_docker(3))
    }

    fn with(lab: TestLab) -> Self {
        let cluster = Self(lab);
        cluster.0.create_cluster();
        for host in HOSTS {
            cluster.wait_for_engines(host, 3);
        }
        cluster
    }

    #[track_caller]
    fn wait_for_engines(&self, host: &str, count: usize) {
        let engines = || self.sh(host, "docker info").matches(", Docker ").count();
        wait_for_eq(count, engines);
    }

    fn try_sh(&self, host: &str, script: &str) -> ProcessOutput {
        let script =
            format!("set -e; docker() {{ {DOCKER} --context arpanet2 \"$@\"; }}; {script}");
        self.0
            .try_run_args(host, &["timeout", "60", "sh", "-c", &script])
    }

    #[track_caller]
    fn sh(&self, host: &str, script: &str) -> String {
        let output = self.try_sh(host, script);
        assert!(output.is_success(), "{host}: {script}: {output:?}");
        output.out
    }

    #[track_caller]
    fn refuses(&self, host: &str, script: &str, texts: &[&str]) {
        let output = self.try_sh(host, script);
        assert!(!output.is_success(), "{host}: {script}: {output:?}");
        assert_contains(&output.err, texts);
    }

    /// Starts an idle container, and returns its node.
    #[track_caller]
    fn run(&self, host: &str, name: &str, options: &str) -> String {
        let inspect = format!("docker inspect -f {{{{.Node.Name}}}} {name}");
        let run = format!("docker run -d --name {name} {options} {IDLE} >/dev/null");
        self.sh(host, &format!("{run}; {inspect}"))
    }

    /// Returns the output of a command of the Docker client for each engine.
    fn on_engines(&self, line: &str) -> [String; 3] {
        HOSTS.map(|host| self.0.docker(host, line))
    }
}
