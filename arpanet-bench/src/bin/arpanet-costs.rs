//! Compares builds of arpanet2 on three simulated hosts: idle costs, the memory of a large cluster, and the processor time of single events.
//!
//! `arpanet-costs PROGRAM...` needs root and Docker, and prints a table with one column per program.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

#[path = "../page.rs"]
mod page;

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use arpanet_cli::block_on;
use arpanet_lab::{HostSupervisorCommand, Lab, LabConfig};
use arpanet_netlink::Namespace;
use clap::Parser;
use itertools::Itertools;
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
const EVENTS: usize = 20;
const IDLE_TIME: Duration = Duration::from_secs(5);
/// Includes several reports of each node's resources.
const TRAFFIC_TIME: Duration = Duration::from_secs(60);
/// Time for all nodes to finish one event.
const EVENT_INTERVAL: Duration = Duration::from_millis(60);
const DOCKER_EVENT_INTERVAL: Duration = Duration::from_millis(200);
const DOCKER_ROUNDS: usize = 3;

#[derive(Debug, Parser)]
struct CostArgs {
    /// The numbers of networks, services and containers
    #[arg(long, value_delimiter = ',', default_value = "10,100,1000")]
    sizes: Vec<usize>,
    /// The numbers of Docker networks.
    #[arg(long, value_delimiter = ',', default_value = "10,300")]
    docker_sizes: Vec<usize>,
    /// Measure only the changes of Docker networks
    #[arg(long)]
    only_docker: bool,
    /// Also write the table into this page
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Builds of arpanet2
    #[arg(required = true)]
    programs: Vec<PathBuf>,
}

type Measurements = Vec<(String, f64)>;

#[derive(Debug, Clone, Copy)]
enum ObjectKind {
    Network,
    Service,
    Container,
}

/// Three members, and a fourth host that can join. Dropping it removes the hosts.
struct MeasuredCluster {
    lab: Lab,
    program: PathBuf,
    /// The number of objects of each kind.
    counts: [usize; 3],
    agents: [i32; 3],
}

impl MeasuredCluster {
    fn start(program: PathBuf, has_docker: bool) -> Self {
        let directory = std::env::temp_dir().join(format!("arpanet-costs-{}", std::process::id()));
        let supervisor = HostSupervisorCommand::new(program.clone(), ["host-supervisor"]);
        let config = LabConfig::new(directory, supervisor).docker(has_docker);
        let lab = block_on(Lab::up(config, 4)).unwrap();
        let mut cluster = Self {
            lab,
            program,
            agents: [0; 3],
            counts: [0; 3],
        };
        cluster.run("node1", "boot 0.1 Apples");
        cluster.join(2);
        cluster.join(3);
        cluster.agents = HOSTS.map(|host| cluster.find_agent(host));
        cluster
    }

    /// Runs a command, and returns its milliseconds.
    fn run(&self, host: &str, line: &str) -> f64 {
        let arguments = [self.program.to_str().unwrap()]
            .into_iter()
            .chain(line.split(' '))
            .collect_vec();
        let started = Instant::now();
        let output = self.lab.output(host, &arguments).unwrap();
        assert!(output.status.success(), "{host}: {line}: {output:?}");
        started.elapsed().as_secs_f64() * 1e3
    }

