//! Containers are started and removed on three Docker engines, while agents and engines are killed at random.
//!
//! Afterwards, Docker, the routers, the catalog and DNS must report the same containers on every host. At the end, `reset` must
//! restore each host. The seed determines the sequence ([`plan`]), but not the exact timing. `just churn SEED` starts a run of five
//! minutes with 200 containers.

mod comparison;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use arpanet_testkit::waiting::pause_polling;

use self::comparison::{ALIAS_PREFIX, HostView, NODES, alias, differences, dns_names};
use self::plan::{
    ChurnPlan, ContainerConfig, DockerCommand, Fault, FaultKind, HOSTS, PlanSize, PlannedCommand,
};
use crate::footprint::HostFootprint;
use crate::observation::{
    ContainerAddress, catalog, in_parallel, query_dns, query_json, query_status, query_text,
    router_links,
};
use crate::test_lab::{DOCKER, ProcessOutput, TestLab};

/// The Docker network of the containers that use the network driver.
const NETWORK: &str = "shop";
/// The time limit until all views agree, on an idle machine and on one that runs several tests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const LOADED_TIMEOUT: Duration = Duration::from_secs(20);
/// Commands can still fail for this time after agent and engine have returned.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Interval at which clients check whether their engine is available.
const ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(10);
const CLIENTS_PER_ENGINE: usize = 2;

#[arpanet_live::needs(docker)]
#[test]
fn all_views_agree_after_random_faults() {
    let size = PlanSize {
        containers: 30,
        duration: Duration::from_secs(20),
        command_interval: Duration::from_millis(700),
        fault_interval: Duration::from_secs(6),
    };
    run_churn(size, LOADED_TIMEOUT);
}

#[test]
#[ignore = "needs an idle machine for six minutes: just churn"]
fn all_views_agree_after_five_minutes_with_200_containers() {
    let size = PlanSize {
        containers: 200,
        duration: Duration::from_secs(300),
        command_interval: Duration::from_millis(900),
        fault_interval: Duration::from_secs(15),
    };
    run_churn(size, IDLE_TIMEOUT);
}

fn run_churn(size: PlanSize, timeout: Duration) {
    let lab = TestLab::start_with_docker(HOSTS.len() as u8);
    let seed = std::env::var("ARPANET_CHURN").ok();
    let seed = seed.map_or(1, |seed| seed.parse().unwrap());
    eprintln!("ARPANET_CHURN={seed} repeats this plan");
    let plan = ChurnPlan::new(seed, size);
    // Containers of one engine continue to run without it.
    lab.enable_live_restore("node2");
    let footprints = HOSTS.map(|host| HostFootprint::of(&lab, host));
    lab.create_cluster();
    let create = "network create -d arpanet --ipam-driver arpanet --subnet 10.1.0.0/16";
    lab.docker("node1", &format!("{create} {NETWORK}"));
    let failures = run_plan(&lab, &plan);
    let views = wait_for_agreement(&lab, &plan.containers, timeout);
    assert!(
        failures.is_empty(),
        "commands failed without a fault:\n{}",
        failures.join("\n")
    );
    check_connectivity(&lab, &plan, &views);

    for host in HOSTS {
        lab.arpanet2(host, "reset --yes");
    }
    for (host, footprint) in HOSTS.into_iter().zip(&footprints) {
        let remove = format!("ids=$({DOCKER} ps -aq); [ -z \"$ids\" ] || {DOCKER} rm -f $ids");
        lab.try_run_args(host, &["sh", "-c", &remove]);
        footprint.assert_unchanged(&lab, host);
    }
}

/// The start and end of a fault or a failed command, by the index of its host.
struct Period {
    host: usize,
    start: Instant,
    end: Instant,
}

impl Period {
    /// Whether a command may fail because of this fault.
    fn explains(&self, command: &Self) -> bool {
        self.host == command.host
            && self.start <= command.end
            && command.start <= self.end + GRACE_PERIOD
    }
}

