//! A simulated network of gossip engines in virtual time, with latency, packet loss, partitions and restarts. Equal
//! seeds give equal results.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::print_stderr,
    missing_docs,
    unreachable_pub
)]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use arpanet_core::admission::{ClusterKeys, PasswordVerifier};
use arpanet_core::discovery::{Member, MemberState, Record};
use arpanet_core::roster::{Role, Roster, RosterEntry};
use arpanet_core::transport::{relayed_address, relayed_node};
use arpanet_core::{NodeAddr, Result};
use arpanet_gossip::engine::converged_cluster::ConvergedCluster;
use arpanet_gossip::engine::{GossipEvent, OperationId, OperationResult};
use arpanet_gossip::{GossipConfig, GossipEngine, GossipState};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub(crate) use crate::nodes::*;

pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub fn endpoint(index: u16) -> SocketAddr {
    let [a, b] = index.to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(192, 168, a, b), 51820))
}

pub fn role(index: u16) -> Role {
    match index {
        1 => Role::Boot,
        index if index % 3 == 2 => Role::Client,
        _ => Role::Server,
    }
}

pub fn entry(index: u16) -> RosterEntry {
    roster_entry(index, role(index), endpoint(index))
}

/// Returns a record of about the size of an instance with an address and a tag.
fn encoded_instance(node: u16, service: u16) -> Bytes {
    let [a, b] = node.to_be_bytes();
    let text = format!(
        r#"{{"id":"{}:w{service}:10.1.{a}.{b}:80","service":"s{service}","ip":"10.1.{a}.{b}","port":80,"node":"{}","tags":["v1"],"health":"passing"}}"#,
        addr(node),
        addr(node)
    );
    Bytes::from(text)
}

#[derive(Debug)]
enum ScheduledEvent {
    DatagramArrives {
        to: SocketAddr,
        from: SocketAddr,
        datagram: Vec<u8>,
    },
    TimerFires {
        node: u16,
        start_count: u32,
    },
}

#[derive(Debug, Default)]
pub struct GossipHost {
    pub engine: Option<GossipEngine>,
    pub endpoint: Option<SocketAddr>,
    pub state: GossipState,
    pub roster: Roster,
    /// The keys that the node stored last.
    pub keys: Option<ClusterKeys>,
    /// The roster entry and the index of the signing key, if the node has replaced an earlier one at its address.
    pub replacement: Option<(RosterEntry, u16)>,
    start_count: u32,
    next_wake: Option<Duration>,
    /// The process does not run until this time.
    stalled_until: Duration,
    /// The value of the node's monotonic clock at time zero.
    clock_offset: Duration,
    pub members: BTreeMap<NodeAddr, Member>,
    pub records: BTreeMap<(NodeAddr, String), Record>,
    pub results: BTreeMap<OperationId, OperationResult>,
    pub is_synced: Option<bool>,
    pub is_evicted: bool,
    pub other_cluster_events: usize,
    /// The number of members that the node sees alive, including itself.
    pub alive_count: usize,
    /// How often the node saw a living member go down.
    pub down_count: usize,
    /// The number of members that the node knew alive from the start, without an event.
    preset_members: u16,
    pub sent_bytes: u64,
    pub sent_datagrams: u64,
    /// How often a deadline of the engine was reached.
    pub wake_count: u64,
}

pub struct GossipWorld {
    pub now: Duration,
    pub seed: u64,
    pub config: GossipConfig,
    pub hosts: BTreeMap<u16, GossipHost>,
    pub loss: f64,
    pub delay: (Duration, Duration),
    pub cuts: BTreeSet<(SocketAddr, SocketAddr)>,
    /// The connection on which one datagram is lost, and the number of datagrams before it.
    next_lost: Option<(SocketAddr, SocketAddr, usize)>,
    /// The source addresses that an attacker replaces, by sender and receiver.
    pub rewritten_sources: BTreeMap<(SocketAddr, SocketAddr), SocketAddr>,
    /// Interval at which [`run_until`](Self::run_until) checks its condition.
    pub step: Duration,
    pub recording: Vec<(SocketAddr, SocketAddr, Vec<u8>)>,
    pub is_recording: bool,
    has_relays: bool,
    queue: BTreeMap<(Duration, u64), ScheduledEvent>,
    next_event_id: u64,
    hosts_by_endpoint: HashMap<SocketAddr, u16>,
    rng: StdRng,
}

