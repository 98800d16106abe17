//! Compares builds of arpanet2 on three hosts: idle costs, the memory of a large cluster, and the processor time of single events.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use arpanet_core::Result;
use itertools::Itertools;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{HOST_COUNT, LabHosts, time};
use crate::labs::{Labs, find_build, with_labs};
use crate::page;
use crate::report::{Machine, format_value, median};

const EVENTS: usize = 20;
const IDLE_TIME: Duration = Duration::from_secs(5);
/// Includes several reports of each node's resources.
const TRAFFIC_TIME: Duration = Duration::from_secs(60);
/// Time for all nodes to finish one event.
const EVENT_INTERVAL: Duration = Duration::from_millis(60);
const DOCKER_EVENT_INTERVAL: Duration = Duration::from_millis(200);
const DOCKER_ROUNDS: usize = 3;
/// A further host, which joins the large cluster.
const NEW_HOST: u8 = HOST_COUNT + 1;

#[derive(Debug, clap::Args)]
pub(crate) struct CostArgs {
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

/// A cluster of three members.
struct MeasuredCluster<'a> {
    hosts: &'a LabHosts,
    /// The number of objects of each kind.
    counts: [usize; 3],
    /// The process ids that the agents have outside of their hosts.
    agents: Vec<i32>,
}

impl<'a> MeasuredCluster<'a> {
    fn create(hosts: &'a LabHosts) -> Outcome<Self> {
        hosts.arpanet2(1, "boot 0.1 Apples")?;
        (2..=HOST_COUNT).try_for_each(|host| join(hosts, host))?;
        let agents = (1..=HOST_COUNT).map(|host| find_agent(hosts, host));
        Ok(Self {
            hosts,
            counts: [0; 3],
            agents: agents.collect::<Outcome<_>>()?,
        })
    }

    fn create_docker_network(&self, index: usize) -> Outcome<()> {
        let subnet = format!("10.{}.{}.0/24", 1 + index / 256, index % 256);
        let line =
            format!("network create -d arpanet --ipam-driver arpanet --subnet {subnet} d{index}");
        self.hosts.docker(host_of(index), &line).map(drop)
    }

    fn wait_for_docker_networks(&self, count: usize) -> Outcome<()> {
        let list = |host| {
            self.hosts
                .docker(host, "network ls -q --filter driver=arpanet")
        };
        for host in 1..=HOST_COUNT {
            while list(host)?.lines().count() != count {
                sleep(EVENT_INTERVAL);
            }
        }
        Ok(())
    }

    /// Returns the milliseconds of processor time that an agent needs to create and to remove a network, if `count` others exist.
    fn docker_network_costs(&self, count: usize, idle_rate: f64) -> Outcome<[f64; 2]> {
        let cost = |change: &dyn Fn(usize) -> Outcome<()>, result: usize| -> Outcome<f64> {
            let (before, started) = (self.processor_milliseconds()?, Instant::now());
            for index in count..count + EVENTS {
                change(index)?;
                sleep(DOCKER_EVENT_INTERVAL);
            }
            self.wait_for_docker_networks(result)?;
            let idle = idle_rate * started.elapsed().as_secs_f64();
            Ok((self.processor_milliseconds()? - before - idle) / EVENTS as f64)
        };
        let remove = |index| {
            self.hosts
                .docker(host_of(index), &format!("network rm d{index}"))
        };
        let (mut creations, mut removals) = (Vec::new(), Vec::new());
        for _ in 0..DOCKER_ROUNDS {
            creations.push(cost(
                &|index| self.create_docker_network(index),
                count + EVENTS,
            )?);
            removals.push(cost(&|index| remove(index).map(drop), count)?);
        }
        Ok([median(&creations), median(&removals)])
    }

    fn add(&mut self, kind: ObjectKind) -> Outcome<()> {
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
        self.hosts.arpanet2(host_of(index), &line).map(drop)
    }

    fn fill(&mut self, kind: ObjectKind, count: usize) -> Outcome<()> {
        (self.counts[kind as usize]..count).try_for_each(|_| self.add(kind))
    }

