//! The random sequence of faults and changes. It depends only on the seed.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

pub(super) const HOSTS: [&str; 4] = ["node1", "node2", "node3", "node4"];
/// The node addresses of the hosts: the boot node, a server, a client, and a server.
pub(super) const NODES: [&str; 4] = ["0.1", "0.2", "0.14", "0.3"];
/// Index of the host whose disk can become full. It never loses power, because the disk is in memory.
pub(super) const SMALL_DISK_HOST: usize = 2;
/// Number of registrations and of containers of a host.
pub(super) const SLOTS: usize = 2;
/// Number of addresses that two hosts can claim.
pub(super) const CONTESTED_ADDRESSES: usize = 2;
/// Possible differences of a clock to the correct time, in seconds.
const CLOCK_DIFFERENCES: [i64; 7] = [0, -30, 3_600, -3_600, 86_400, -86_400, -400 * 86_400];
const STEPS_PER_ROUND: usize = 6;

/// A fault or a change. Numbers are indexes of hosts, unless stated otherwise. Impossible actions are skipped, for example killing
/// an agent that does not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Disconnects a host from all others.
    Disconnect(usize),
    /// Drops all packets between two hosts.
    DisconnectPair(usize, usize),
    /// Drops all packets in one direction.
    BlockDirection { from: usize, to: usize },
    /// Loses and delays packets between all hosts.
    DegradeNetwork { loss_percent: u8, max_delay_ms: u8 },
    /// Removes all faults of the network.
    HealNetwork,
    /// Sends SIGKILL to an agent.
    KillAgent(usize),
    /// Sends SIGKILL to all agents.
    KillAllAgents,
    /// Suspends an agent for a while.
    SuspendAgent(usize, Duration),
    /// Stops an agent with `arpanet2 stop`.
    StopAgent(usize),
    /// Kills all processes of a host.
    PowerOff(usize),
    /// Sends SIGKILL to a Docker engine.
    KillEngine(usize),
    /// Starts everything on a host that does not run.
    Start(usize),
    /// Fills the small disk.
    FillDisk,
    /// Registers or deregisters a service in a slot of a host.
    ToggleService(usize, usize),
    /// Runs or removes a container in a slot of a host.
    ToggleContainer(usize, usize),
    /// Runs a container on each of two hosts with the same address.
    ClaimAddress {
        first: usize,
        second: usize,
        address: usize,
    },
    /// Rotates the cluster key.
    RotateKey(usize),
    /// Sets the difference of a host's clock to the correct time, in seconds.
    SetClock(usize, i64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChaosStep {
    pub(super) action: Action,
    /// Time until the next step.
    pub(super) pause: Duration,
}

/// Several steps, after which the cluster must recover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Round {
    pub(super) steps: Vec<ChaosStep>,
    /// The order in which hosts are started at the end.
    pub(super) start_order: Vec<usize>,
    /// The failure of one node in the recovered cluster.
    pub(super) failure: Action,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChaosPlan {
    pub(super) rounds: Vec<Round>,
}

impl ChaosPlan {
    pub(super) fn new(seed: u64, steps: usize) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut remaining = steps;
        let mut rounds = Vec::new();
        while remaining > 0 {
            let length = remaining.min(STEPS_PER_ROUND);
            remaining -= length;
            let steps = (0..length).map(|_| random_step(&mut rng)).collect();
            let mut start_order: Vec<usize> = (0..HOSTS.len()).collect();
            start_order.shuffle(&mut rng);
            rounds.push(Round {
                steps,
                start_order,
                failure: random_failure(&mut rng),
            });
        }
        Self { rounds }
    }
}

fn random_host(rng: &mut StdRng) -> usize {
    rng.random_range(0..HOSTS.len())
}

/// Returns any host except the one with the small disk, which is also the only client.
fn random_server(rng: &mut StdRng) -> usize {
    *[0, 1, 3].choose(rng).unwrap()
}

fn random_failure(rng: &mut StdRng) -> Action {
    if rng.random() {
        Action::KillAgent(random_host(rng))
    } else {
        Action::PowerOff(random_server(rng))
    }
}

fn random_step(rng: &mut StdRng) -> ChaosStep {
    let host = random_host(rng);
    let other = (host + rng.random_range(1..HOSTS.len())) % HOSTS.len();
    let slot = rng.random_range(0..SLOTS);
    let action = match rng.random_range(0..31) {
        0 | 1 => Action::Disconnect(host),
        2..=4 => Action::DisconnectPair(host, other),
        5 | 6 => Action::BlockDirection {
            from: host,
            to: other,
        },
        7 | 8 => Action::DegradeNetwork {
            loss_percent: 10 * rng.random_range(0..4),
            max_delay_ms: rng.random_range(1..40),
        },
        9 => Action::HealNetwork,
        10 | 11 => Action::KillAgent(host),
        12 => Action::KillAllAgents,
        13 => Action::SuspendAgent(host, Duration::from_millis(rng.random_range(300..3_000))),
        14 => Action::StopAgent(host),
        15 => Action::PowerOff(random_server(rng)),
        16 | 17 => Action::Start(host),
        18 => Action::FillDisk,
        19 | 20 => Action::ToggleService(host, slot),
        21 | 22 => Action::ToggleContainer(host, slot),
        23 | 24 => Action::ClaimAddress {
            first: host,
            second: other,
            address: rng.random_range(0..CONTESTED_ADDRESSES),
        },
        25..=27 => {
            let difference = rng.random_range(0..CLOCK_DIFFERENCES.len());
            Action::SetClock(host, CLOCK_DIFFERENCES[difference])
        }
        28 | 29 => Action::KillEngine(host),
        _ => Action::RotateKey(random_server(rng)),
    };
    let pause = Duration::from_millis(rng.random_range(0..1_500));
    ChaosStep { action, pause }
}

#[test]
fn plans_are_reproducible_and_contain_all_actions() {
    let plan = ChaosPlan::new(7, 2_000);
    assert_eq!(plan, ChaosPlan::new(7, 2_000));
    assert_ne!(plan, ChaosPlan::new(8, 2_000));
    let steps = plan.rounds.iter().flat_map(|round| &round.steps);
    let actions: Vec<Action> = steps.map(|step| step.action).collect();
    assert_eq!(actions.len(), 2_000);
    let kinds: std::collections::HashSet<_> = actions.iter().map(std::mem::discriminant).collect();
    assert_eq!(kinds.len(), 18);
    for host in 0..HOSTS.len() {
        assert!(actions.contains(&Action::KillAgent(host)), "{host}");
        let loses_power = actions.contains(&Action::PowerOff(host));
        assert_eq!(loses_power, host != SMALL_DISK_HOST, "{host}");
        for slot in 0..SLOTS {
            for toggle in [Action::ToggleService, Action::ToggleContainer] {
                let action = toggle(host, slot);
                assert!(actions.contains(&action), "{action:?}");
            }
        }
    }
}