/// Executes all commands and faults, and returns the commands that failed although agent and engine were available.
fn run_plan(lab: &TestLab, plan: &ChurnPlan) -> Vec<String> {
    let started = Instant::now();
    let faults = Mutex::new(Vec::new());
    let failures = Mutex::new(Vec::new());
    // Clients wait while their engine is unavailable.
    let is_unavailable = [const { AtomicBool::new(false) }; HOSTS.len()];
    thread::scope(|threads| {
        let (faults, failures, is_unavailable) = (&faults, &failures, &is_unavailable);
        for host in 0..HOSTS.len() {
            for client in 0..CLIENTS_PER_ENGINE {
                let is_own = move |planned: &&PlannedCommand| {
                    plan.containers[planned.container].host == host
                        && planned.container / HOSTS.len() % CLIENTS_PER_ENGINE == client
                };
                threads.spawn(move || {
                    for planned in plan.commands.iter().filter(is_own) {
                        sleep_until(started + planned.start);
                        while is_unavailable[host].load(Ordering::SeqCst) {
                            thread::park_timeout(ENGINE_POLL_INTERVAL);
                        }
                        let start = Instant::now();
                        let container = &plan.containers[planned.container];
                        if let Err(output) = execute(lab, container, planned.command) {
                            let end = Instant::now();
                            let failure = format!(
                                "{} after {:?}: {:?} {}: {output:?}",
                                HOSTS[host],
                                start - started,
                                planned.command,
                                container.name
                            );
                            let period = Period { host, start, end };
                            failures.lock().unwrap().push((period, failure));
                        }
                    }
                });
            }
            for is_engine in [false, true] {
                let is_own = move |fault: &&Fault| {
                    fault.host == host && (fault.kind != FaultKind::KillAgent) == is_engine
                };
                threads.spawn(move || {
                    for fault in plan.faults.iter().filter(is_own) {
                        sleep_until(started + fault.start);
                        let start = Instant::now();
                        is_unavailable[host].fetch_or(is_engine, Ordering::SeqCst);
                        inject(lab, fault);
                        is_unavailable[host].fetch_and(!is_engine, Ordering::SeqCst);
                        let end = Instant::now();
                        faults.lock().unwrap().push(Period { host, start, end });
                    }
                });
            }
        }
    });
    let (faults, mut failures) = (faults.into_inner().unwrap(), failures.into_inner().unwrap());
    eprintln!(
        "{} commands, {} of them failed, {} faults in {:?}",
        plan.commands.len(),
        failures.len(),
        faults.len(),
        started.elapsed()
    );
    failures.retain(|(command, _)| !faults.iter().any(|fault| fault.explains(command)));
    failures.into_iter().map(|(_, failure)| failure).collect()
}

fn sleep_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
}

fn execute(
    lab: &TestLab,
    container: &ContainerConfig,
    command: DockerCommand,
) -> Result<(), ProcessOutput> {
    let (host, name) = (HOSTS[container.host], &container.name);
    let docker = |line: &str| {
        let output = lab.try_docker(host, line);
        match output.is_success() || is_expected_error(&output) {
            true => Ok(()),
            false => Err(output),
        }
    };
    match command {
        DockerCommand::Run => {
            docker(&format!("rm -f {name}"))?;
            let network = match container.uses_driver {
                true => format!("--network {NETWORK} --network-alias {}", alias(container)),
                false => "--label arpanet.net=10.1.0.0/16".to_owned(),
            };
            let restart = if container.restarts { "always" } else { "no" };
            docker(&format!(
                "run -d --name {name} --restart {restart} {network} --label arpanet.service={} --label arpanet.port=80 arpanet2-lab httpd -f -p 80 -h /bin",
                container.service
            ))
        }
        DockerCommand::Remove => docker(&format!("rm -f {name}")),
        DockerCommand::Kill => docker(&format!("kill {name}")),
        DockerCommand::Restart => docker(&format!("restart -t 0 {name}")),
    }
}

/// Whether a container does not exist or run, or was being removed when the engine was killed.
fn is_expected_error(output: &ProcessOutput) -> bool {
    let messages = [
        "No such container",
        "is not running",
        "is marked for removal",
        "is already in progress",
        ": already exists",
        "id already in use",
    ];
    messages.iter().any(|message| output.err.contains(message))
}

/// Kills or stops an agent or engine, and starts it again.
fn inject(lab: &TestLab, fault: &Fault) {
    let host = HOSTS[fault.host];
    match fault.kind {
        FaultKind::KillAgent => lab.kill_agent(host),
        FaultKind::KillEngine => lab.kill_docker(host),
        FaultKind::StopEngine => lab.stop_docker(host),
    }
    thread::sleep(fault.downtime);
    match fault.kind {
        FaultKind::KillAgent => drop(lab.arpanet2(host, "start")),
        _ => lab.start_docker(host),
    }
}

