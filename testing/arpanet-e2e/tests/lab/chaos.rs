//! Random faults of four hosts: disconnected and lossy networks, killed and suspended agents, power failures, a full disk, and wrong
//! clocks. Meanwhile, services and containers come and go.
//!
//! After each round, all faults except wrong clocks are removed. All nodes must then agree with each other and with the successful
//! commands. Then one node fails, and its services must leave DNS. At the end, `reset` must restore each host.
//!
//! The seed determines the sequence of actions ([`plan`]), but not their exact timing. `ARPANET_CHAOS_LAB=SEED:STEPS` repeats a run,
//! and `just chaos-lab` starts a long one. If `ARPANET_OTHER` names another build of `arpanet2`, node2 and node4 alternate between
//! both. Clocks change only with Debian's package libfaketime, and only without Docker engines.

mod clocks;
mod comparison;
mod faulty_network;
mod plan;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use arpanet_node::settings::RuntimeKind;
use arpanet_testkit::waiting::pause_polling;

use self::clocks::HostClocks;
use self::comparison::{
    ExpectedState, HostView, WEB_SERVICE, claimant_name, container_name, contested_address,
    differences, dns_names, service_name,
};
use self::faulty_network::FaultyNetwork;
use self::plan::{Action, ChaosPlan, HOSTS, NODES, Round, SMALL_DISK_HOST};
use self::secrets::{contains_secret, secrets_in};
use crate::footprint::HostFootprint;
use crate::observation::{catalog, in_parallel, query_dns, query_status, router_links};
use crate::test_lab::{BINARY, SEED, TestLab};

const STATE: &str = "/var/lib/arpanet2";
const PASSWORD: &str = "Apples-and-nothing-else";
/// The command of all containers. No other process of a host has these arguments.
const CONTAINER_COMMAND: &str = "sleep 98765";

/// Time limits on an idle machine, until the cluster has recovered, and until a failed node is detected.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(3);
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Multiplies the time limits on machines that run several tests, with a build that is not optimized.
const LOAD_FACTOR: u32 = 5;

/// Seed and number of steps of the short runs. They contain nearly all kinds of actions.
const SHORT_RUN: (u64, usize) = (99_510, 18);
const SHORT_RUN_WITH_DOCKER: (u64, usize) = (44, 12);
const LONG_RUN: (u64, usize) = (1, 60);

#[arpanet_live::needs(root, faketime)]
#[test]
fn hosts_recover_from_random_faults() {
    run_chaos(RuntimeKind::Process, SHORT_RUN, LOAD_FACTOR);
}

#[arpanet_live::needs(docker)]
#[test]
fn engines_recover_from_random_faults() {
    run_chaos(RuntimeKind::Docker, SHORT_RUN_WITH_DOCKER, LOAD_FACTOR);
}

#[test]
#[ignore = "needs an idle machine for minutes: just chaos-lab"]
fn hosts_recover_within_three_seconds() {
    run_chaos(RuntimeKind::Process, LONG_RUN, 1);
}

/// Returns seed and number of steps from `ARPANET_CHAOS_LAB`.
fn configured_run() -> Option<(u64, usize)> {
    let run = std::env::var("ARPANET_CHAOS_LAB").ok()?;
    let (seed, steps) = run.split_once(':').expect("ARPANET_CHAOS_LAB=SEED:STEPS");
    Some((seed.parse().unwrap(), steps.parse().unwrap()))
}

