//! The hosts of one test, and `arpanet2` on them, as an operator runs it.
//!
//! [`TestLab`] starts the hosts, if necessary with Docker, Consul or weave. Its methods `run`, `shell`, `docker` and `arpanet2` run
//! a command that must succeed, and return its output. Those that start with `try_` return the exit code, too.

use std::fs::Permissions;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Output;
use std::sync::Arc;
use std::thread;

use arpanet_client::NodeClient;
use arpanet_consul::agent::find_program;
use arpanet_core::Deployments;
use arpanet_core::deployment::{Applied, ServiceSpec};
use arpanet_lab::{DockerVariant, HostSupervisorCommand, Lab, LabConfig, StopMode};
use arpanet_netlink::Namespace;
use arpanet_test_support::weave_router;
use arpanet_testkit::prerequisites;
use tempfile::TempDir;

use crate::waiting::{wait_for, wait_for_success, wait_for_text};

/// The program under test.
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_arpanet2");
/// The underlay address of `node1`, which creates the cluster.
pub(crate) const SEED: &str = "192.168.8.120";
/// Where Debian installs the Docker client.
pub(crate) const DOCKER: &str = "/usr/bin/docker";
/// A user without privileges.
const NOBODY: u32 = 65534;
/// Names the program of a real weave router.
const WEAVER_VARIABLE: &str = "ARPANET_WEAVER";

/// Connects to an address with an ordinary socket, and with one that is bound to each link. Prints the successful attempts.
const CONNECT: &str = "
import socket, sys
for link in [None] + [name for _, name in socket.if_nameindex()]:
    with socket.socket() as connection:
        connection.settimeout(0.5)
        try:
            if link:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, link.encode())
            connection.connect((sys.argv[1], int(sys.argv[2])))
            print('by', link or 'any link')
        except OSError:
            pass
";

/// The exit code and the trimmed output of a process.
#[derive(Debug)]
pub(crate) struct ProcessOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl ProcessOutput {
    pub(crate) fn is_success(&self) -> bool {
        self.code == Some(0)
    }
}

impl From<Output> for ProcessOutput {
    fn from(output: Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        Self {
            code: output.status.code(),
            out: text(&output.stdout),
            err: text(&output.stderr),
        }
    }
}

/// Returns the Consul program from `ARPANET_CONSUL` or the path.
pub(crate) fn consul_program() -> PathBuf {
    let configured = std::env::var_os("ARPANET_CONSUL").map(PathBuf::from);
    let program = configured.or_else(|| find_program("consul", &std::env::var_os("PATH")?));
    program.expect("consul on the path or in ARPANET_CONSUL")
}

/// Returns the program of the previous release.
pub(crate) fn previous_release() -> String {
    std::env::var("ARPANET_PREVIOUS").expect("ARPANET_PREVIOUS; see .ci/previous-release")
}

/// Returns the program of the second release, 0.1.1.
pub(crate) fn second_release() -> String {
    let program = std::env::var("ARPANET_SECOND_RELEASE");
    program.expect("ARPANET_SECOND_RELEASE; see .ci/previous-release")
}

/// Returns the program of the third release, 0.1.2.
pub(crate) fn third_release() -> String {
    let program = std::env::var("ARPANET_THIRD_RELEASE");
    program.expect("ARPANET_THIRD_RELEASE; see .ci/previous-release")
}

/// Returns the program of the fourth release, 0.1.3.
pub(crate) fn fourth_release() -> String {
    let program = std::env::var("ARPANET_FOURTH_RELEASE");
    program.expect("ARPANET_FOURTH_RELEASE; see .ci/previous-release")
}

/// Returns the program of a real weave router, if `ARPANET_WEAVER` is set.
pub(crate) fn weave_program() -> Option<PathBuf> {
    let program = PathBuf::from(std::env::var_os(WEAVER_VARIABLE)?);
    assert!(
        program.is_file(),
        "{WEAVER_VARIABLE}: {}",
        program.display()
    );
    Some(program)
}

