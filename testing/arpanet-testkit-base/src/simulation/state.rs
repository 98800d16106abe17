//! The shared state of the simulation and its clock.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use tokio::sync::Notify;
use tokio::time::Instant;

use super::admission::AdmissionProcess;
use super::containers::ContainerEngine;
use super::discovery_process::DiscoveryProcess;
use super::key_value::ReplicatedStore;
use super::overlay::OverlayProcess;
use super::router::SimulatedRouter;
use super::underlay_state::{HostIndex, UnderlayState};
use arpanet_core::addr::UNDERLAY_PORT;
use arpanet_core::admission::{Membership, Password};
use arpanet_core::cluster::WeakCluster;
use arpanet_core::random::SeededRng;
use arpanet_core::roster::NodePublicKey;
use arpanet_core::{Error, ErrorKind, NodeAddr, NodeName, Result};

/// The hosts' addresses are in 198.18.0.0/15, which is reserved for network tests (RFC 2544).
const FIRST_ENDPOINT: u32 = u32::from_be_bytes([198, 18, 0, 0]);

/// Start time of the simulated clock: 2026-01-01 00:00 UTC.
const CLOCK_START: Duration = Duration::from_secs(1_767_225_600);

/// A scheduled change of the state, such as the delivery of a message. It receives the current time.
struct Event(Box<EventAction>);
type EventAction = dyn FnOnce(&mut WorldState, Instant) + Send;

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Event")
    }
}

/// A host with its disk and processes.
#[derive(Debug)]
pub(super) struct SimulatedHost {
    pub(super) node: NodeAddr,
    pub(super) name: NodeName,
    pub(super) endpoint: SocketAddr,
    pub(super) public_key: NodePublicKey,
    pub(super) is_powered: bool,
    /// Number of agent processes so far. Handles of earlier ones fail.
    pub(super) process: u64,
    /// On disk: number of discovery starts.
    pub(super) discovery_starts: u64,
    /// On disk: the password for verifying joining nodes.
    pub(super) password: Option<Password>,
    /// On disk: the stored membership.
    pub(super) saved_membership: Option<Membership>,
    pub(super) admission: Option<AdmissionProcess>,
    /// The node that accepts calls of others.
    pub(super) call_server: WeakCluster,
    pub(super) discovery: Option<DiscoveryProcess>,
    pub(super) overlay: Option<OverlayProcess>,
    /// Kernel state, which remains when the agent ends.
    pub(super) router: SimulatedRouter,
    pub(super) engine: ContainerEngine,
}

#[derive(Debug)]
pub(super) struct WorldState {
    pub(super) random: SeededRng,
    pub(super) hosts: Vec<SimulatedHost>,
    pub(super) hosts_by_node: BTreeMap<NodeAddr, HostIndex>,
    pub(super) network: UnderlayState,
    pub(super) store: ReplicatedStore,
    /// Fraction of failing calls.
    pub(super) error_rate: f64,
    queue: BTreeMap<(Instant, u64), Event>,
    sequence: u64,
    /// Number of events so far. The simulation is idle while it does not change.
    pub(super) activity: u64,
    /// Number of running calls that end by themselves.
    pub(super) pending_operations: usize,
    started_at: Instant,
}

impl WorldState {
    fn new(seed: u64) -> Self {
        Self {
            random: SeededRng::new(seed),
            hosts: Vec::new(),
            hosts_by_node: BTreeMap::new(),
            network: UnderlayState::new(),
            store: ReplicatedStore::default(),
            error_rate: 0.0,
            queue: BTreeMap::new(),
            sequence: 0,
            activity: 0,
            pending_operations: 0,
            started_at: Instant::now(),
        }
    }

    /// Runs an operation, or fails according to the [error rate](super::World::set_error_rate). Half of the failing
    /// operations still run.
    pub(super) fn with_errors<R>(
        &mut self,
        action: impl FnOnce(&mut Self) -> Result<R>,
    ) -> Result<R> {
        if !self.random.chance(self.error_rate) {
            return action(self);
        }
        if self.random.chance(0.5) {
            action(self)?;
        }
        Err(Error::new(
            ErrorKind::Unavailable,
            "this call fails because of the simulated error rate",
        ))
    }

