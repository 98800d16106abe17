//! The costs of the same jobs on three hosts with 30 containers, and on twelve with 300.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use arpanet_lab::IMAGE;

use super::{AGENT, create_cluster, engine_process, join_all, run_client, service};
use crate::comparison::Row;
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, processor_seconds, retry};
use crate::swarm::{NETWORK, Swarm};
use crate::system::System;

/// The numbers of hosts and of containers.
pub(crate) const SIZES: [(u8, usize); 2] = [(3, 30), (12, 300)];
const IDLE_TIME: Duration = Duration::from_secs(60);
/// Time in which the work ends that follows a command.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// Time after which the nodes have compared all recipes twice.
const DEPUTY_TIME: Duration = Duration::from_secs(65);
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// The containers that one command creates.
const BATCH: usize = 30;

/// The results for one size.
#[derive(Debug)]
pub(crate) struct Costs {
    deploy: Usage,
    apply: Usage,
    exec: Usage,
    idle: Usage,
    idle_with_failover: Usage,
    /// The processor time of an idle minute in seconds, with failover and with Swarm. Only for the largest size.
    idle_seconds: Option<[f64; 2]>,
}

/// What a job has needed on all hosts together.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    engine_requests: f64,
    agent_seconds: f64,
    /// The files of the lab are in memory, so this counts all calls of write(2), also those for other descriptors.
    written_megabytes: f64,
    duration: Duration,
}

impl Usage {
    /// Subtracts what the idle hosts need in the same time, for example to probe their engines and each other.
    fn beyond(self, idle: Self) -> Self {
        let share = self.duration.div_duration_f64(idle.duration);
        Self {
            engine_requests: (self.engine_requests - idle.engine_requests * share).round(),
            agent_seconds: self.agent_seconds - idle.agent_seconds * share,
            written_megabytes: self.written_megabytes - idle.written_megabytes * share,
            duration: self.duration,
        }
    }
}

struct Meter<'a> {
    hosts: &'a LabHosts,
    /// The directories of the agents in `/proc`.
    agents: Vec<PathBuf>,
}

impl<'a> Meter<'a> {
    fn new(hosts: &'a LabHosts) -> Outcome<Self> {
        // Each host has its own process ids.
        let agent = |host| {
            let path = hosts.shell(host, &format!("echo root{AGENT}"))?;
            Ok(engine_process(hosts, host)?.join(path))
        };
        let agents = hosts.numbers().map(agent).collect::<Outcome<_>>()?;
        Ok(Self { hosts, agents })
    }

    /// An engine logs its requests only in debug mode, which costs processor time.
    fn set_logging(&self, is_on: bool) -> Outcome<()> {
        let script = format!(
            "mkdir -p /etc/docker; echo '{{\"debug\": {is_on}}}' >/etc/docker/daemon.json; kill -HUP $(cat /run/docker.pid)"
        );
        self.hosts.shell_on_all(&script)
    }

    fn read(&self) -> Outcome<Usage> {
        let mut total = Usage::default();
        for (host, agent) in self.hosts.numbers().zip(&self.agents) {
            let log = fs::read(self.hosts.directory.join(format!("node{host}/docker.log")))?;
            let is_request =
                |line: &&str| line.contains("msg=\"handling ") && line.contains(" request\"");
            total.engine_requests += String::from_utf8_lossy(&log)
                .lines()
                .filter(is_request)
                .count() as f64;
            total.agent_seconds += processor_seconds(agent)?;
            let counters = fs::read_to_string(agent.join("io"))?;
            let written = counters
                .lines()
                .find_map(|line| line.strip_prefix("wchar: "));
            total.written_megabytes += written.unwrap_or_default().parse::<f64>()? / 1e6;
        }
        Ok(total)
    }

    fn measure<T>(&self, job: impl FnOnce() -> Outcome<T>) -> Outcome<Usage> {
        let (started, before) = (Instant::now(), self.read()?);
        job()?;
        let duration = started.elapsed();
        let after = self.read()?;
        Ok(Usage {
            engine_requests: after.engine_requests - before.engine_requests,
            agent_seconds: after.agent_seconds - before.agent_seconds,
            written_megabytes: after.written_megabytes - before.written_megabytes,
            duration,
        })
    }

    fn measure_idle(&self) -> Outcome<Usage> {
        self.measure(|| {
            sleep(IDLE_TIME);
            Ok(())
        })
    }

    /// Deploys a version twice, and measures the second time.
    fn measure_deploy(&self, deploy: impl Fn(&str) -> Outcome<String>) -> Outcome<Usage> {
        let settled = |version| deploy(version).map(|_| sleep(SETTLING_TIME));
        settled("old")?;
        self.measure(|| settled("new"))
    }
}