/// Returns a script that creates the image `weaver:test` from an image with BusyBox. It runs a program of the host.
pub(crate) fn weave_image_script(base: &str, program: &Path) -> String {
    // The entrypoint changes to the directory that arpanet2 mounts, like the one of weave's image.
    let entrypoint = format!(
        "[\"/bin/busybox\",\"nsenter\",\"-t\",\"1\",\"-m\",\"--\",\"/bin/sh\",\"-c\",\"cd /var/lib/arpanet2/weave && exec {} \\\"$@\\\"\",\"weaver\"]",
        program.display()
    );
    format!(
        "{DOCKER} export $({DOCKER} create {base} true) | {DOCKER} import --change 'ENTRYPOINT {entrypoint}' - weaver:test && {DOCKER} rm $({DOCKER} ps -aq)"
    )
}

/// Creates a directory of the machine that containers on all hosts can write to. Their root is an ordinary user.
pub(crate) fn shared_directory() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    std::fs::set_permissions(directory.path(), Permissions::from_mode(0o777)).unwrap();
    directory
}

/// Hosts with their own network, processes and files. They are removed when this value is dropped.
#[derive(Debug)]
pub(crate) struct TestLab {
    pub(crate) hosts: Lab,
    directory: TempDir,
}

/// Starting hosts.
impl TestLab {
    /// Starts hosts without Docker.
    pub(crate) fn start(hosts: u8) -> Self {
        Self::create(hosts, None)
    }

    /// Starts hosts with a Docker engine each: that of `ARPANET_DOCKER`, or else the installed one.
    pub(crate) fn start_with_docker(hosts: u8) -> Self {
        let variant = DockerVariant::new(prerequisites::current_docker());
        Self::create(hosts, Some(variant))
    }

    /// Starts hosts with the installed Docker engine, which is 20.10 on Debian 12.
    pub(crate) fn start_with_installed_docker(hosts: u8) -> Self {
        Self::create(hosts, Some(DockerVariant::default()))
    }

    /// Starts hosts with the Docker engine of `ARPANET_DOCKER`.
    pub(crate) fn start_with_current_docker(hosts: u8) -> Self {
        let variant = DockerVariant::new(Some(prerequisites::current_docker().unwrap()));
        Self::create(hosts, Some(variant))
    }

    /// Starts hosts with the Docker engine of `ARPANET_DOCKER` and the containerd image store.
    pub(crate) fn start_with_containerd_image_store(hosts: u8) -> Self {
        let variant = DockerVariant::new(Some(prerequisites::current_docker().unwrap()));
        Self::create(hosts, Some(variant.with_containerd_image_store()))
    }

    /// Starts `node1` with the installed Docker engine, `node2` with that of `ARPANET_DOCKER`, and `node3` with its containerd image store.
    pub(crate) fn start_with_mixed_docker() -> Self {
        let current = DockerVariant::new(Some(prerequisites::current_docker().unwrap()));
        Self::create_with(3, |config| {
            config
                .docker(true)
                .host_docker_variant("node2", current.clone())
                .host_docker_variant("node3", current.with_containerd_image_store())
        })
    }

    /// Starts hosts that are configured for service discovery by Consul.
    pub(crate) fn start_with_consul(hosts: u8) -> Self {
        let program = consul_program();
        Self::start(hosts).configure_consul(hosts, &program)
    }

    /// Starts hosts with a Docker engine each that are configured for service discovery by Consul.
    pub(crate) fn start_with_docker_and_consul(hosts: u8) -> Self {
        let program = consul_program();
        Self::start_with_docker(hosts).configure_consul(hosts, &program)
    }

    /// Starts hosts that are configured for weave, with the real router if `ARPANET_WEAVER` is set.
    pub(crate) fn start_with_weave(hosts: u8) -> Self {
        let lab = Self::start(hosts);
        lab.configure_weave(hosts, "overlay = \"weave\"", weave_program())
    }