fn run_chaos(runtime: RuntimeKind, default_run: (u64, usize), load_factor: u32) {
    let has_engines = runtime == RuntimeKind::Docker;
    let (lab, clocks) = match has_engines {
        true => (TestLab::start_with_docker(HOSTS.len() as u8), None),
        false => (
            TestLab::start(HOSTS.len() as u8),
            Some(HostClocks::new(&HOSTS)),
        ),
    };
    let (seed, steps) = configured_run().unwrap_or(default_run);
    eprintln!("ARPANET_CHAOS_LAB={seed}:{steps} repeats this run");
    let plan = ChaosPlan::new(seed, steps);
    let switch = lab.hosts.switch_namespace().unwrap();
    let mut run = LabChaosRun {
        network: FaultyNetwork::new(switch, &HOSTS, seed),
        lab,
        clocks,
        expected: ExpectedState {
            has_engines,
            ..ExpectedState::default()
        },
        unpowered: BTreeSet::new(),
        stopped_agents: BTreeSet::new(),
        load_factor,
        other_build: std::env::var_os("ARPANET_OTHER").map(PathBuf::from),
        start_count: 0,
        command_output: String::new(),
    };
    // Some mounts of a host change when it is started for the second time.
    for host in HOSTS {
        run.lab.power_off(host);
        run.lab.power_on(host);
        run.start_engine(host);
    }
    let mount = format!("mkdir -p {STATE} && mount -t tmpfs -o size=4m,mode=700 none {STATE}");
    run.lab.shell(HOSTS[SMALL_DISK_HOST], &mount);
    let footprints = HOSTS.map(|host| HostFootprint::of(&run.lab, host));
    run.create_cluster();
    for (number, round) in plan.rounds.iter().enumerate() {
        eprintln!("round {number}");
        run.run_round(round);
    }
    run.check_secrets();
    for host in &plan.rounds.last().unwrap().start_order {
        run.arpanet2(*host, "reset --yes");
    }
    for (host, footprint) in HOSTS.into_iter().zip(&footprints) {
        footprint.assert_unchanged(&run.lab, host);
        let processes = run.lab.run(host, "ps -e -o args=");
        assert!(
            !processes.contains(CONTAINER_COMMAND),
            "{host}: {processes}"
        );
    }
}

/// The state of a run. Hosts are indexes of [`HOSTS`].
struct LabChaosRun {
    // Dropped before the lab, whose namespace contains its device.
    network: FaultyNetwork,
    lab: TestLab,
    clocks: Option<HostClocks>,
    expected: ExpectedState,
    unpowered: BTreeSet<usize>,
    /// Hosts that have power, but no agent.
    stopped_agents: BTreeSet<usize>,
    load_factor: u32,
    other_build: Option<PathBuf>,
    /// Selects the build for the next start.
    start_count: usize,
    /// The output of all commands.
    command_output: String,
}

impl LabChaosRun {
    /// Returns whether the command has succeeded. Prints its output otherwise.
    fn try_arpanet2(&mut self, host: usize, line: &str) -> bool {
        let uses_other_build = host % 2 == 1 && self.start_count % 2 == 1;
        let other_build = self.other_build.as_ref().filter(|_| uses_other_build);
        let program = other_build.map_or(BINARY.to_owned(), |path| path.display().to_string());
        let mut command = format!("{program} {line}");
        if let Some(clocks) = &self.clocks {
            command = format!("{} {command}", clocks.command_prefix(HOSTS[host]));
        }
        let output = self.lab.try_run(HOSTS[host], &command);
        self.command_output += &output.out;
        self.command_output += &output.err;
        if !output.is_success() {
            eprintln!("{}: {line}: {output:?}", HOSTS[host]);
        }
        output.is_success()
    }

    fn arpanet2(&mut self, host: usize, line: &str) {
        let is_success = self.try_arpanet2(host, line);
        assert!(is_success, "{line}: {}", self.lab.log(HOSTS[host]));
    }

    fn create_cluster(&mut self) {
        self.arpanet2(0, &format!("boot 0.1 {PASSWORD}"));
        for (host, role) in [(1, "server"), (2, "client"), (3, "server")] {
            let join = format!("{role} {} {PASSWORD} 0.1 {SEED}", NODES[host]);
            self.arpanet2(host, &join);
        }
        for host in 0..HOSTS.len() {
            self.toggle_service(host, 0);
            self.toggle_container(host, 0);
        }
        self.wait_for_agreement(Instant::now(), RECOVERY_TIMEOUT);
    }

    fn run_round(&mut self, round: &Round) {
        for step in &round.steps {
            eprintln!("{:?}", step.action);
            self.perform(step.action);
            thread::sleep(step.pause);
        }
        let recovered = self.remove_faults(&round.start_order);
        self.wait_for_agreement(recovered, RECOVERY_TIMEOUT);
        self.remove_claimants();

        eprintln!("{:?}", round.failure);
        let failed = Instant::now();
        self.perform(round.failure);
        let mut down = self.unpowered.union(&self.stopped_agents);
        self.expected.failed_host = Some(*down.next().unwrap());
        self.wait_for_agreement(failed, DETECTION_TIMEOUT);
        self.expected.failed_host = None;
        let recovered = self.remove_faults(&round.start_order);
        self.wait_for_agreement(recovered, RECOVERY_TIMEOUT);
    }