/// Waits until the views of all hosts agree, and returns them.
fn wait_for_agreement(
    lab: &TestLab,
    containers: &[ContainerConfig],
    timeout: Duration,
) -> Vec<HostView> {
    let started = Instant::now();
    loop {
        let query = |host| query_view(lab, host, containers);
        let views: Result<Vec<_>, _> = in_parallel(0..HOSTS.len(), query);
        let (lines, views) = match views {
            Ok(views) => (differences(containers, &views), views),
            Err(error) => (vec![error], Vec::new()),
        };
        if lines.is_empty() {
            eprintln!("all views agree after {:?}", started.elapsed());
            return views;
        }
        if started.elapsed() > timeout {
            for (host, view) in HOSTS.iter().zip(&views) {
                eprintln!(
                    "{host}: {:?}\n{:?}\n{}",
                    view.docker,
                    view.links,
                    lab.log(host)
                );
            }
            panic!("the views differ after {timeout:?}:\n{}", lines.join("\n"));
        }
        pause_polling(started.elapsed());
    }
}

/// Checks that a container on each host reaches all others.
fn check_connectivity(lab: &TestLab, plan: &ChurnPlan, views: &[HostView]) {
    let links: Vec<&ContainerAddress> = views.iter().flat_map(|view| &view.links).collect();
    eprintln!("{} containers run", links.len());
    assert!(
        links.len() >= plan.containers.len() / 4,
        "too few containers: {links:?}"
    );
    let ips: Vec<String> = links.iter().map(|(_, ip)| ip.to_string()).collect();
    let ping = format!(
        "for ip in {}; do ping -c1 -W2 $ip > /dev/null || echo $ip; done",
        ips.join(" ")
    );
    for (host, view) in HOSTS.iter().zip(views) {
        let (container, _) = view.links.first().unwrap();
        let failed = lab.run_args(host, &[DOCKER, "exec", container, "sh", "-c", &ping]);
        assert_eq!(failed, "", "{host}");
    }
}

fn query_view(
    lab: &TestLab,
    index: usize,
    containers: &[ContainerConfig],
) -> Result<HostView, String> {
    let host = HOSTS[index];
    // Name, process id, address, and aliases of each running container.
    let inspect = format!(
        "ids=$({DOCKER} ps -q --no-trunc) || exit 1; [ -z \"$ids\" ] || {DOCKER} inspect -f \
         '{{{{.Name}}}} {{{{.State.Pid}}}} {{{{with index .NetworkSettings.Networks \"{NETWORK}\"}}}}{{{{.IPAddress}}}} {{{{range .Aliases}}}}{{{{.}}}} {{{{end}}}}{{{{end}}}}' $ids"
    );
    let mut pids = BTreeMap::new();
    let mut view = HostView::default();
    for line in query_text(lab, host, &inspect)?.lines() {
        let mut words = line.split(' ');
        let name = words.next().unwrap_or_default().trim_start_matches('/');
        pids.insert(name.to_owned(), words.next().unwrap_or_default().to_owned());
        let ip = words.next().and_then(|ip| ip.parse().ok());
        view.docker.insert(name.to_owned(), ip);
        let aliases = words.filter(|word| word.starts_with(ALIAS_PREFIX));
        view.aliases.extend(aliases.map(str::to_owned));
    }
    let driver: serde_json::Value = query_json(lab, host, "cat /var/lib/arpanet2/driver.json")?;
    let endpoints = driver["endpoints"].as_object().into_iter().flatten();
    view.driver_addresses = endpoints
        .filter_map(|(_, endpoint)| endpoint["addr"].as_str()?.split('/').next()?.parse().ok())
        .collect();
    view.links = router_links(lab, host)?;
    view.container_addresses = container_addresses(lab, host, &pids)?;
    view.catalog = catalog(&query_status(lab, host)?);
    view.catalog.retain(|entry| !entry.container.is_empty());
    let names: BTreeSet<String> = containers.iter().flat_map(dns_names).collect();
    view.dns = query_dns(lab, host, NODES[index], names)?;
    Ok(view)
}

/// Returns the overlay addresses in the network namespaces of these containers.
fn container_addresses(
    lab: &TestLab,
    host: &str,
    pids: &BTreeMap<String, String>,
) -> Result<BTreeSet<ContainerAddress>, String> {
    let commands = pids.iter().map(|(name, pid)| {
        format!("nsenter -t {pid} -n ip -o -4 addr show scope global | sed 's/^/{name} /'; ")
    });
    let script = commands.collect::<String>() + "true";
    let addresses = query_text(lab, host, &script)?;
    let parse = |line: &str| {
        let mut words = line.split_whitespace();
        let name = words.next()?.to_owned();
        let cidr = words.skip_while(|word| *word != "inet").nth(1)?;
        let ip: Ipv4Addr = cidr.split('/').next()?.parse().ok()?;
        (ip.octets()[0] == 10).then_some((name, ip))
    };
    Ok(addresses.lines().filter_map(parse).collect())
}
