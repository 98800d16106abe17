//! Random faults in a simulated cluster: agents and hosts that fail, leave and join, stopped container engines, failing
//! calls, disconnected hosts and packet loss. After each test, the cluster must recover completely.
//!
//! `ARPANET_CHAOS=FIRST:COUNT` selects the seeds. A failed test prints how to reproduce it.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io::Write;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arpanet_core::admission::{Password, Seed};
use arpanet_core::discovery::MemberState;
use arpanet_core::overlay::{AttachAddr, Overlay};
use arpanet_core::random::SeededRng;
use arpanet_core::roster::Role;
use arpanet_core::runtime::{ContainerSpec, ContainerState, RestartPolicy, Runtime};
use arpanet_core::{Cluster, ContainerName, NodeAddr, Result};
use arpanet_testkit::random_tests::for_each_seed;
use arpanet_testkit::simulation::World;

/// Number of seeds in CI. `just chaos` uses thousands.
const SEEDS: u64 = 40;
const NODES: u16 = 4;
const PASSWORD: &str = "Mulberries-are-ripe";
/// Time limit for the recovery after the last fault ends.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for an operation during faults.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Reproduces a failed test.
const COMMAND: &str = "cargo test -p arpanet-core --test integration simulated::chaos";

#[test]
fn recovers_from_random_faults() {
    for_each_seed(SEEDS, COMMAND, |seed| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let log = CapturedLog::default();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
            .with_writer(Mutex::new(log.clone()))
            .finish();
        let _logged = tracing::subscriber::set_default(subscriber);
        runtime.block_on(async {
            let mut case = ChaosTest::start_cluster(seed).await;
            for _ in 0..5 + case.rng.below(25) {
                case.inject_event().await;
            }
            case.recover(&log).await;
        });
    });
}

/// Captures the log of all agents.
#[derive(Clone, Default)]
struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl CapturedLog {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }
}

impl Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

struct ChaosTest {
    world: World,
    rng: SeededRng,
    /// Nodes with a running agent.
    agents: BTreeMap<NodeAddr, Cluster>,
    /// Nodes that belong to the cluster, including stopped ones.
    members: BTreeSet<NodeAddr>,
    container_count: u32,
    is_connected: bool,
}

fn password() -> Password {
    Password::new(PASSWORD).unwrap()
}

async fn with_timeout<T>(event: impl Future<Output = Result<T>>) -> Result<T> {
    match tokio::time::timeout(OPERATION_TIMEOUT, event).await {
        Ok(result) => result,
        Err(_) => panic!("the operation did not end within {OPERATION_TIMEOUT:?}"),
    }
}

impl ChaosTest {
    async fn start_cluster(seed: u64) -> Self {
        // Visible if the test fails.
        eprintln!("seed {seed}");
        let world = World::new(seed);
        let mut case = Self {
            world,
            rng: SeededRng::new(seed),
            agents: BTreeMap::new(),
            members: BTreeSet::new(),
            container_count: 0,
            is_connected: true,
        };
        let first = NodeAddr::from_index(1).unwrap();
        let agent = case.world.cluster(first);
        agent.boot(&password()).await.unwrap();
        case.agents.insert(first, agent);
        case.members.insert(first);
        for index in 2..=NODES {
            let node = NodeAddr::from_index(index).unwrap();
            case.join(node).await.unwrap();
        }
        case.world.settle().await;
        case
    }

    fn any_host(&mut self) -> NodeAddr {
        NodeAddr::from_index(1 + self.rng.below(NODES.into()) as u16).unwrap()
    }

    fn any_agent(&mut self) -> Option<(NodeAddr, Cluster)> {
        let all: Vec<_> = self.agents.clone().into_iter().collect();
        self.rng.choose(&all)
    }

    async fn admitting_nodes(&self) -> Vec<NodeAddr> {
        let mut admitting = Vec::new();
        for (node, agent) in &self.agents {
            let membership = agent.membership().await;
            if membership.is_some_and(|membership| membership.local_node.role.admits()) {
                admitting.push(*node);
            }
        }
        admitting
    }

    async fn join(&mut self, node: NodeAddr) -> Result<()> {
        let admitting: Vec<NodeAddr> = self.admitting_nodes().await;
        let Some(seed) = self.rng.choose(&admitting) else {
            return Ok(());
        };
        let seed = Seed::new(seed, self.world.endpoint(seed));
        let role = [Role::Server, Role::Client][self.rng.below(2) as usize];
        let role = if node.index() == 2 {
            Role::Server
        } else {
            role
        };
        let agent = self.world.cluster(node);
        let joined = with_timeout(agent.join(&password(), role, seed, false)).await;
        if joined.is_ok() {
            self.agents.insert(node, agent);
            self.members.insert(node);
        }
        joined
    }