impl GossipWorld {
    pub fn new(seed: u64) -> Self {
        // Visible only when the test fails.
        eprintln!("seed {seed}");
        Self {
            now: secs(1),
            seed,
            config: GossipConfig::default(),
            hosts: BTreeMap::new(),
            loss: 0.0,
            delay: (Duration::from_micros(100), Duration::from_micros(900)),
            cuts: BTreeSet::new(),
            next_lost: None,
            rewritten_sources: BTreeMap::new(),
            step: ms(10),
            recording: Vec::new(),
            is_recording: false,
            has_relays: false,
            queue: BTreeMap::new(),
            next_event_id: 0,
            hosts_by_endpoint: HashMap::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Creates a cluster at node 1, which then admits nodes 2 to `count`.
    pub fn with_joined(seed: u64, count: u16) -> Self {
        let mut world = Self::new(seed);
        world.start(1, Roster::from_iter([entry(1)]));
        for index in 2..=count {
            world.join(index, 1);
        }
        world
    }

    /// Starts nodes 1 to `count` at this interval. All of them know the whole roster.
    pub fn with_roster(seed: u64, count: u16, every: Duration) -> Self {
        let mut world = Self::new(seed);
        let roster: Roster = (1..=count).map(entry).collect();
        for index in 1..=count {
            world.start(index, roster.clone());
            world.run(every);
        }
        world
    }

    /// Starts nodes that know the whole roster, and waits until they see each other.
    pub fn connected(seed: u64, count: u16) -> Self {
        let mut world = Self::with_roster(seed, count, ms(1));
        world.wait_until_all_alive(secs(2));
        world
    }

    /// Creates a converged cluster. The nodes publish no events for their initial state.
    pub fn converged(seed: u64, count: u16, services: u16) -> Self {
        Self::from_converged(seed, count, &Self::converged_cluster(count, services))
    }

    /// Creates a converged cluster without links between the nodes.
    pub fn converged_without_links(seed: u64, count: u16, services: u16) -> Self {
        let cluster = Self::converged_cluster(count, services).without_links();
        Self::from_converged(seed, count, &cluster)
    }

    fn converged_cluster(count: u16, services: u16) -> ConvergedCluster {
        let records = |node| {
            (0..services).map(move |service| {
                (
                    format!("i/{node}-{service}"),
                    encoded_instance(node, service),
                )
            })
        };
        let nodes = (1..=count).map(|node| (entry(node), signing_key(node), records(node)));
        ConvergedCluster::new(CLUSTER, nodes)
    }

    fn from_converged(seed: u64, count: u16, cluster: &ConvergedCluster) -> Self {
        let mut world = Self::new(seed);
        for index in 1..=count {
            world.add_converged(index, count, cluster);
        }
        world
    }

    fn add_converged(&mut self, index: u16, count: u16, cluster: &ConvergedCluster) {
        let host = GossipHost {
            endpoint: Some(endpoint(index)),
            clock_offset: Duration::from_millis(self.rng.random_range(0..1_000_000_000)),
            is_synced: Some(true),
            alive_count: usize::from(count),
            preset_members: count,
            ..GossipHost::default()
        };
        // Distributes the probes of all nodes evenly.
        let now =
            host.clock_offset + self.now + Duration::from_micros(self.rng.random_range(0..150_000));
        let (config, key, seed) = (self.config.clone(), cluster_key(), self.rng.random());
        let engine = cluster.engine(config, addr(index), &key, &signing_key(index), now, seed);
        self.hosts_by_endpoint.insert(endpoint(index), index);
        let engine = Some(engine.unwrap());
        self.hosts.insert(index, GossipHost { engine, ..host });
        self.process_output(index);
    }

    pub fn join(&mut self, index: u16, seed: u16) {
        let operation = self.call(seed, |engine, now| engine.admit(now, entry(index)).unwrap());
        self.wait_for_acks(seed, operation);
        let roster = self.engine(seed).roster().clone();
        // A seed sends the same keys to a joining node.
        let mut keys = self.engine(seed).keys();
        keys.password_verifier = keys.password_verifier.filter(|_| role(index).admits());
        self.hosts.entry(index).or_default().keys = Some(keys);
        self.start(index, roster);
        self.wait_until_ready(secs(5), index);
    }

    pub fn start(&mut self, index: u16, roster: Roster) {
        let seed = self.rng.random();
        let clock_offset = Duration::from_millis(self.rng.random_range(0..1_000_000_000));
        let host = self.hosts.entry(index).or_default();
        let at = *host.endpoint.get_or_insert(endpoint(index));
        self.hosts_by_endpoint.insert(at, index);
        host.start_count += 1;
        host.preset_members = 0;
        host.clock_offset = clock_offset;
        host.next_wake = None;
        host.is_synced = None;
        host.members.clear();
        host.alive_count = 0;
        host.records.clear();
        host.roster = roster.clone();
        let (own_entry, key_index) = host.replacement.clone().unwrap_or((entry(index), index));
        let mut membership = membership(own_entry, roster);
        if let Some(keys) = host.keys.clone() {
            (membership.key, membership.password_verifier) = (keys.key, keys.password_verifier);
        }
        let mut engine = GossipEngine::new(
            self.config.clone(),
            &membership,
            &signing_key(key_index),
            &host.state,
            clock_offset + self.now,
            seed,
        )
        .unwrap();
        if self.has_relays {
            engine.enable_relays();
        }
        host.engine = Some(engine);
        self.process_output(index);
    }

    /// Lets each running host forward datagrams between those that it reaches.
    pub fn with_relays(mut self) -> Self {
        self.has_relays = true;
        for engine in self.hosts.values_mut().flat_map(|host| &mut host.engine) {
            engine.enable_relays();
        }
        self
    }

    fn send_through_relay(&mut self, from: u16, to: u16, datagram: Vec<u8>) {
        let at = |index: u16| self.hosts[&index].endpoint.unwrap();
        let connects = |relay: u16, end: u16| {
            relay != end
                && !self.cuts.contains(&(at(relay), at(end)))
                && !self.cuts.contains(&(at(end), at(relay)))
        };
        let has_relay = self
            .running()
            .into_iter()
            .any(|relay| connects(relay, from) && connects(relay, to));
        let (to, from) = (at(to), relayed_address(addr(from)));
        if has_relay && !self.rng.random_bool(self.loss) {
            let at = self.now + 2 * self.rng.random_range(self.delay.0..=self.delay.1);
            self.schedule(at, ScheduledEvent::DatagramArrives { to, from, datagram });
        }
    }

    /// Stops a node without notice. Its stored state stays.
    pub fn kill(&mut self, index: u16) {
        let host = self.hosts.get_mut(&index).unwrap();
        let engine = host.engine.take().unwrap();
        host.state = engine.state();
        host.roster = engine.roster().clone();
    }

    /// Changes the endpoint of a host.
    pub fn move_to(&mut self, index: u16, at: SocketAddr) {
        let host = self.hosts.get_mut(&index).unwrap();
        let before = host.endpoint.replace(at);
        let is_on = host.engine.is_some();
        before.map(|before| self.hosts_by_endpoint.remove(&before));
        if is_on {
            self.hosts_by_endpoint.insert(at, index);
        }
    }

    /// Lets an attacker relay all datagrams between two nodes from this address.
    pub fn relay(&mut self, one: u16, other: u16, at: SocketAddr) {
        let [from, to] = [one, other].map(|index| self.hosts[&index].endpoint.unwrap());
        self.rewritten_sources.insert((from, to), at);
        self.cuts.insert((to, from));
        self.hosts_by_endpoint.insert(at, one);
    }

    /// Removes an attacker's relay and all partitions.
    pub fn end_relay(&mut self, at: SocketAddr) {
        self.rewritten_sources.clear();
        self.cuts.clear();
        self.hosts_by_endpoint.remove(&at);
    }

    /// Returns the endpoint of every member as each running node sees it.
    pub fn observed_endpoints(&self) -> BTreeMap<(u16, NodeAddr), Option<SocketAddr>> {
        let running = self.running().into_iter();
        let of = |at: u16| {
            let members = self.hosts[&at].members.values();
            members.map(move |member| ((at, member.node), member.endpoint))
        };
        running.flat_map(of).collect()
    }

    /// Whether all running nodes know the current endpoints of all others.
    pub fn all_located(&self) -> bool {
        let running = self.running();
        running.iter().all(|at| {
            running.iter().all(|of| {
                let member = self.hosts[at].members.get(&addr(*of));
                member.is_some_and(|member| member.endpoint == self.hosts[of].endpoint)
            })
        })
    }

    /// Returns the datagrams that all nodes send per second.
    pub fn datagram_rate(&mut self, span: Duration) -> u64 {
        let sent =
            |world: &Self| -> u64 { world.hosts.values().map(|host| host.sent_datagrams).sum() };
        let before = sent(self);
        self.run(span);
        (sent(self) - before) / span.as_secs().max(1)
    }

    pub fn restart(&mut self, index: u16) {
        let roster = self.hosts[&index].roster.clone();
        self.start(index, roster);
    }

    pub fn engine(&self, index: u16) -> &GossipEngine {
        self.hosts[&index].engine.as_ref().unwrap()
    }

    pub fn call<R>(
        &mut self,
        index: u16,
        call: impl FnOnce(&mut GossipEngine, Duration) -> R,
    ) -> R {
        let host = self.hosts.get_mut(&index).unwrap();
        let now = host.clock_offset + self.now;
        let result = call(host.engine.as_mut().unwrap(), now);
        self.process_output(index);
        result
    }

    /// Publishes a record when the node is ready.
    pub fn publish(&mut self, index: u16, key: &str, value: &str) -> OperationId {
        self.wait_until_ready(secs(3), index);
        let value = Bytes::copy_from_slice(value.as_bytes());
        self.call(index, |engine, now| {
            engine.publish(now, key, value).unwrap()
        })
    }

    /// Runs until an operation has succeeded, and returns the members that did not acknowledge it.
    pub fn wait_for_acks(&mut self, index: u16, operation: OperationId) -> Vec<NodeAddr> {
        self.run_until(secs(10), "finished", |world| {
            world.hosts[&index].results.contains_key(&operation)
        });
        match &self.hosts[&index].results[&operation] {
            OperationResult::Completed { unacknowledged } => {
                unacknowledged.iter().copied().collect()
            }
            result => panic!("{result:?}"),
        }
    }

    /// Lets node `at` remove a member, and waits for the acknowledgements.
    pub fn remove_member(&mut self, at: u16, member: u16) -> Result<Vec<NodeAddr>> {
        let operation = self.call(at, |engine, now| engine.remove_member(now, addr(member)))?;
        Ok(self.wait_for_acks(at, operation))
    }

    /// Rotates the key, with a new password if one is given.
    pub fn rotate_key(&mut self, index: u16, password: Option<&str>) -> OperationId {
        let bytes = password.map(|password| password.as_bytes().to_vec());
        let verifier = bytes.map(|bytes| PasswordVerifier::from_bytes(bytes).unwrap());
        self.call(index, |engine, now| {
            engine.rotate_key(now, verifier).unwrap()
        })
    }

    pub fn rotate_key_and_wait(&mut self, index: u16, password: Option<&str>) -> Vec<NodeAddr> {
        let operation = self.rotate_key(index, password);
        self.wait_for_acks(index, operation)
    }

    /// Whether these nodes have stored the same keys.
    pub fn have_same_keys(&self, nodes: &[u16]) -> bool {
        let keys = self.engine(nodes[0]).keys();
        nodes.iter().all(|at| {
            let other_keys = self.engine(*at).keys();
            let stored = self.hosts[at].keys.as_ref();
            other_keys.key == keys.key && stored.is_none_or(|stored| *stored == other_keys)
        }) && self.common_verifier(nodes).is_some()
    }

    /// Returns the password verifier of these nodes, if all that admit others have the same.
    pub fn common_verifier(&self, nodes: &[u16]) -> Option<Option<PasswordVerifier>> {
        let mut servers = nodes.iter().filter(|at| {
            let entry = self.engine(**at).roster().entry(addr(**at));
            entry.is_some_and(|entry| entry.role.admits())
        });
        let verifier = self.engine(*servers.next()?).keys().password_verifier;
        servers
            .all(|at| self.engine(*at).keys().password_verifier == verifier)
            .then_some(verifier)
    }

    pub fn cut_one_way(&mut self, from: u16, to: u16) {
        let pair = (
            self.hosts[&from].endpoint.unwrap(),
            self.hosts[&to].endpoint.unwrap(),
        );
        self.cuts.insert(pair);
    }

    pub fn cut(&mut self, one: u16, other: u16) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Separates these nodes from all others.
    pub fn isolate(&mut self, inside: &[u16]) {
        let all: Vec<u16> = self.hosts.keys().copied().collect();
        for one in inside {
            for other in all.iter().filter(|other| !inside.contains(other)) {
                self.cut(*one, *other);
            }
        }
    }

    /// Drops one datagram on this connection, after the next `nth` ones.
    pub fn drop_nth_datagram(&mut self, from: u16, to: u16, nth: usize) {
        let at = |node: u16| self.hosts[&node].endpoint.unwrap();
        self.next_lost = Some((at(from), at(to), nth));
    }

    fn is_lost(&mut self, from: SocketAddr, to: SocketAddr) -> bool {
        let Some(lost) = &mut self.next_lost else {
            return false;
        };
        if (lost.0, lost.1) != (from, to) {
            return false;
        }
        if lost.2 == 0 {
            self.next_lost = None;
            return true;
        }
        lost.2 -= 1;
        false
    }

    pub fn heal(&mut self) {
        self.cuts.clear();
    }

    /// Stops a process for a while. Its datagrams arrive later.
    pub fn stall(&mut self, index: u16, span: Duration) {
        let until = self.now + span;
        self.hosts.get_mut(&index).unwrap().stalled_until = until;
    }

    /// Resumes all stalled processes.
    pub fn resume_all(&mut self) {
        for host in self.hosts.values_mut() {
            host.stalled_until = Duration::ZERO;
        }
    }

    /// Lets a node's monotonic clock jump forward, as after a suspend.
    pub fn jump_clock(&mut self, index: u16, by: Duration) {
        let host = self.hosts.get_mut(&index).unwrap();
        host.clock_offset += by;
        host.next_wake = None;
        self.call(index, |engine, now| engine.handle_timer(now));
    }

    pub fn record(&self, at: u16, owner: u16, key: &str) -> Option<&Record> {
        self.hosts[&at].records.get(&(addr(owner), key.to_owned()))
    }

    pub fn member_state(&self, at: u16, member: u16) -> Option<MemberState> {
        self.hosts[&at]
            .members
            .get(&addr(member))
            .map(|member| member.state)
    }

    /// Whether all running nodes see each other alive.
    pub fn all_alive(&self) -> bool {
        self.all_count_alive() && self.see_each_other(&self.running())
    }

    pub fn see_each_other(&self, nodes: &[u16]) -> bool {
        let sees = |at, other| self.member_state(at, other) == Some(MemberState::Alive);
        nodes.iter().all(|at| nodes.iter().all(|of| sees(*at, *of)))
    }

    /// Whether node `at` considers the owner of the record `web` down, and has suspended the record.
    pub fn is_suspended(&self, at: u16, owner: u16) -> bool {
        let record = self.record(at, owner, "web");
        self.member_state(at, owner) == Some(MemberState::Down)
            && record.is_some_and(|record| record.suspended)
    }

    pub fn is_restored(&self, at: u16, owner: u16) -> bool {
        self.record(at, owner, "web")
            .is_some_and(|record| !record.suspended)
    }

    /// Returns how often any node saw a living member go down.
    pub fn down_count(&self) -> usize {
        self.hosts.values().map(|host| host.down_count).sum()
    }

    pub fn sent_bytes(&self) -> u64 {
        self.hosts.values().map(|host| host.sent_bytes).sum()
    }

    /// Whether all running nodes count the right number of living members. Use this instead of
    /// [`all_alive`](Self::all_alive) for converged clusters, which publish no events for their initial state.
    pub fn all_count_alive(&self) -> bool {
        let running = self.running();
        running
            .iter()
            .all(|at| self.hosts[at].alive_count == running.len())
    }

    pub fn running(&self) -> Vec<u16> {
        self.hosts
            .iter()
            .filter(|(_, host)| host.engine.is_some())
            .map(|(index, _)| *index)
            .collect()
    }

    /// Whether all running nodes have this record.
    pub fn is_replicated(&self, owner: u16, key: &str, value: &str) -> bool {
        self.running().iter().all(|at| {
            self.record(*at, owner, key)
                .is_some_and(|record| record.value == value.as_bytes())
        })
    }

    /// Runs until a condition is met, and returns the duration.
    pub fn run_until(
        &mut self,
        limit: Duration,
        what: &str,
        condition: impl Fn(&Self) -> bool,
    ) -> Duration {
        let begin = self.now;
        while !condition(self) {
            assert!(
                self.now < begin + limit,
                "timeout after {limit:?}: {what} (seed {})",
                self.seed
            );
            self.run(self.step);
        }
        self.now - begin
    }

    pub fn wait_until_ready(&mut self, limit: Duration, index: u16) {
        self.run_until(limit, "ready", |world| {
            world.hosts[&index].is_synced.is_some()
        });
    }

    pub fn wait_until_all_alive(&mut self, limit: Duration) -> Duration {
        self.run_until(limit, "all alive", Self::all_alive)
    }

    pub fn wait_until_down(&mut self, limit: Duration, observers: &[u16], member: u16) -> Duration {
        self.run_until(limit, "down", |world| {
            let sees_down = |at: &u16| world.member_state(*at, member) == Some(MemberState::Down);
            observers.iter().all(sees_down)
        })
    }

    /// Runs until all running nodes have this record.
    pub fn wait_for_record(
        &mut self,
        limit: Duration,
        owner: u16,
        key: &str,
        value: &str,
    ) -> Duration {
        self.run_until(limit, "replicated", |world| {
            world.is_replicated(owner, key, value)
        })
    }

    /// Runs until all running nodes see each other alive and have this record.
    pub fn wait_until_alive_with_record(
        &mut self,
        limit: Duration,
        owner: u16,
        key: &str,
        value: &str,
    ) {
        self.run_until(limit, "all alive and replicated", |world| {
            world.all_alive() && world.is_replicated(owner, key, value)
        });
    }

    pub fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(entry) = self.queue.first_entry() {
            if entry.key().0 > end {
                break;
            }
            self.now = entry.key().0;
            let event = entry.remove();
            if let Some(until) = self.stalled_until(&event) {
                self.schedule(until, event);
                continue;
            }
            match event {
                ScheduledEvent::TimerFires { node, start_count } => {
                    let host = self.hosts.get_mut(&node).unwrap();
                    if host.start_count == start_count && host.engine.is_some() {
                        host.next_wake = None;
                        let deadline = host.engine.as_ref().and_then(GossipEngine::next_deadline);
                        let now = host.clock_offset + self.now;
                        host.wake_count +=
                            u64::from(deadline.is_some_and(|deadline| deadline <= now));
                        self.call(node, |engine, now| engine.handle_timer(now));
                    }
                }
                ScheduledEvent::DatagramArrives { to, from, datagram } => {
                    if let Some(node) = self.hosts_by_endpoint.get(&to).copied()
                        && self.hosts[&node].engine.is_some()
                    {
                        self.call(node, |engine, now| {
                            engine.handle_datagram(now, from, &datagram)
                        });
                    }
                }
            }
        }
        self.now = end;
    }

    /// Returns when the stalled receiver of an event resumes.
    fn stalled_until(&self, event: &ScheduledEvent) -> Option<Duration> {
        let node = match event {
            ScheduledEvent::TimerFires { node, .. } => node,
            ScheduledEvent::DatagramArrives { to, .. } => self.hosts_by_endpoint.get(to)?,
        };
        let until = self.hosts[node].stalled_until;
        (until > self.now).then_some(until)
    }

    /// Delivers a datagram now, as an attacker could.
    pub fn inject(&mut self, from: SocketAddr, to: SocketAddr, datagram: Vec<u8>) {
        self.schedule(
            self.now,
            ScheduledEvent::DatagramArrives { to, from, datagram },
        );
    }

    fn schedule(&mut self, at: Duration, event: ScheduledEvent) {
        self.next_event_id += 1;
        self.queue.insert((at, self.next_event_id), event);
    }

    fn process_output(&mut self, index: u16) {
        let host = self.hosts.get_mut(&index).unwrap();
        let Some(mut engine) = host.engine.take() else {
            return;
        };
        let from = host.endpoint.unwrap();
        let mut transmits = Vec::new();
        while let Some(transmit) = engine.poll_transmit() {
            host.sent_bytes += transmit.datagram.len() as u64 + 28;
            host.sent_datagrams += 1;
            assert!(transmit.datagram.len() <= 1_200);
            transmits.push(transmit);
        }
        while let Some(event) = engine.poll_event() {
            host.apply_event(event);
        }
        let (start_count, clock_offset) = (host.start_count, host.clock_offset);
        let due = engine
            .next_deadline()
            .map(|at| at.saturating_sub(clock_offset).max(self.now));
        let wake = due.filter(|due| host.next_wake.is_none_or(|wake| *due < wake));
        host.next_wake = wake.or(host.next_wake);
        host.engine = Some(engine);
        if let Some(at) = wake {
            self.schedule(
                at,
                ScheduledEvent::TimerFires {
                    node: index,
                    start_count,
                },
            );
        }
        for transmit in transmits {
            if self.is_recording {
                self.recording
                    .push((from, transmit.to, transmit.datagram.clone()));
            }
            if let Some(node) = relayed_node(transmit.to) {
                self.send_through_relay(index, node.index(), transmit.datagram);
                continue;
            }
            if self.cuts.contains(&(from, transmit.to)) || self.rng.random_bool(self.loss) {
                continue;
            }
            if self.is_lost(from, transmit.to) {
                continue;
            }
            let at = self.now + self.rng.random_range(self.delay.0..=self.delay.1);
            let (to, datagram) = (transmit.to, transmit.datagram);
            let rewritten_source = self.rewritten_sources.get(&(from, to)).copied();
            let from = rewritten_source.unwrap_or(from);
            self.schedule(at, ScheduledEvent::DatagramArrives { to, from, datagram });
        }
    }
}

impl GossipHost {
    fn apply_event(&mut self, event: GossipEvent) {
        match event {
            GossipEvent::Ready { is_synced } => self.is_synced = Some(is_synced),
            GossipEvent::Member(member) => {
                let is_alive = member.state != MemberState::Down;
                let preset = member.node.index() <= self.preset_members;
                let before = self.members.insert(member.node, member);
                let was_alive = before.map_or(preset, |before| before.state != MemberState::Down);
                self.down_count += usize::from(was_alive && !is_alive);
                self.alive_count =
                    self.alive_count + usize::from(is_alive) - usize::from(was_alive);
            }
            GossipEvent::MemberGone(node) => {
                let preset = node.index() <= self.preset_members;
                let before = self.members.remove(&node);
                let was_alive = before.map_or(preset, |before| before.state != MemberState::Down);
                self.alive_count -= usize::from(was_alive);
            }
            GossipEvent::Record { owner, key, record } => {
                match record {
                    Some(record) => self.records.insert((owner, key), record),
                    None => self.records.remove(&(owner, key)),
                };
            }
            GossipEvent::OperationFinished { id, result } => {
                self.results.insert(id, result);
            }
            GossipEvent::Keys(keys) => self.keys = Some(keys),
            GossipEvent::Evicted(_) => self.is_evicted = true,
            GossipEvent::OtherCluster { .. } => self.other_cluster_events += 1,
            _ => {}
        }
    }
}