    fn has_agent(&self, host: usize) -> bool {
        !self.unpowered.contains(&host) && !self.stopped_agents.contains(&host)
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Disconnect(host) => self.lab.cut(HOSTS[host]),
            Action::DisconnectPair(host, other) => self.lab.cut_between(HOSTS[host], HOSTS[other]),
            Action::BlockDirection { from, to } => {
                let to = Ipv4Addr::new(192, 168, 8, 120 + u8::try_from(to).unwrap());
                self.network.block_direction(HOSTS[from], to);
            }
            Action::DegradeNetwork {
                loss_percent,
                max_delay_ms,
            } => {
                let max_delay = Duration::from_millis(max_delay_ms.into());
                self.network.degrade(loss_percent, max_delay);
            }
            Action::HealNetwork => self.heal_network(),
            Action::KillAgent(host) if self.has_agent(host) => {
                self.lab.kill_agent(HOSTS[host]);
                self.stopped_agents.insert(host);
            }
            Action::KillAllAgents => {
                for host in 0..HOSTS.len() {
                    self.perform(Action::KillAgent(host));
                }
            }
            Action::SuspendAgent(host, duration) if self.has_agent(host) => {
                let pid = "$(cat /run/arpanet2/agent.lock)";
                self.lab.shell(HOSTS[host], &format!("kill -STOP {pid}"));
                thread::sleep(duration);
                self.lab.shell(HOSTS[host], &format!("kill -CONT {pid}"));
            }
            Action::StopAgent(host) if self.has_agent(host) => {
                let is_stopped = self.try_arpanet2(host, "stop");
                self.stopped_agents.extend(is_stopped.then_some(host));
            }
            Action::PowerOff(host) => {
                self.lab.power_off(HOSTS[host]);
                self.stopped_agents.remove(&host);
                self.unpowered.insert(host);
            }
            Action::KillEngine(host)
                if self.expected.has_engines && !self.unpowered.contains(&host) =>
            {
                self.lab.kill_docker(HOSTS[host]);
            }
            Action::Start(host) => self.start(host),
            Action::FillDisk => {
                // Fails when the disk is full.
                let fill = format!("dd if=/dev/zero of={STATE}/filler bs=4k || true");
                self.lab.shell(HOSTS[SMALL_DISK_HOST], &fill);
            }
            Action::ToggleService(host, slot) if self.has_agent(host) => {
                self.toggle_service(host, slot);
            }
            Action::ToggleContainer(host, slot) if self.has_agent(host) => {
                self.toggle_container(host, slot);
            }
            Action::ClaimAddress {
                first,
                second,
                address,
            } => {
                for host in [first, second] {
                    if self.has_agent(host) {
                        self.claim_address(host, address);
                    }
                }
            }
            Action::RotateKey(host) if self.has_agent(host) => {
                self.try_arpanet2(host, "rekey");
            }
            Action::SetClock(host, difference) => {
                if let Some(clocks) = &self.clocks {
                    clocks.set(HOSTS[host], difference);
                }
            }
            _ => {}
        }
    }

    fn heal_network(&self) {
        self.lab.heal();
        self.network.heal();
    }

    /// Does nothing without Docker, or if the engine runs.
    fn start_engine(&self, host: &str) {
        if self.expected.has_engines {
            self.lab.start_docker(host);
        }
    }

    /// Starts everything on a host that does not run. The agent can fail while the host is disconnected or its disk is full.
    fn start(&mut self, host: usize) {
        if self.unpowered.remove(&host) {
            self.lab.power_on(HOSTS[host]);
            self.stopped_agents.insert(host);
        }
        self.start_engine(HOSTS[host]);
        if self.stopped_agents.contains(&host) {
            self.start_count += 1;
            if self.try_arpanet2(host, "start") {
                self.stopped_agents.remove(&host);
            }
        }
    }

    fn toggle_service(&mut self, host: usize, slot: usize) {
        let name = service_name(host, slot);
        if self.expected.services.contains(&(host, slot)) {
            if self.try_arpanet2(host, &format!("deregister {name}")) {
                self.expected.services.remove(&(host, slot));
            }
        } else {
            let register = format!("register {name} --port 80 --id {name}");
            if self.try_arpanet2(host, &register) {
                self.expected.services.insert((host, slot));
            }
        }
    }

    fn toggle_container(&mut self, host: usize, slot: usize) {
        let name = container_name(host, slot);
        if self.expected.containers.contains(&(host, slot)) {
            if self.try_arpanet2(host, &format!("rm -f {name}")) {
                self.expected.containers.remove(&(host, slot));
            }
        } else if self.run_container(host, &name, "10.1.0.0/16") {
            self.expected.containers.insert((host, slot));
        }
    }

    fn claim_address(&mut self, host: usize, address: usize) {
        let claims = self.expected.claims.entry(address).or_default();
        if !claims.contains(&host) {
            let net = format!("{}/16", contested_address(address));
            if self.run_container(host, &claimant_name(host, address), &net) {
                let claims = self.expected.claims.entry(address).or_default();
                claims.insert(host);
            }
        }
    }

    /// Returns whether the container was started.
    fn run_container(&mut self, host: usize, name: &str, net: &str) -> bool {
        let image = match self.expected.has_engines {
            true => "--image arpanet2-lab ",
            false => "",
        };
        let run = format!(
            "run {image}--net {net} --service {WEB_SERVICE} --port 80 --restart always --name {name} -- {CONTAINER_COMMAND}"
        );
        self.try_arpanet2(host, &run)
    }

    /// Removes all containers with contested addresses, including those that have lost their address.
    fn remove_claimants(&mut self) {
        for (address, hosts) in std::mem::take(&mut self.expected.claims) {
            for host in hosts {
                self.arpanet2(host, &format!("rm -f {}", claimant_name(host, address)));
            }
        }
    }

    /// Removes all faults except wrong clocks, and returns the time when everything ran again.
    fn remove_faults(&mut self, start_order: &[usize]) -> Instant {
        self.heal_network();
        let remove_filler = format!("rm -f {STATE}/filler");
        self.lab.shell(HOSTS[SMALL_DISK_HOST], &remove_filler);
        for host in start_order {
            self.start(*host);
            let name = HOSTS[*host];
            assert!(self.has_agent(*host), "{name}: {}", self.lab.log(name));
        }
        Instant::now()
    }

    /// Waits until the views of all running nodes are as expected.
    fn wait_for_agreement(&self, since: Instant, timeout: Duration) {
        let timeout = timeout * self.load_factor;
        loop {
            let queried = Instant::now();
            let lines = match self.query_views() {
                Ok(views) => differences(&self.expected, &views),
                Err(error) => vec![error],
            };
            if lines.is_empty() {
                eprintln!("all nodes agree within {:.2?}", queried - since);
                return;
            }
            if queried - since > timeout {
                eprintln!("{:?}", self.expected);
                for host in (0..HOSTS.len()).filter(|host| !self.unpowered.contains(host)) {
                    eprintln!("{}: {}", HOSTS[host], self.lab.log(HOSTS[host]));
                    if self.expected.has_engines {
                        eprintln!("{:?}", self.lab.try_docker(HOSTS[host], "ps -a"));
                    }
                }
                panic!("the nodes differ after {timeout:?}:\n{}", lines.join("\n"));
            }
            pause_polling(queried - since);
        }
    }

    /// Queries all running nodes at the same time.
    fn query_views(&self) -> Result<BTreeMap<usize, HostView>, String> {
        let hosts = (0..HOSTS.len()).filter(|host| self.has_agent(*host));
        in_parallel(hosts, |host| Ok((host, query_view(&self.lab, host)?)))
    }

    /// Checks that no command, log or process list contains the password or a secret of the state files.
    fn check_secrets(&self) {
        for host in HOSTS {
            let script = format!("cat {STATE}/agent.log*; ps -e -o args=");
            let text = self.lab.shell(host, &script) + &self.command_output;
            for file in ["node.json", "identity.json"] {
                let state = self.lab.run(host, &format!("cat {STATE}/{file}"));
                let secrets = secrets_in(&serde_json::from_str(&state).unwrap());
                assert!(!secrets.is_empty(), "{host}: {file} contains no secrets");
                for secret in secrets {
                    assert!(!contains_secret(&text, &secret), "{host}: {file}");
                }
            }
            assert!(!text.contains(PASSWORD), "{host}: password");
        }
    }
}

fn query_view(lab: &TestLab, host: usize) -> Result<HostView, String> {
    let status = query_status(lab, HOSTS[host])?;
    let nodes = status.nodes.iter().map(|node| {
        let identity = format!("{} {}", node.name, node.role);
        (node.address.to_string(), (identity, node.state.to_string()))
    });
    Ok(HostView {
        key: (status.key != 0).then_some(status.key),
        nodes: nodes.collect(),
        catalog: catalog(&status),
        dns: query_dns(lab, HOSTS[host], NODES[host], dns_names())?,
        links: router_links(lab, HOSTS[host])?,
    })
}