    fn docker(&self, host: &str, line: &str) -> String {
        let arguments = ["docker"].into_iter().chain(line.split(' ')).collect_vec();
        let output = self.lab.output(host, &arguments).unwrap();
        assert!(output.status.success(), "{host}: {line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn create_docker_network(&self, index: usize) {
        let subnet = format!("10.{}.{}.0/24", 1 + index / 256, index % 256);
        let line =
            format!("network create -d arpanet --ipam-driver arpanet --subnet {subnet} d{index}");
        self.docker(HOSTS[index % HOSTS.len()], &line);
    }

    fn wait_for_docker_networks(&self, count: usize) {
        let listed = |host| {
            self.docker(host, "network ls -q --filter driver=arpanet")
                .lines()
                .count()
        };
        while HOSTS.into_iter().any(|host| listed(host) != count) {
            sleep(EVENT_INTERVAL);
        }
    }

    /// Returns the milliseconds of processor time that an agent needs to create and to remove a network, if `count` others exist.
    fn docker_network_costs(&self, count: usize, idle_rate: f64) -> [f64; 2] {
        let cost = |change: &dyn Fn(usize), result: usize| {
            let (before, started) = (self.processor_milliseconds(), Instant::now());
            for index in count..count + EVENTS {
                change(index);
                sleep(DOCKER_EVENT_INTERVAL);
            }
            self.wait_for_docker_networks(result);
            let idle = idle_rate * started.elapsed().as_secs_f64();
            (self.processor_milliseconds() - before - idle) / EVENTS as f64
        };
        let remove =
            |index| drop(self.docker(HOSTS[index % HOSTS.len()], &format!("network rm d{index}")));
        let rounds = (0..DOCKER_ROUNDS).map(|_| {
            [
                cost(&|index| self.create_docker_network(index), count + EVENTS),
                cost(&remove, count),
            ]
        });
        let rounds = rounds.collect_vec();
        [0, 1].map(|change| median(rounds.iter().map(|costs| costs[change])))
    }

    fn join(&self, number: u8) -> f64 {
        self.run(
            &format!("node{number}"),
            &format!("server 0.{number} Apples 0.1 192.168.8.120"),
        )
    }

    fn create(&mut self, kind: ObjectKind) {
        let index = self.counts[kind as usize];
        self.counts[kind as usize] += 1;
        let line = match kind {
            ObjectKind::Network => format!(
                "networks create n{index} 10.{}.{}.0/24",
                1 + index % 240,
                index / 240
            ),
            ObjectKind::Service => format!("register s{index} --port 80"),
            ObjectKind::Container => format!("run --name c{index} --net n{} sleep 1h", index % 10),
        };
        self.run(HOSTS[index % HOSTS.len()], &line);
    }

    fn fill(&mut self, kind: ObjectKind, count: usize) {
        while self.counts[kind as usize] < count {
            self.create(kind);
        }
    }

    /// Returns the mean of a value over the agents of the members.
    fn mean(&self, read: impl Fn(i32) -> f64) -> f64 {
        self.agents.iter().copied().map(read).sum::<f64>() / HOSTS.len() as f64
    }

    /// Finds the process id that an agent has outside of its host.
    fn find_agent(&self, host: &str) -> i32 {
        let namespace = self.lab.namespace(host).unwrap();
        let is_agent = |pid: &i32| {
            fs::read_to_string(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.contains("\0agent\0"))
                && Namespace::open(format!("/proc/{pid}/ns/net"))
                    .is_ok_and(|other| other.same_as(&namespace))
        };
        let processes = fs::read_dir("/proc").unwrap().flatten();
        processes
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .find(is_agent)
            .unwrap()
    }

    /// Returns a field of `/proc/PID/status` in MiB.
    fn memory(&self, field: &str) -> f64 {
        self.mean(|pid| read_field(format!("/proc/{pid}/status").into(), field) / 1024.0)
    }

    fn processor_milliseconds(&self) -> f64 {
        self.mean(|pid| {
            let time = clock_getcpuclockid(Pid::from_raw(pid))
                .and_then(ClockId::now)
                .unwrap();
            Duration::from(time).as_secs_f64() * 1e3
        })
    }

    fn wakeups(&self) -> f64 {
        self.mean(|pid| {
            let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
            threads
                .map(|thread| read_field(thread.path().join("status"), "voluntary_ctxt_switches:"))
                .sum()
        })
    }

    /// Returns the bytes that a host has received from the underlay.
    fn received_bytes(&self) -> f64 {
        self.mean(|pid| read_field(format!("/proc/{pid}/net/dev").into(), "  eth0:"))
    }

    /// Returns the increase of a counter per second while nothing happens.
    fn idle_rate(&self, time: Duration, counter: impl Fn(&Self) -> f64) -> f64 {
        let before = counter(self);
        sleep(time);
        (counter(self) - before) / time.as_secs_f64()
    }

    /// Returns the milliseconds of processor time that an agent needs for a new object.
    fn event_cost(&mut self, kind: ObjectKind, idle_rate: f64) -> f64 {
        let (before, started) = (self.processor_milliseconds(), Instant::now());
        for _ in 0..EVENTS {
            self.create(kind);
            sleep(EVENT_INTERVAL);
        }
        (self.processor_milliseconds() - before - idle_rate * started.elapsed().as_secs_f64())
            / EVENTS as f64
    }
}

impl Drop for MeasuredCluster {
    fn drop(&mut self) {
        block_on(self.lab.down()).unwrap();
    }
}

fn read_field(path: PathBuf, name: &str) -> f64 {
    let text = fs::read_to_string(path).unwrap_or_default();
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    value.map_or(0.0, |value| value.parse().unwrap())
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let sorted = values.sorted_by(f64::total_cmp).collect_vec();
    sorted[sorted.len() / 2]
}

fn measure_docker(program: PathBuf, sizes: &[usize]) -> Measurements {
    let cluster = MeasuredCluster::start(program, true);
    sleep(2 * IDLE_TIME);
    let idle_rate = cluster.idle_rate(IDLE_TIME, MeasuredCluster::processor_milliseconds);
    let mut costs = Vec::new();
    for (previous, size) in [0].iter().chain(sizes).tuple_windows() {
        (*previous..*size).for_each(|index| cluster.create_docker_network(index));
        cluster.wait_for_docker_networks(*size);
        sleep(IDLE_TIME);
        costs.push(cluster.docker_network_costs(*size, idle_rate));
    }
    let mut rows = Measurements::new();
    for (index, change) in ["new", "removed"].into_iter().enumerate() {
        for (size, costs) in sizes.iter().zip(&costs) {
            rows.push((
                format!("{change} Docker network with {size}, ms of CPU"),
                costs[index],
            ));
        }
        let ratio = costs[costs.len() - 1][index] / costs[0][index];
        rows.push((
            format!("{change} Docker network, ratio of the largest to the smallest size"),
            ratio,
        ));
    }
    rows
}

fn measure(program: PathBuf, sizes: &[usize]) -> Measurements {
    let mut rows = Measurements::new();
    let mut add = |name: &str, value| rows.push((name.to_owned(), value));
    let mut cluster = MeasuredCluster::start(program.clone(), false);
    // Tokio ends its idle threads after 10 s, and their counters disappear.
    sleep(Duration::from_secs(13));
    add(
        "idle wake-ups per second",
        cluster.idle_rate(IDLE_TIME, MeasuredCluster::wakeups),
    );
    let idle_rate = cluster.idle_rate(IDLE_TIME, MeasuredCluster::processor_milliseconds);
    add("idle CPU, ms per second", idle_rate);
    add(
        "idle traffic, bytes per second",
        cluster.idle_rate(TRAFFIC_TIME, MeasuredCluster::received_bytes),
    );
    cluster.fill(ObjectKind::Network, 300);
    cluster.fill(ObjectKind::Service, 600);
    sleep(IDLE_TIME);
    for (kind, field) in [("resident", "VmRSS:"), ("private", "RssAnon:")] {
        let name = format!("{kind} memory with 300 networks and 600 services, MiB");
        add(&name, cluster.memory(field));
    }
    add("join of that cluster, ms", cluster.join(4));
    drop(cluster);

    let mut cluster = MeasuredCluster::start(program, false);
    let kinds = [
        ObjectKind::Network,
        ObjectKind::Service,
        ObjectKind::Container,
    ];
    let mut events = Vec::new();
    for size in sizes {
        kinds.iter().for_each(|kind| cluster.fill(*kind, *size));
        sleep(IDLE_TIME);
        for kind in kinds {
            let name = format!("new {kind:?} with {size} of each").to_lowercase();
            events.push((
                kind as usize,
                format!("{name}, ms of CPU"),
                cluster.event_cost(kind, idle_rate),
            ));
        }
    }
    events.sort_by_key(|(kind, ..)| *kind);
    events.iter().for_each(|(_, name, value)| add(name, *value));
    rows
}

fn main() {
    let args = CostArgs::parse();
    let columns = args
        .programs
        .iter()
        .map(|program| {
            let program = program.canonicalize().unwrap();
            let mut rows = match args.only_docker {
                true => Measurements::new(),
                false => measure(program.clone(), &args.sizes),
            };
            rows.extend(measure_docker(program, &args.docker_sizes));
            rows
        })
        .collect_vec();
    let programs = args.programs.iter().map(|program| program.display());
    let mut table = format!("| | {} |\n", programs.format(" | "));
    table += &format!("| --- |{}\n", " ---: |".repeat(columns.len()));
    for (row, (name, _)) in columns[0].iter().enumerate() {
        let values = columns.iter().map(|column| column[row].1);
        table += &format!("| {name} | {:.2} |\n", values.format(" | "));
    }
    print!("{table}");
    if let Some(path) = args.page {
        page::replace_section(&path, "costs", &table).unwrap();
    }
}