    /// Returns the mean of a value over the agents of the members.
    fn mean(&self, read: impl Fn(i32) -> Outcome<f64>) -> Outcome<f64> {
        let sum: Outcome<f64> = self.agents.iter().copied().map(read).sum();
        Ok(sum? / f64::from(HOST_COUNT))
    }

    /// Returns a field of `/proc/PID/status` in MiB.
    fn memory(&self, field: &str) -> Outcome<f64> {
        self.mean(|pid| Ok(read_field(format!("/proc/{pid}/status").into(), field)? / 1024.0))
    }

    fn processor_milliseconds(&self) -> Outcome<f64> {
        self.mean(|pid| {
            let time = clock_getcpuclockid(Pid::from_raw(pid))?.now()?;
            Ok(Duration::from(time).as_secs_f64() * 1e3)
        })
    }

    fn wakeups(&self) -> Outcome<f64> {
        self.mean(|pid| {
            let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
            threads
                .map(|thread| read_field(thread.path().join("status"), "voluntary_ctxt_switches:"))
                .sum()
        })
    }

    /// Returns the bytes that a host has received from the underlay.
    fn received_bytes(&self) -> Outcome<f64> {
        self.mean(|pid| read_field(format!("/proc/{pid}/net/dev").into(), "  eth0:"))
    }

    /// Returns the increase of a counter per second while nothing happens.
    fn idle_rate(&self, time: Duration, counter: fn(&Self) -> Outcome<f64>) -> Outcome<f64> {
        let before = counter(self)?;
        sleep(time);
        Ok((counter(self)? - before) / time.as_secs_f64())
    }

    /// Returns the milliseconds of processor time that an agent needs for a new object.
    fn event_cost(&mut self, kind: ObjectKind, idle_rate: f64) -> Outcome<f64> {
        let (before, started) = (self.processor_milliseconds()?, Instant::now());
        for _ in 0..EVENTS {
            self.add(kind)?;
            sleep(EVENT_INTERVAL);
        }
        let idle = idle_rate * started.elapsed().as_secs_f64();
        Ok((self.processor_milliseconds()? - before - idle) / EVENTS as f64)
    }
}

/// Distributes objects among the members.
fn host_of(index: usize) -> u8 {
    1 + (index % usize::from(HOST_COUNT)) as u8
}

fn join(hosts: &LabHosts, host: u8) -> Outcome<()> {
    let line = format!("server 0.{host} Apples 0.1 {}", LabHosts::ip(1));
    hosts.arpanet2(host, &line).map(drop)
}

pub(crate) fn find_agent(hosts: &LabHosts, host: u8) -> Outcome<i32> {
    let program = hosts.arpanet2.file_name().unwrap_or_default().display();
    let processes = hosts.processes(host, &[&format!("{program} agent ")])?;
    let pid = processes
        .first()
        .and_then(|it| it.file_name()?.to_str()?.parse().ok());
    pid.ok_or_else(|| Failure::new(format!("node{host} runs no agent")))
}

/// Returns 0 for a thread that has ended.
pub(crate) fn read_field(path: PathBuf, name: &str) -> Outcome<f64> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    Ok(value.unwrap_or("0").parse()?)
}