    fn spec(&mut self) -> ContainerSpec {
        self.container_count += 1;
        let spec = ContainerSpec::command(["httpd"])
            .named(format!("c{}", self.container_count).parse().unwrap())
            .service("web".parse().unwrap(), 80);
        let mut spec = match self.rng.below(4) {
            0 => spec.addr("10.1.0.5/16".parse().unwrap()),
            1 => spec.net("10.2.0.0/24".parse().unwrap()),
            _ => spec.net("10.1.0.0/16".parse().unwrap()),
        };
        if self.rng.below(2) == 0 {
            spec.restart = RestartPolicy::Always;
        }
        spec
    }

    async fn any_container(&mut self, node: NodeAddr) -> Option<ContainerName> {
        let all = self.world.runtime(node).list().await.ok()?;
        let names: Vec<ContainerName> = all.into_iter().map(|one| one.name).collect();
        self.rng.choose(&names)
    }

    async fn inject_event(&mut self) {
        let event = self.rng.below(24);
        let node = self.any_host();
        let running: Vec<NodeAddr> = self.agents.keys().copied().collect();
        // Visible if the test fails.
        eprintln!(
            "event {event} on {node}; running agents: {running:?}, connected: {}",
            self.is_connected
        );
        match event {
            0..=4 => {
                if let Some((_, agent)) = self.any_agent() {
                    let spec = self.spec();
                    match self.rng.below(8) {
                        0 => self.run_and_cancel(&agent, &spec).await,
                        _ => print_error(with_timeout(agent.run(&spec)).await),
                    }
                }
            }
            5 | 6 => {
                if let Some((node, agent)) = self.any_agent()
                    && let Some(name) = self.any_container(node).await
                {
                    print_error(with_timeout(agent.remove(&name)).await);
                }
            }
            7 => {
                let spec = self.spec();
                print_error(self.world.start_external(node, &spec));
            }
            8 => {
                if let Some(name) = self.any_container(node).await {
                    self.world.remove_external(node, &name);
                }
            }
            9 => {
                if let Some(name) = self.any_container(node).await {
                    print_error(self.world.exit_container(node, &name, 3));
                }
            }
            10 => self.world.stop_engine(node),
            11 => self.world.start_engine(node),
            12 => {
                self.world.kill_agent(node);
                self.agents.remove(&node);
            }
            13 => {
                self.world.power_off(node);
                self.agents.remove(&node);
            }
            14 | 15 => self.start_agent(node).await,
            16 => {
                self.is_connected = false;
                self.world.cut(node);
            }
            17 => {
                self.is_connected = false;
                let other = self.any_host();
                if node != other {
                    self.world.cut_between(node, other);
                }
            }
            18 => {
                self.is_connected = true;
                self.world.heal_all();
                self.world.set_loss(0.0);
                self.world.set_error_rate(0.0);
            }
            19 => {
                self.is_connected = false;
                self.world.set_loss(self.rng.below(4) as f64 / 10.0);
                self.world
                    .set_delay(Duration::from_millis(1 + self.rng.below(40)));
            }
            20 | 21 => {
                self.is_connected = false;
                self.world.set_error_rate(self.rng.below(4) as f64 / 10.0);
            }
            22 => {
                if let Some(agent) = self.agents.remove(&node) {
                    print_error(with_timeout(agent.stop()).await);
                }
            }
            // Leaving needs the agreement of all members.
            _ if self.is_connected && self.agents.len() == usize::from(NODES) => {
                self.leave_and_rejoin(node).await;
            }
            _ => {}
        }
        let span = Duration::from_millis(self.rng.below(1_500));
        tokio::time::sleep(span).await;
    }

    /// Cancels the call after a random time.
    async fn run_and_cancel(&mut self, agent: &Cluster, spec: &ContainerSpec) {
        let limit = Duration::from_micros(self.rng.below(20_000));
        if let Ok(ran) = tokio::time::timeout(limit, agent.run(spec)).await {
            print_error(ran);
        }
    }

    /// Starts a node's agent from its stored membership.
    async fn start_agent(&mut self, node: NodeAddr) {
        self.world.power_on(node);
        if self.agents.contains_key(&node) {
            return;
        }
        let Some(membership) = self.world.store(node).load().unwrap() else {
            return;
        };
        let agent = self.world.cluster(node);
        match with_timeout(agent.resume(membership)).await {
            Ok(()) => {
                self.agents.insert(node, agent);
            }
            Err(error) => {
                eprintln!("  {node} did not start: {error}");
                self.world.kill_agent(node);
            }
        }
    }

    /// Decommissions a node, checks that it left nothing behind, and joins it again.
    async fn leave_and_rejoin(&mut self, node: NodeAddr) {
        self.world.settle().await;
        self.world.start_engine(node);
        self.world.settle().await;
        let Some(agent) = self.agents.remove(&node) else {
            return;
        };
        with_timeout(agent.decommission()).await.unwrap();
        self.members.remove(&node);
        self.world.settle().await;
        self.assert_nothing_left(node).await;
        // Removes containers that still run on the host.
        self.world.reinstall(node);
        print_error(self.join(node).await);
    }

