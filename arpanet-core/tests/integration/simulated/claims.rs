//! Conflicting claims in 1,000 random scenarios with partitions, suspended nodes and restarts.
//!
//! On all nodes, the earlier claim wins. The node of the later one detaches its container and emits an event.

use std::time::Duration;

use arpanet_core::cluster::ClusterEvent;
use arpanet_core::overlay::AttachAddr;
use arpanet_core::random::SeededRng;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::watch::Change;
use arpanet_core::{AppAddr, Claim, Cluster, ContainerName, NodeAddr};
use arpanet_testkit::simulation::World;
use tokio::sync::broadcast::Receiver;

use crate::simulated::fixtures::{attached, net, restarting, stored, web_in};

const NODES: u16 = 4;

fn contested_address() -> AppAddr {
    "10.1.0.5/16".parse().unwrap()
}

fn unrelated_container(name: &str) -> ContainerSpec {
    ContainerSpec::command(["httpd"])
        .named(name.parse().unwrap())
        .net(net())
}

/// A simulated cluster and the containers that claim the contested address.
struct ClaimScenario {
    seed: u64,
    world: World,
    nodes: Vec<Cluster>,
    events: Vec<Receiver<ClusterEvent>>,
    claimants: Vec<(usize, ContainerName)>,
    rng: SeededRng,
}

impl ClaimScenario {
    async fn new(seed: u64) -> Self {
        let world = World::new(seed);
        let mut rng = SeededRng::new(seed);
        world.set_delay(Duration::from_millis(rng.below(20)));
        let mut nodes = Vec::new();
        for membership in world.memberships(NODES).await.unwrap() {
            let node = world.cluster(membership.local_node.node);
            node.resume(membership).await.unwrap();
            nodes.push(node);
        }
        // This container is the source of pings. Its claim also advances the logical time.
        nodes[3].run(&unrelated_container("probe")).await.unwrap();
        world.settle().await;
        world.set_loss(rng.below(3) as f64 / 10.0);
        Self {
            seed,
            events: nodes.iter().map(Cluster::events).collect(),
            world,
            nodes,
            claimants: Vec::new(),
            rng,
        }
    }

    fn node_addr(&self, node: usize) -> NodeAddr {
        self.nodes[node].local_node()
    }

    /// Starts unrelated containers and waits, so that the claims have different logical times.
    async fn run_other_containers(&mut self, node: usize) {
        for number in 0..self.rng.below(3) {
            let name = format!("other-{node}-{number}");
            self.nodes[node]
                .run(&unrelated_container(&name))
                .await
                .unwrap();
        }
        tokio::time::sleep(Duration::from_millis(self.rng.below(400))).await;
    }

    async fn claim(&mut self, node: usize) {
        self.run_other_containers(node).await;
        let name = format!("w{}", self.rng.below(100));
        let spec = restarting(web_in(&name, contested_address()));
        let container = self.nodes[node].run(&spec).await.unwrap();
        self.claimants.push((node, container.name));
    }

    /// Ends a node's agent as by `kill -9`, or cuts the power of its host.
    fn stop_node(&mut self, node: usize, power: bool) {
        let host = self.node_addr(node);
        match power {
            true => self.world.power_off(host),
            false => self.world.kill_agent(host),
        }
    }

    async fn resume_node(&mut self, node: usize) {
        let host = self.node_addr(node);
        self.world.power_on(host);
        let membership = stored(&self.world, host);
        self.nodes[node] = self.world.cluster(host);
        self.events[node] = self.nodes[node].events();
        self.nodes[node].resume(membership).await.unwrap();
    }

    /// Returns the node of the earliest claim that is published.
    async fn oldest(&self) -> usize {
        let mut claims = Vec::new();
        for (node, name) in &self.claimants {
            let key = format!("claim/{}/{name}", contested_address().ip());
            let discovery = self.nodes[*node].discovery();
            let mut records = discovery.watch_records(&key).await.unwrap();
            let Some(Change::Snapshot(records)) = records.next().await else {
                panic!("seed {}: no snapshot", self.seed);
            };
            let record = &records[&(self.node_addr(*node), key)];
            let claim: Claim = serde_json::from_slice(&record.value).unwrap();
            let time = claim.logical_time;
            claims.push((time, self.node_addr(*node), name.clone(), *node));
        }
        claims.into_iter().min().unwrap().3
    }