    /// Adds a host that is powered on and has an empty disk. Its address refers to it from now on.
    pub(super) fn add_host(&mut self, node: NodeAddr, at: Option<SocketAddr>) -> HostIndex {
        let index = self.hosts.len();
        let number = u32::try_from(index).unwrap_or(u32::MAX);
        let endpoint = at.unwrap_or_else(|| {
            let ip = Ipv4Addr::from_bits(FIRST_ENDPOINT + 1 + number);
            SocketAddr::V4(SocketAddrV4::new(ip, UNDERLAY_PORT))
        });
        let mut public_key = self.random.bytes::<32>();
        public_key[28..].copy_from_slice(&number.to_be_bytes());
        let same_address = self.hosts.iter().filter(|host| host.node == node).count();
        let [a, b] = node.octets();
        let name = match same_address {
            0 => format!("node-{a}-{b}"),
            others => format!("node-{a}-{b}-{}", others + 1),
        };
        self.hosts.push(SimulatedHost {
            node,
            // The name contains only letters, digits and hyphens.
            name: name
                .parse()
                .unwrap_or_else(|_| unreachable!("{name} is a DNS label")),
            endpoint,
            public_key: NodePublicKey::from_bytes(public_key),
            is_powered: true,
            process: 0,
            discovery_starts: 0,
            password: None,
            saved_membership: None,
            admission: None,
            call_server: WeakCluster::default(),
            discovery: None,
            overlay: None,
            router: SimulatedRouter::new(index),
            engine: ContainerEngine::default(),
        });
        self.hosts_by_node.insert(node, index);
        self.activity += 1;
        index
    }

    /// Returns the host with a public key.
    pub(super) fn host_by_key(&self, public_key: NodePublicKey) -> Option<HostIndex> {
        let mut number = [0; 4];
        number.copy_from_slice(&public_key.as_bytes()[28..]);
        let index = usize::try_from(u32::from_be_bytes(number)).ok()?;
        (self.hosts.get(index)?.public_key == public_key).then_some(index)
    }

    pub(super) fn host_by_endpoint(&self, endpoint: SocketAddr) -> Option<HostIndex> {
        self.hosts
            .iter()
            .position(|host| host.endpoint == endpoint && host.is_powered)
    }

    /// Returns the simulated system time.
    pub(super) fn wall_clock(&self, now: Instant) -> SystemTime {
        SystemTime::UNIX_EPOCH + CLOCK_START + now.saturating_duration_since(self.started_at)
    }

    pub(super) fn schedule(
        &mut self,
        at: Instant,
        action: impl FnOnce(&mut Self, Instant) + Send + 'static,
    ) {
        self.sequence += 1;
        self.activity += 1;
        self.queue
            .insert((at, self.sequence), Event(Box::new(action)));
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.queue.keys().next().map(|(at, _)| *at)
    }

    pub(super) fn run_due(&mut self, now: Instant) {
        while let Some(entry) = self.queue.first_entry() {
            if entry.key().0 > now {
                break;
            }
            self.activity += 1;
            let Event(action) = entry.remove();
            action(self, now);
        }
    }

    /// Assigns each host with running discovery to a group. Hosts of the same group are connected directly or
    /// indirectly.
    pub(super) fn groups(&self) -> BTreeMap<HostIndex, usize> {
        self.groups_of(|host| host.discovery.is_some())
    }

    /// Like [`groups`](Self::groups), for the hosts that match a filter.
    pub(super) fn groups_of(
        &self,
        filter: fn(&SimulatedHost) -> bool,
    ) -> BTreeMap<HostIndex, usize> {
        let running: BTreeSet<HostIndex> = (0..self.hosts.len())
            .filter(|host| filter(&self.hosts[*host]))
            .collect();
        if self.network.is_intact() {
            return running.into_iter().map(|host| (host, 0)).collect();
        }
        let mut groups = BTreeMap::new();
        let mut rest = running;
        let mut group = 0;
        while let Some(first) = rest.pop_first() {
            let mut frontier = vec![first];
            while let Some(host) = frontier.pop() {
                groups.insert(host, group);
                frontier.extend(rest.extract_if(.., |other| self.network.is_linked(host, *other)));
            }
            group += 1;
        }
        groups
    }
}