    /// Starts hosts that are configured for the simulated weave router.
    pub(crate) fn start_with_simulated_weave(hosts: u8) -> Self {
        let lab = Self::start(hosts);
        lab.configure_weave(hosts, "overlay = \"weave\"", None)
    }

    /// Starts hosts that are configured for the classic stack: weave, Consul and Docker.
    pub(crate) fn start_with_classic_stack(hosts: u8) -> Self {
        let consul = consul_program();
        let settings = format!("stack = \"classic\"\nconsul = \"{}\"", consul.display());
        let lab = Self::start_with_docker(hosts);
        lab.configure_weave(hosts, &settings, weave_program())
    }

    /// Starts hosts that run the weave router in a container.
    pub(crate) fn start_with_weave_image(hosts: u8) -> Self {
        let lab = Self::start_with_docker(hosts);
        let lab = lab.configure_weave(hosts, "overlay = \"weave\"", None);
        for number in 1..=hosts {
            let host = format!("node{number}");
            let program =
                weave_program().unwrap_or_else(|| lab.weave_directory(&host).join("weaver"));
            lab.shell(&host, &weave_image_script("arpanet2-lab", &program));
            lab.run(&host, "sed -i /weaver/d /etc/arpanet2/config.toml");
            lab.add_settings(&host, "weave_image = \"weaver:test\"");
        }
        lab
    }

    fn create(hosts: u8, docker: Option<DockerVariant>) -> Self {
        Self::create_with(hosts, |config| {
            let config = config.docker(docker.is_some());
            config.docker_variant(docker.unwrap_or_default())
        })
    }

    fn create_with(hosts: u8, configure: impl FnOnce(LabConfig) -> LabConfig) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let supervisor = HostSupervisorCommand::new(PathBuf::from(BINARY), ["host-supervisor"]);
        let config = configure(LabConfig::new(directory.path().join("lab"), supervisor));
        Self {
            hosts: block_on(|| Lab::up(config, hosts)).unwrap(),
            directory,
        }
    }

    fn configure_consul(self, hosts: u8, program: &Path) -> Self {
        let program = program.display();
        for host in 1..=hosts {
            let settings = format!("discovery = \"consul\"\nconsul = \"{program}\"");
            self.add_settings(&format!("node{host}"), &settings);
        }
        self
    }

    fn configure_weave(self, hosts: u8, settings: &str, program: Option<PathBuf>) -> Self {
        for host in 1..=hosts {
            let host = format!("node{host}");
            let directory = self.weave_directory(&host);
            std::fs::create_dir(&directory).unwrap();
            let simulated = weave_router::install(&directory);
            let program = program.clone().unwrap_or(simulated);
            let program = program.display();
            self.add_settings(&host, &format!("{settings}\nweaver = \"{program}\""));
            // The first query creates the kernel's tables. Tests would otherwise find them after a reset.
            self.try_run(&host, "iptables -S");
            self.try_run(&host, "iptables -t nat -S");
            self.try_run(&host, "iptables -t mangle -S");
        }
        self
    }

    /// Returns the directory whose files control the simulated weave router of a host.
    pub(crate) fn weave_directory(&self, host: &str) -> PathBuf {
        self.directory.path().join(format!("weave-{host}"))
    }

    /// Adds lines to the configuration file of a host.
    pub(crate) fn add_settings(&self, host: &str, lines: &str) {
        let script = format!(
            "mkdir -p /etc/arpanet2 && printf '%s\n' '{lines}' >> /etc/arpanet2/config.toml"
        );
        self.shell(host, &script);
    }

    /// Creates the cluster: `node1` is the boot node 0.1, `node2` the server 0.2, and `node3` the client 0.14. Further hosts stay outside.
    #[track_caller]
    pub(crate) fn create_cluster(&self) {
        let joins = [("node2", "server 0.2"), ("node3", "client 0.14")];
        self.arpanet2("node1", "boot 0.1 Apples");
        let hosts = self.hosts.status().unwrap().len();
        for (host, role) in joins.iter().take(hosts - 1) {
            self.arpanet2(host, &format!("{role} Apples 0.1 {SEED}"));
        }
    }
}

