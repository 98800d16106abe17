//! The random sequence of Docker commands and faults. It depends only on the seed.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

pub(super) const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
/// Number of services that the containers provide.
const SERVICES: usize = 10;
/// Maximum downtime of an agent or engine, in milliseconds.
const MAX_DOWNTIME_MS: u64 = 3000;

#[derive(Debug, Clone, Copy)]
pub(super) struct PlanSize {
    pub(super) containers: usize,
    pub(super) duration: Duration,
    /// Average time between two commands on a host.
    pub(super) command_interval: Duration,
    /// Average time between two faults of an agent. Those of engines are half as frequent.
    pub(super) fault_interval: Duration,
}

/// The properties of a container that is started and removed repeatedly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ContainerConfig {
    pub(super) name: String,
    /// Index of its host.
    pub(super) host: usize,
    pub(super) service: String,
    /// Whether Docker's network driver attaches it. Otherwise its labels do.
    pub(super) uses_driver: bool,
    /// Whether it is started again with its engine.
    pub(super) restarts: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DockerCommand {
    Run,
    Remove,
    Kill,
    Restart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PlannedCommand {
    /// Time since the start of the run.
    pub(super) start: Duration,
    /// Index of the container.
    pub(super) container: usize,
    pub(super) command: DockerCommand,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    KillAgent,
    KillEngine,
    StopEngine,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    /// Time since the start of the run.
    pub(super) start: Duration,
    /// Index of the host.
    pub(super) host: usize,
    pub(super) kind: FaultKind,
    pub(super) downtime: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChurnPlan {
    pub(super) containers: Vec<ContainerConfig>,
    /// Sorted by time.
    pub(super) commands: Vec<PlannedCommand>,
    /// Sorted by time.
    pub(super) faults: Vec<Fault>,
}

impl ChurnPlan {
    pub(super) fn new(seed: u64, size: PlanSize) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let containers: Vec<ContainerConfig> = (0..size.containers)
            .map(|number| ContainerConfig {
                name: format!("s{number}"),
                host: number % HOSTS.len(),
                service: format!("svc{}", rng.random_range(0..SERVICES)),
                uses_driver: (number / HOSTS.len()).is_multiple_of(2),
                restarts: rng.random_bool(0.6),
            })
            .collect();
        let mut commands = Vec::new();
        let mut faults = Vec::new();
        for host in 0..HOSTS.len() {
            let on_host: Vec<usize> = (0..containers.len())
                .filter(|container| containers[*container].host == host)
                .collect();
            let mut start = Duration::ZERO;
            while start < size.duration {
                let command = match rng.random_range(0..10) {
                    0..7 => DockerCommand::Run,
                    7 => DockerCommand::Remove,
                    8 => DockerCommand::Kill,
                    _ => DockerCommand::Restart,
                };
                commands.push(PlannedCommand {
                    start,
                    container: *on_host.choose(&mut rng).unwrap(),
                    command,
                });
                start += size.command_interval.mul_f64(rng.random_range(0.2..1.8));
            }
            for is_engine in [false, true] {
                let interval = size.fault_interval * if is_engine { 2 } else { 1 };
                let mut start = interval.mul_f64(rng.random_range(0.2..1.0));
                while start < size.duration {
                    let kind = match (is_engine, rng.random_bool(0.7)) {
                        (false, _) => FaultKind::KillAgent,
                        (true, true) => FaultKind::KillEngine,
                        (true, false) => FaultKind::StopEngine,
                    };
                    let downtime = Duration::from_millis(rng.random_range(0..MAX_DOWNTIME_MS));
                    faults.push(Fault {
                        start,
                        host,
                        kind,
                        downtime,
                    });
                    start += downtime + interval.mul_f64(rng.random_range(0.5..1.5));
                }
            }
        }
        commands.sort_by_key(|command| command.start);
        faults.sort_by_key(|fault| fault.start);
        Self {
            containers,
            commands,
            faults,
        }
    }
}

#[test]
fn plans_are_reproducible_and_contain_all_faults() {
    let size = PlanSize {
        containers: 60,
        duration: Duration::from_secs(60),
        command_interval: Duration::from_millis(500),
        fault_interval: Duration::from_secs(8),
    };
    let plan = ChurnPlan::new(7, size);
    assert_eq!(plan, ChurnPlan::new(7, size));
    assert_ne!(plan, ChurnPlan::new(8, size));
    for (host, name) in HOSTS.iter().enumerate() {
        for kind in [FaultKind::KillAgent, FaultKind::KillEngine] {
            let mut faults = plan.faults.iter();
            assert!(
                faults.any(|fault| fault.host == host && fault.kind == kind),
                "{name}: {kind:?}"
            );
        }
        for uses_driver in [false, true] {
            let containers = plan.containers.iter();
            let matching = containers
                .filter(|container| container.host == host && container.uses_driver == uses_driver);
            assert_eq!(matching.count(), 10, "{name}: {uses_driver}");
        }
    }
}
