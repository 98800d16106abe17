//! Reads the state of a host.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arpanet_client::NodeClient;
use arpanet_core::Deployments;
use arpanet_core::deployment::{Applied, ServiceSpec};
use arpanet_netlink::Namespace;

use super::{TestLab, block_on};
use crate::waiting::{wait_for, wait_for_success};

impl TestLab {
    pub(crate) fn host_path(&self, host: &str, path: &Path) -> PathBuf {
        self.hosts.host_path(host, path).unwrap()
    }

    /// Returns the service API of a host's agent.
    pub(crate) fn deployments(&self, host: &str) -> Arc<dyn Deployments> {
        let socket = self.host_path(host, Path::new("/run/arpanet2/agent.sock"));
        NodeClient::new(socket).unwrap().deployments()
    }

    /// Applies a spec through a host's agent, and waits for the result.
    pub(crate) fn apply(&self, host: &str, spec: &ServiceSpec) -> arpanet_core::Result<Applied> {
        let deployments = self.deployments(host);
        block_on(|| async { deployments.apply(spec).await?.finished().await })
    }

    pub(crate) fn namespace(&self, host: &str) -> Namespace {
        self.hosts.namespace(host).unwrap()
    }

    /// Returns the network namespace of a running Docker container.
    pub(crate) fn container_namespace(&self, host: &str, container: &str) -> Namespace {
        let id = self.docker(host, &format!("inspect -f {{{{.Id}}}} {container}"));
        // The engine's process ids are those of the host's namespace.
        let is_init = |process: &Path| {
            let read = |file: &str| std::fs::read_to_string(process.join(file)).unwrap_or_default();
            let status = read("status");
            let pids = status.lines().find(|line| line.starts_with("NSpid:"));
            pids.is_some_and(|pids| pids.ends_with("\t1")) && read("cgroup").contains(&id)
        };
        let mut processes = std::fs::read_dir("/proc").unwrap().flatten();
        let process = processes.find(|process| is_init(&process.path()));
        let process = process.unwrap_or_else(|| panic!("{container} does not run on {host}"));
        Namespace::open(process.path().join("ns/net")).unwrap()
    }

    /// Returns the address of a container in a Docker network.
    #[track_caller]
    pub(crate) fn container_ip(&self, host: &str, container: &str, network: &str) -> String {
        let format = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
        self.docker(host, &format!("inspect -f {format} {container}"))
    }

    /// Returns the names of the driver's networks on an engine, one per line.
    pub(crate) fn docker_networks(&self, host: &str) -> String {
        self.docker(
            host,
            "network ls --filter driver=arpanet --format {{.Name}}",
        )
    }

    /// Returns the last lines of the agent's log.
    pub(crate) fn log(&self, host: &str) -> String {
        self.try_run(host, "tail -n 40 /var/lib/arpanet2/agent.log")
            .out
    }

    /// Prints the last warnings of each agent, and the nodes that it has declared down. The logs end with the lab.
    pub(super) fn print_warnings(&self) {
        const MAX_LINES: usize = 6;
        let is_notable = |line: &&str| {
            ["WARN", "ERROR", "state=down"]
                .iter()
                .any(|word| line.contains(word))
        };
        for host in self.hosts.status().unwrap_or_default() {
            let Ok(path) = self
                .hosts
                .host_path(&host.name, Path::new("/var/lib/arpanet2/agent.log"))
            else {
                continue;
            };
            let log = std::fs::read_to_string(path).unwrap_or_default();
            let lines = Vec::from_iter(log.lines().filter(is_notable));
            for line in &lines[lines.len().saturating_sub(MAX_LINES)..] {
                eprintln!("{}: {line:.300}", host.name);
            }
        }
    }

    /// Returns `status --json` of a host.
    #[track_caller]
    pub(crate) fn status(&self, host: &str) -> serde_json::Value {
        serde_json::from_str(&self.arpanet2(host, "status --json")).unwrap()
    }

    /// Returns the addresses of a service in the order of the DNS response.
    pub(crate) fn resolve(&self, host: &str, service: &str) -> Vec<String> {
        let output = self.try_arpanet2(host, &format!("resolve {service}"));
        output.out.lines().map(str::to_owned).collect()
    }

    /// Waits until a service has this number of addresses, and returns them.
    #[track_caller]
    pub(crate) fn wait_for_addresses(
        &self,
        host: &str,
        service: &str,
        count: usize,
    ) -> Vec<String> {
        let mut addresses = Vec::new();
        wait_for(
            &format!("{count} addresses of {service} on {host}"),
            || {
                addresses = self.resolve(host, service);
                addresses.clone()
            },
            |addresses| addresses.len() == count,
        );
        addresses
    }

    /// Waits until an address replies to a ping from a host.
    #[track_caller]
    pub(crate) fn wait_for_ping(&self, host: &str, ip: &str) {
        wait_for_success(|| self.try_run(host, &format!("ping -c1 -W1 {ip}")));
    }

    /// Checks that `arpanet2` has left no files on a host.
    #[track_caller]
    pub(crate) fn assert_no_state(&self, host: &str) {
        let files = self.try_run(host, "ls /var/lib/arpanet2 /run/arpanet2");
        assert_eq!(files.out, "", "{host}: {files:?}");
    }
}