    async fn check_winner(mut self) {
        self.world.set_loss(0.0);
        self.world.heal_all();
        self.world.settle().await;
        let seed = self.seed;
        let winner = self.oldest().await;
        let host = self.node_addr(winner);
        for node in 0..self.nodes.len() {
            let found = self.world.lookup(self.node_addr(node), "web");
            let nodes: Vec<NodeAddr> = found.iter().map(|one| one.node).collect();
            assert_eq!(nodes, [host], "seed {seed}: what node {node} finds");

            let attached = attached(&self.world, self.node_addr(node)).await;
            let mut addrs = attached.iter().map(|(_, addr)| *addr);
            assert_eq!(
                addrs.any(|addr| addr == AttachAddr::Application(contested_address())),
                node == winner,
                "seed {seed}: whether it is attached on node {node}"
            );

            let mut event_count = 0;
            while let Ok(event) = self.events[node].try_recv() {
                if let ClusterEvent::AddressLost {
                    addr, new_owner, ..
                } = event
                {
                    assert_eq!(addr, contested_address(), "seed {seed}");
                    assert!(
                        self.claimants.len() > 2 || new_owner == host,
                        "seed {seed}: to {new_owner}"
                    );
                    event_count += 1;
                }
            }
            let lost = node != winner && self.claimants.iter().any(|(at, _)| *at == node);
            assert_eq!(
                event_count,
                usize::from(lost),
                "seed {seed}: events of node {node}"
            );
        }
        let ip = contested_address().ip();
        let ping = self.world.ping((self.node_addr(3), "probe"), ip).await;
        assert!(ping.is_ok(), "seed {seed}: {ping:?}");
    }
}

/// Two or three isolated nodes assign the same address.
async fn partition(seed: u64) {
    let mut case = ClaimScenario::new(seed).await;
    let sides = 2 + case.rng.below(2) as usize;
    for node in 0..sides {
        let host = case.node_addr(node);
        case.world.partition([host]);
    }
    // The nodes may or may not have noticed the partition.
    if case.rng.below(2) == 0 {
        case.world.settle().await;
    }
    let first = case.rng.below(sides as u64) as usize;
    for step in 0..sides {
        case.claim((first + step) % sides).await;
    }
    case.check_winner().await;
}

/// The owner is isolated and its claim is suspended. Another node claims the address before the owner returns.
async fn suspended_owner(seed: u64) {
    let mut case = ClaimScenario::new(seed).await;
    let owner = case.rng.below(3) as usize;
    case.claim(owner).await;
    case.world.settle().await;
    let host = case.node_addr(owner);
    case.world.cut(host);
    case.world.settle().await;
    case.claim((owner + 1) % 3).await;
    case.world.settle().await;
    assert_eq!(case.oldest().await, owner, "seed {seed}");
    case.check_winner().await;
}

/// The same as [`suspended_owner`], but the owner's agent crashes or its host loses power.
async fn restarted_owner(seed: u64) {
    let mut case = ClaimScenario::new(seed).await;
    let owner = case.rng.below(3) as usize;
    case.claim(owner).await;
    case.world.settle().await;
    let power = case.rng.below(2) == 0;
    case.stop_node(owner, power);
    case.world.settle().await;
    case.claim((owner + 1) % 3).await;
    case.world.settle().await;
    case.resume_node(owner).await;
    // After a power cut, the owner's container has started last.
    let winner = if power { (owner + 1) % 3 } else { owner };
    assert_eq!(case.oldest().await, winner, "seed {seed}");
    case.check_winner().await;
}

async fn run_seeds(from: u64) {
    for seed in from..from + 250 {
        match seed % 3 {
            0 => partition(seed).await,
            1 => suspended_owner(seed).await,
            _ => restarted_owner(seed).await,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_older_claim_wins_in_seeds_0_to_249() {
    run_seeds(0).await;
}

#[tokio::test(start_paused = true)]
async fn the_older_claim_wins_in_seeds_250_to_499() {
    run_seeds(250).await;
}

#[tokio::test(start_paused = true)]
async fn the_older_claim_wins_in_seeds_500_to_749() {
    run_seeds(500).await;
}

#[tokio::test(start_paused = true)]
async fn the_older_claim_wins_in_seeds_750_to_999() {
    run_seeds(750).await;
}