    async fn assert_nothing_left(&self, node: NodeAddr) {
        assert!(self.world.store(node).load().unwrap().is_none(), "{node}");
        let attached = self.world.overlay(node).attached().await;
        assert!(
            attached
                .as_ref()
                .map_or(true, |attached| attached.is_empty()),
            "{node} still has {attached:?}"
        );
        for (at, agent) in &self.agents {
            let nodes = agent.nodes().await.unwrap();
            let known = nodes.iter().any(|known| known.address == node);
            assert!(!known, "{at} still lists {node}");
            let found = self.world.lookup(*at, "web");
            let remaining = found.iter().find(|one| one.node == node);
            assert!(remaining.is_none(), "{at} still finds {remaining:?}");
        }
    }

    async fn recover(mut self, log: &CapturedLog) {
        eprintln!("recovery");
        self.world.heal_all();
        self.world.set_loss(0.0);
        self.world.set_error_rate(0.0);
        self.world.set_delay(Duration::from_millis(1));
        let mut stopped: Vec<NodeAddr> = self.members.iter().copied().collect();
        while let Some(node) = self.rng.choose(&stopped) {
            stopped.retain(|other| *other != node);
            self.world.start_engine(node);
            self.start_agent(node).await;
        }
        let limit = tokio::time::Instant::now() + RECOVERY_TIMEOUT;
        while let Err(why) = self.check_recovered().await {
            assert!(tokio::time::Instant::now() < limit, "not recovered: {why}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // The state must remain correct.
        self.world.settle().await;
        assert_eq!(self.check_recovered().await, Ok(()));
        self.assert_no_secret(log).await;
        while let Some((node, agent)) = self.agents.pop_last() {
            with_timeout(agent.decommission()).await.unwrap();
            self.world.settle().await;
            self.assert_nothing_left(node).await;
        }
    }

    async fn check_recovered(&self) -> Result<(), String> {
        let mut holders: BTreeMap<Ipv4Addr, NodeAddr> = BTreeMap::new();
        let (mut running, mut fixed_requests) = (0_usize, 0_usize);
        for node in &self.members {
            if !self.agents.contains_key(node) {
                return Err(format!("{node} did not start"));
            }
            let attached = self.world.overlay(*node).attached().await;
            for one in attached.map_err(|error| format!("{node}: {error}"))? {
                if let (_, AttachAddr::Application(addr)) = one
                    && let Some(other) = holders.insert(addr.ip(), *node)
                {
                    return Err(format!("{other} and {node} both have {addr}"));
                }
            }
            let containers = self.world.runtime(*node).list().await;
            for one in containers.map_err(|error| format!("{node}: {error}"))? {
                if matches!(one.state, ContainerState::Running) {
                    running += 1;
                    fixed_requests += usize::from(format!("{:?}", one.spec).contains("10.1.0.5"));
                }
            }
        }
        let first = self.agents.values().next().ok_or("no agent is running")?;
        let roster = first.membership().await.map(|first| first.roster);
        for (at, agent) in &self.agents {
            let nodes = agent
                .nodes()
                .await
                .map_err(|error| format!("{at}: {error}"))?;
            let alive: BTreeSet<NodeAddr> = nodes
                .iter()
                .filter(|node| node.state == MemberState::Alive)
                .map(|node| node.address)
                .collect();
            if alive != self.members {
                return Err(format!(
                    "{at} sees {alive:?} as alive instead of {:?}",
                    self.members
                ));
            }
            if agent.membership().await.map(|at| at.roster) != roster {
                return Err(format!(
                    "the rosters of {} and {at} differ",
                    first.local_node()
                ));
            }
            // Exactly the attached containers are found.
            let found: BTreeMap<Ipv4Addr, NodeAddr> = self
                .world
                .lookup(*at, "web")
                .into_iter()
                .map(|one| (one.ip, one.node))
                .collect();
            if found != holders {
                return Err(format!("{at} finds {found:?} instead of {holders:?}"));
            }
        }
        let with_address = holders.len();
        let without_address = running.checked_sub(with_address);
        // Only containers that requested the same fixed address can be without one.
        if without_address.is_none_or(|without| without > fixed_requests.saturating_sub(1)) {
            return Err(format!(
                "{running} containers run, but {with_address} have an address"
            ));
        }
        Ok(())
    }

    async fn assert_no_secret(&self, log: &CapturedLog) {
        let logged = log.text();
        assert!(!logged.is_empty());
        for agent in self.agents.values() {
            let membership = agent.membership().await.unwrap();
            let key = membership.key.key.expose();
            let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
            let list = format!("{key:?}");
            for shown in [&logged, &format!("{agent:?}"), &format!("{membership:?}")] {
                for secret in [PASSWORD, &hex, &list] {
                    assert!(!shown.contains(secret), "{shown}");
                }
            }
        }
    }
}

/// Calls can fail during faults.
fn print_error<T>(result: Result<T>) {
    if let Err(error) = result {
        eprintln!("  {error}");
    }
}