#[derive(Debug)]
pub(super) struct Simulation {
    state: Mutex<WorldState>,
    /// Wakes the clock when an earlier event is scheduled.
    clock_wake: Arc<Notify>,
    /// Signals each change of the state.
    pub(super) changed: Notify,
}

impl Simulation {
    /// Starts a simulation. Its clock runs until the simulation is dropped.
    pub(super) fn start(seed: u64) -> Arc<Self> {
        let shared = Arc::new(Self {
            state: Mutex::new(WorldState::new(seed)),
            clock_wake: Arc::new(Notify::new()),
            changed: Notify::new(),
        });
        tokio::spawn(run_clock(
            Arc::downgrade(&shared),
            Arc::clone(&shared.clock_wake),
        ));
        shared
    }

    fn lock(&self) -> MutexGuard<'_, WorldState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn with<R>(&self, action: impl FnOnce(&mut WorldState) -> R) -> R {
        let mut state = self.lock();
        let before = state.activity;
        let result = action(&mut state);
        let changed = state.activity != before;
        drop(state);
        if changed {
            self.clock_wake.notify_one();
            self.changed.notify_waiters();
        }
        result
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        self.clock_wake.notify_one();
    }
}

/// Runs scheduled events until the simulation is dropped.
async fn run_clock(world: Weak<Simulation>, wake: Arc<Notify>) {
    loop {
        let due = {
            let Some(world) = world.upgrade() else { return };
            let now = Instant::now();
            let due = world.lock().next_due();
            if due.is_some_and(|due| due <= now) {
                world.with(|state| state.run_due(now));
                continue;
            }
            due
        };
        match due {
            Some(due) => {
                tokio::select! {
                    () = tokio::time::sleep_until(due) => {}
                    () = wake.notified() => {}
                }
            }
            None => wake.notified().await,
        }
    }
}

/// Refers to a host and one of its agent processes. All simulated backends contain such a handle.
#[derive(Debug, Clone)]
pub(super) struct HostHandle {
    pub(super) shared: Arc<Simulation>,
    pub(super) host: HostIndex,
    pub(super) process: u64,
}

impl HostHandle {
    /// Accesses the state. Fails if the host is powered off or the process has ended.
    pub(super) fn with_state<R>(
        &self,
        action: impl FnOnce(&mut WorldState, HostIndex) -> Result<R>,
    ) -> Result<R> {
        self.shared.with(|state| {
            let host = &state.hosts[self.host];
            if !host.is_powered {
                let message = format!("the host of {} is powered off", host.node);
                return Err(Error::new(ErrorKind::Unavailable, message).backend("memory"));
            }
            if host.process != self.process {
                let message = format!("this process on the host of {} has ended", host.node);
                return Err(Error::new(ErrorKind::Unavailable, message).backend("memory"));
            }
            action(state, self.host)
        })
    }

    /// Marks a call as running until the guard is dropped.
    pub(super) fn track_operation(&self) -> PendingOperation {
        self.shared.with(|state| state.pending_operations += 1);
        PendingOperation(Arc::clone(&self.shared))
    }

    /// Waits until `poll` returns a value. Calls it again after each change of the state.
    pub(super) async fn wait_for<R>(
        &self,
        mut poll: impl FnMut(&mut WorldState, HostIndex) -> Result<Option<R>>,
    ) -> Result<R> {
        loop {
            let changed = self.shared.changed.notified();
            if let Some(result) = self.with_state(&mut poll)? {
                return Ok(result);
            }
            changed.await;
        }
    }
}

#[derive(Debug)]
pub(super) struct PendingOperation(Arc<Simulation>);

impl Drop for PendingOperation {
    fn drop(&mut self) {
        self.0.with(|state| state.pending_operations -= 1);
    }
}