/// Running commands.
impl TestLab {
    /// Runs a command on a host.
    pub(crate) fn try_run_args(&self, host: &str, args: &[&str]) -> ProcessOutput {
        self.hosts.output(host, args).unwrap().into()
    }

    #[track_caller]
    pub(crate) fn run_args(&self, host: &str, args: &[&str]) -> String {
        expect_success(host, &args.join(" "), self.try_run_args(host, args))
    }

    /// Runs a command on a host. Single spaces separate its arguments.
    pub(crate) fn try_run(&self, host: &str, line: &str) -> ProcessOutput {
        self.try_run_args(host, &line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    pub(crate) fn run(&self, host: &str, line: &str) -> String {
        expect_success(host, line, self.try_run(host, line))
    }

    /// Runs a command as a user without privileges.
    pub(crate) fn try_run_as_nobody(&self, host: &str, args: &[&str]) -> ProcessOutput {
        let command = self.hosts.command(host, NOBODY, args);
        command.unwrap().output().unwrap().into()
    }

    #[track_caller]
    pub(crate) fn shell(&self, host: &str, script: &str) -> String {
        self.run_args(host, &["sh", "-c", script])
    }

    /// Runs the Docker client on a host.
    pub(crate) fn try_docker(&self, host: &str, line: &str) -> ProcessOutput {
        let args = std::iter::once(DOCKER).chain(line.split_whitespace());
        self.try_run_args(host, &args.collect::<Vec<_>>())
    }

    #[track_caller]
    pub(crate) fn docker(&self, host: &str, line: &str) -> String {
        expect_success(host, line, self.try_docker(host, line))
    }

    /// Starts a container with the Docker client that provides a service in the network 10.1.0.0/16. It serves the files of /bin.
    #[track_caller]
    pub(crate) fn docker_run_web(&self, host: &str, name: &str, service: &str) {
        let labels = format!(
            "--label arpanet.net=10.1.0.0/16 --label arpanet.service={service} --label arpanet.port=80"
        );
        let command = "arpanet2-lab httpd -f -p 80 -h /bin";
        self.docker(host, &format!("run -d --name {name} {labels} {command}"));
    }

    /// Starts a container with the Docker client that only sleeps.
    #[track_caller]
    pub(crate) fn docker_run_idle(&self, host: &str, name: &str, options: &str) {
        let line = format!("run -d --name {name} {options} arpanet2-lab sleep 3600");
        self.docker(host, &line);
    }

    /// Creates a network of the Docker driver, and waits until all engines have it.
    #[track_caller]
    pub(crate) fn create_docker_network(&self, host: &str, name: &str, subnet: &str) {
        let create = "network create -d arpanet --ipam-driver arpanet --subnet";
        self.docker(host, &format!("{create} {subnet} {name}"));
        for host in self.hosts.status().unwrap() {
            wait_for_text(name, || self.docker(&host.name, "network ls"));
        }
    }

    /// Starts a process that provides a service in the network 10.1.0.0/16. It responds with "hello from NAME".
    #[track_caller]
    pub(crate) fn run_hello(&self, host: &str, name: &str, service: &str) {
        let options = format!("--net 10.1.0.0/16 --service {service} --port 80 --name {name}");
        self.arpanet2(host, &format!("run {options} {BINARY} hello --port 80"));
    }

    /// Runs `arpanet2 doctor`, which must have this exit code and print all these texts.
    #[track_caller]
    pub(crate) fn expect_findings(&self, host: &str, exit_code: i32, texts: &[&str]) {
        let doctor = self.try_arpanet2(host, "doctor");
        assert_eq!(doctor.code, Some(exit_code), "{doctor:?}");
        assert_contains(&doctor.out, texts);
    }

    /// Waits until a Docker container has an address that starts with this text.
    #[track_caller]
    pub(crate) fn wait_for_container_address(&self, host: &str, name: &str, prefix: &str) {
        let addresses = || self.docker(host, &format!("exec {name} ip -4 -o addr"));
        wait_for_text(&format!("inet {prefix}"), addresses);
    }

    pub(crate) fn try_arpanet2(&self, host: &str, line: &str) -> ProcessOutput {
        self.try_run(host, &format!("{BINARY} {line}"))
    }

    #[track_caller]
    pub(crate) fn arpanet2(&self, host: &str, line: &str) -> String {
        let output = self.try_arpanet2(host, line);
        let log = || self.log(host);
        assert!(output.is_success(), "{host}: {line}: {output:?}\n{}", log());
        output.out
    }

    /// Runs `arpanet2`, which must fail with this exit code, a hint, and an error that contains all these texts.
    #[track_caller]
    pub(crate) fn expect_error(&self, host: &str, line: &str, exit_code: i32, texts: &[&str]) {
        check_error(&self.try_arpanet2(host, line), line, exit_code, texts);
    }

    /// Connects to an address as a user without privileges, also through each link of the host. Returns the successful attempts.
    #[track_caller]
    pub(crate) fn connect_as_nobody(&self, host: &str, ip: &str, port: u16) -> String {
        let args = ["/usr/bin/python3", "-c", CONNECT, ip, &port.to_string()];
        expect_success(host, ip, self.try_run_as_nobody(host, &args))
    }
}

/// Reading the state of a host.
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
    fn print_warnings(&self) {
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

/// Faults.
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
        let mut command = std::process::Command::new(BINARY);
        command
            .args(["lab", "start", host])
            .env("ARPANET2_LAB_DIR", self.directory.path().join("lab"));
        expect_success(host, "lab start", command.output().unwrap().into());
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

impl Drop for TestLab {
    fn drop(&mut self) {
        if thread::panicking() {
            self.print_warnings();
        }
        let removed = block_on(|| self.hosts.down());
        match removed {
            Err(error) if thread::panicking() => eprintln!("could not remove the lab: {error}"),
            removed => removed.expect("the lab is removed"),
        }
    }
}

#[track_caller]
fn expect_success(host: &str, command: &str, output: ProcessOutput) -> String {
    assert!(output.is_success(), "{host}: {command}: {output:?}");
    output.out
}

/// Checks that a command has printed only an error, after possible warnings, with a hint and all these texts.
#[track_caller]
pub(crate) fn check_error(output: &ProcessOutput, line: &str, exit_code: i32, texts: &[&str]) {
    assert_eq!(output.code, Some(exit_code), "{line}: {output:?}");
    assert_eq!(output.out, "", "{line}: {output:?}");
    let mut lines = output
        .err
        .lines()
        .skip_while(|line| line.starts_with("warning: "));
    let is_error = lines.next().is_some_and(|line| line.starts_with("error: "));
    assert!(is_error, "{line}: {output:?}");
    assert_contains(&output.err, &[texts, &["hint: "]].concat());
}

/// Checks that a text contains all these parts.
#[track_caller]
pub(crate) fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

/// Completes a future on a new thread with its own runtime, so that tests with and without a runtime can call it.
pub(crate) fn block_on<F: Future<Output: Send>>(start: impl FnOnce() -> F + Send) -> F::Output {
    let mut output = None;
    let slot = &mut output;
    run_on_thread(Box::new(move || {
        Box::pin(async move { *slot = Some(start().await) })
    }));
    output.unwrap()
}

type BoxedFuture<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// Not generic, so that the code of the thread and of the runtime is compiled once.
fn run_on_thread<'a>(start: Box<dyn FnOnce() -> BoxedFuture<'a> + Send + 'a>) {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.unwrap().block_on(start());
    };
    thread::scope(|threads| threads.spawn(run).join()).unwrap();
}