fn measure_docker(hosts: &LabHosts, sizes: &[usize]) -> Outcome<Measurements> {
    let cluster = MeasuredCluster::create(hosts)?;
    sleep(2 * IDLE_TIME);
    let idle_rate = cluster.idle_rate(IDLE_TIME, MeasuredCluster::processor_milliseconds)?;
    let mut costs = Vec::new();
    for (previous, size) in [0].iter().chain(sizes).tuple_windows() {
        (*previous..*size).try_for_each(|index| cluster.create_docker_network(index))?;
        cluster.wait_for_docker_networks(*size)?;
        sleep(IDLE_TIME);
        costs.push(cluster.docker_network_costs(*size, idle_rate)?);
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
    Ok(rows)
}

/// Also returns the processor time of an idle agent, in milliseconds per second.
fn measure_idle_and_large_cluster(hosts: &LabHosts) -> Outcome<(Measurements, f64)> {
    let mut rows = Measurements::new();
    let mut add = |name: &str, value| rows.push((name.to_owned(), value));
    let mut cluster = MeasuredCluster::create(hosts)?;
    // Tokio ends its idle threads after 10 s, and their counters disappear.
    sleep(Duration::from_secs(13));
    add(
        "idle wake-ups per second",
        cluster.idle_rate(IDLE_TIME, MeasuredCluster::wakeups)?,
    );
    let idle_rate = cluster.idle_rate(IDLE_TIME, MeasuredCluster::processor_milliseconds)?;
    add("idle CPU, ms per second", idle_rate);
    add(
        "idle traffic, bytes per second",
        cluster.idle_rate(TRAFFIC_TIME, MeasuredCluster::received_bytes)?,
    );
    cluster.fill(ObjectKind::Network, 300)?;
    cluster.fill(ObjectKind::Service, 600)?;
    sleep(IDLE_TIME);
    for (kind, field) in [("resident", "VmRSS:"), ("private", "RssAnon:")] {
        let name = format!("{kind} memory with 300 networks and 600 services, MiB");
        add(&name, cluster.memory(field)?);
    }
    add("join of that cluster, ms", time(|| join(hosts, NEW_HOST))?);
    Ok((rows, idle_rate))
}

fn measure_events(hosts: &LabHosts, sizes: &[usize], idle_rate: f64) -> Outcome<Measurements> {
    let mut cluster = MeasuredCluster::create(hosts)?;
    let kinds = [
        ObjectKind::Network,
        ObjectKind::Service,
        ObjectKind::Container,
    ];
    let mut rows = kinds.map(|_| Measurements::new());
    for size in sizes {
        kinds
            .iter()
            .try_for_each(|kind| cluster.fill(*kind, *size))?;
        sleep(IDLE_TIME);
        for kind in kinds {
            let name = format!("new {kind:?} with {size} of each").to_lowercase();
            let cost = cluster.event_cost(kind, idle_rate)?;
            rows[kind as usize].push((format!("{name}, ms of CPU"), cost));
        }
    }
    Ok(rows.concat())
}

async fn measure(labs: &mut Labs, program: &Path, args: &CostArgs) -> Result<Measurements> {
    let program = &find_build(program)?;
    let mut rows = Measurements::new();
    if !args.only_docker {
        let idle = labs.measure_build(program, NEW_HOST, false, measure_idle_and_large_cluster);
        let ((idle_rows, idle_rate), sizes) = (idle.await?, args.sizes.clone());
        rows.extend(idle_rows);
        let events = move |hosts: &LabHosts| measure_events(hosts, &sizes, idle_rate);
        rows.extend(
            labs.measure_build(program, HOST_COUNT, false, events)
                .await?,
        );
    }
    let sizes = args.docker_sizes.clone();
    let docker = move |hosts: &LabHosts| measure_docker(hosts, &sizes);
    rows.extend(
        labs.measure_build(program, HOST_COUNT, true, docker)
            .await?,
    );
    Ok(rows)
}

/// Prints a table with one column per program.
pub(crate) async fn run(args: CostArgs) -> Result<()> {
    let (machine, mut columns) = (Machine::detect(), Vec::new());
    for program in &args.programs {
        columns.push(with_labs(async |labs| measure(labs, program, &args).await).await?);
    }
    let programs = args.programs.iter().map(|program| program.display());
    let mut table = format!("| | {} |\n", programs.format(" | "));
    table += &format!("| --- |{}\n", " ---: |".repeat(columns.len()));
    for (row, (name, _)) in columns[0].iter().enumerate() {
        let values = columns.iter().map(|column| format_value(column[row].1));
        table += &format!("| {name} | {} |\n", values.format(" | "));
    }
    table += &format!("\nMachine: {machine}.\n");
    page::print_and_replace_section(args.page.as_deref(), "costs", &table)
}