/// Measures hosts that get this number of containers.
pub(crate) fn measure(hosts: &Arc<LabHosts>, packages: &Path, containers: usize) -> Outcome<Costs> {
    let cluster = create_cluster(hosts, packages)?;
    service::provide_image(hosts)?;
    run_client(hosts, "docker network create idle")?;
    let run = format!(
        "docker run -d --network idle --restart always --stop-timeout 0 {IMAGE} sleep 36000"
    );
    for _ in 0..containers / BATCH {
        run_client(hosts, &format!("seq {BATCH} | xargs -P 3 -I NUMBER {run}"))?;
    }
    let meter = Meter::new(hosts)?;
    meter.set_logging(true)?;
    let deploy = meter.measure_deploy(|version| service::compose(hosts, version, "up -d"))?;
    let exec = meter.measure(|| run_client(hosts, "docker exec deploy-web-1 true"))?;
    service::compose(hosts, "new", "down")?;
    let apply = meter.measure_deploy(|version| service::apply(hosts, version))?;
    service::remove(hosts)?;
    sleep(SETTLING_TIME);
    let idle = meter.measure_idle()?;
    hosts.arpanet2(1, "failover on")?;
    retry(START_TIMEOUT, || wait_for_deputies(hosts, containers))?;
    sleep(DEPUTY_TIME);
    let idle_with_failover = meter.measure_idle()?;
    meter.set_logging(false)?;
    let mut idle_seconds = None;
    if hosts.count == SIZES[1].0 {
        let ours = measure_idle_time(hosts, meter.agents.clone())?;
        hosts.shell_on_all("docker ps -aq | xargs -r docker rm -f")?;
        cluster.remove_cluster()?;
        idle_seconds = Some([ours, measure_swarm(hosts, containers)?]);
    }
    Ok(Costs {
        deploy: deploy.beyond(idle),
        apply: apply.beyond(idle),
        exec,
        idle,
        idle_with_failover,
        idle_seconds,
    })
}

fn wait_for_deputies(hosts: &LabHosts, containers: usize) -> Outcome<()> {
    sleep(SETTLING_TIME);
    let report: serde_json::Value = serde_json::from_str(&hosts.arpanet2(1, "failover --json")?)?;
    let count = report["protected"].as_array().map_or(0, Vec::len);
    let error = || Failure::new(format!("only {count} containers have deputies"));
    (count == containers).then_some(()).ok_or_else(error)
}

/// Returns the processor time of all engines and of further processes in an idle minute, in seconds.
fn measure_idle_time(hosts: &LabHosts, mut processes: Vec<PathBuf>) -> Outcome<f64> {
    for host in hosts.numbers() {
        processes.extend(hosts.processes(host, &["dockerd ", "containerd "])?);
    }
    let total = || {
        processes
            .iter()
            .map(|process| processor_seconds(process))
            .sum::<Outcome<f64>>()
    };
    let before = total()?;
    sleep(IDLE_TIME);
    Ok(total()? - before)
}

fn measure_swarm(hosts: &Arc<LabHosts>, containers: usize) -> Outcome<f64> {
    join_all(
        hosts,
        &Swarm {
            hosts: Arc::clone(hosts),
        },
    )?;
    hosts.docker(
        1,
        &format!("network create -d overlay --subnet 172.31.0.0/16 {NETWORK}"),
    )?;
    let options =
        format!("--name idle --replicas {containers} --network {NETWORK} --endpoint-mode dnsrr");
    hosts.docker(
        1,
        &format!("service create -d {options} --no-resolve-image {IMAGE} sleep 36000"),
    )?;
    retry(START_TIMEOUT, || {
        sleep(SETTLING_TIME);
        let replicas = hosts.docker(1, "service ls --format {{.Replicas}}")?;
        let error = || Failure::new(format!("Swarm runs {replicas} tasks"));
        (replicas == format!("{containers}/{containers}"))
            .then_some(())
            .ok_or_else(error)
    })?;
    sleep(IDLE_TIME / 2);
    measure_idle_time(hosts, Vec::new())
}

/// Compares the results of the [`SIZES`].
pub(crate) fn rows([small, large]: &[Costs; 2]) -> Vec<Row> {
    let row = |title: String, value: &dyn Fn(&Costs) -> f64| {
        Row::new(format!("12 hosts: {title}"), &[value(large)])
            .compared_with("3 hosts", value(small))
    };
    let job = |name: &str, usage: fn(&Costs) -> Usage| {
        [
            row(format!("{name}, requests to engines"), &|costs| {
                usage(costs).engine_requests
            }),
            row(
                format!("{name}, processor time of the agents, s"),
                &|costs| usage(costs).agent_seconds,
            ),
            row(format!("{name}, written by the agents, MB"), &|costs| {
                usage(costs).written_megabytes
            }),
        ]
    };
    let jobs = [
        job("deploy", |costs| costs.deploy),
        job("`apply`", |costs| costs.apply),
    ];
    let mut rows = Vec::from_iter(jobs.into_iter().flatten());
    rows.push(row("`exec`, requests to engines".to_owned(), &|costs| {
        costs.exec.engine_requests
    }));
    let title = "12 hosts: idle minute with failover";
    let requests = Row::new(
        format!("{title}, requests to engines"),
        &[large.idle_with_failover.engine_requests],
    );
    rows.push(requests.compared_with("without failover", large.idle.engine_requests));
    rows.push(row(
        "idle minute, processor time of the agents, s".to_owned(),
        &|costs| costs.idle.agent_seconds,
    ));
    rows.extend(large.idle_seconds.map(|[ours, theirs]| {
        Row::new(
            format!("{title}, processor time with the engines, s"),
            &[ours],
        )
        .compared_with("Swarm", theirs)
    }));
    rows
}
