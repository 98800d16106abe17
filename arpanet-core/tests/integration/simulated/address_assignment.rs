//! Address assignment in 1,000 random scenarios with partitions, restarts, removed and new nodes. No two containers ever get
//! the same address.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use arpanet_core::admission::Seed;
use arpanet_core::cluster::ClusterEvent;
use arpanet_core::random::SeededRng;
use arpanet_core::roster::Role;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{AppNet, Cluster, ErrorKind, NodeAddr};
use arpanet_testkit::simulation::World;
use tokio::sync::broadcast::Receiver;

use crate::simulated::fixtures::{net, password, restarting, stored, web_in};

/// A simulated cluster and its history.
struct AssignmentScenario {
    seed: u64,
    world: World,
    net: AppNet,
    nodes: BTreeMap<NodeAddr, Cluster>,
    events: Vec<Receiver<ClusterEvent>>,
    rng: SeededRng,
    container_count: usize,
    assigned: usize,
}

impl AssignmentScenario {
    async fn new(seed: u64) -> Self {
        let world = World::new(seed);
        let mut rng = SeededRng::new(seed);
        world.set_delay(Duration::from_millis(rng.below(20)));
        // Small networks run out of addresses. In large ones, every node has a range.
        let prefix = [16, 24, 27, 28][rng.below(4) as usize];
        let mut case = Self {
            seed,
            world,
            net: format!("10.1.0.0/{prefix}").parse().unwrap(),
            nodes: BTreeMap::new(),
            events: Vec::new(),
            rng,
            container_count: 0,
            assigned: 0,
        };
        for index in 1..=3 {
            case.join(index).await;
        }
        case
    }

    async fn join(&mut self, index: u16) {
        let node = NodeAddr::from_index(index).unwrap();
        let cluster = self.world.cluster(node);
        match self.nodes.keys().next().copied() {
            None => cluster.boot(&password("Apples")).await.unwrap(),
            Some(seed) => {
                let seed = Seed::new(seed, self.world.endpoint(seed));
                let result = cluster
                    .join(&password("Apples"), Role::Server, seed, false)
                    .await;
                result.unwrap();
            }
        }
        self.events.push(cluster.events());
        self.nodes.insert(node, cluster);
    }

    fn random_node(&mut self) -> NodeAddr {
        let at = self.rng.below(self.nodes.len() as u64) as usize;
        *self.nodes.keys().nth(at).unwrap()
    }

    fn next_spec(&mut self) -> ContainerSpec {
        self.container_count += 1;
        restarting(web_in(&format!("w{}", self.container_count), self.net))
    }

    /// Runs a container on each of two nodes at the same time.
    async fn run_two_at_once(&mut self) {
        let (first_node, second_node) = (self.random_node(), self.random_node());
        let (first, second) = (self.next_spec(), self.next_spec());
        let (first_node, second_node) = (&self.nodes[&first_node], &self.nodes[&second_node]);
        let (first, second) = tokio::join!(first_node.run(&first), second_node.run(&second));
        for outcome in [first, second] {
            match outcome {
                Ok(_) => self.assigned += 1,
                Err(error) => assert!(
                    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Exhausted),
                    "seed {}: {error:?}",
                    self.seed
                ),
            }
        }
    }

    /// Ends a node's agent as by `kill -9`, or cuts the power of its host. Then starts the node again.
    async fn restart_random_node(&mut self) {
        let node = self.random_node();
        match self.rng.below(2) {
            0 => self.world.kill_agent(node),
            _ => self.world.power_off(node),
        }
        let pause = self.rng.below(3_000);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        self.world.power_on(node);
        let membership = stored(&self.world, node);
        let cluster = self.world.cluster(node);
        self.events.push(cluster.events());
        cluster.resume(membership).await.unwrap();
        self.nodes.insert(node, cluster);
    }

    async fn random_step(&mut self) {
        match self.rng.below(10) {
            0 => {
                let node = self.random_node();
                self.world.partition([node]);
            }
            1 => self.world.heal_all(),
            2 => self.restart_random_node().await,
            3 => {
                // Another client of the engine starts a container.
                let (node, spec) = (self.random_node(), self.next_spec());
                self.world.start_external(node, &spec).unwrap();
            }
            4 => {
                let node = self.random_node();
                let result = self.nodes[&node].plumbing().reserve(self.net, None).await;
                self.assigned += usize::from(result.is_ok());
            }
            _ => self.run_two_at_once().await,
        }
        let pause = self.rng.below(500);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }

    /// Removes a dead node, and adds a new one.
    async fn replace_random_node(&mut self) {
        self.world.heal_all();
        self.world.settle().await;
        let dead = self.random_node();
        self.world.power_off(dead);
        self.nodes.remove(&dead);
        self.world.settle().await;
        let live_node = self.nodes.values().next().unwrap();
        live_node.discovery().remove_member(dead).await.unwrap();
        self.world.settle().await;
        self.join(4).await;
    }

    async fn check_unique_addresses(mut self) -> usize {
        self.world.heal_all();
        self.world.settle().await;
        let mut holders: BTreeMap<Ipv4Addr, String> = BTreeMap::new();
        for (node, cluster) in &self.nodes {
            let containers = cluster.runtime().unwrap().list().await.unwrap();
            let of_containers = containers.iter().flat_map(|container| {
                let addrs = Cluster::container_addresses(container).into_iter();
                addrs.map(|addr| (addr.ip(), format!("{} on {node}", container.name)))
            });
            let reserved = cluster.plumbing().reserved_addresses().into_iter();
            let reserved = reserved.map(|addr| (addr.ip(), format!("reserved on {node}")));
            for (ip, holder) in of_containers.chain(reserved) {
                let other = holders.insert(ip, holder.clone());
                assert_eq!(other, None, "seed {}: {ip} of {holder} too", self.seed);
            }
        }
        for events in &mut self.events {
            while let Ok(event) = events.try_recv() {
                let lost = matches!(event, ClusterEvent::AddressLost { .. });
                assert!(!lost, "seed {}: {event:?}", self.seed);
            }
        }
        // With all nodes reachable, a container gets the last free address from any node.
        let node = self.random_node();
        let spec = self.next_spec();
        let result = self.nodes[&node].run(&spec).await;
        assert!(
            result.is_ok() || result.as_ref().unwrap_err().kind() == ErrorKind::Exhausted,
            "seed {}: {result:?}",
            self.seed
        );
        self.assigned
    }
}

async fn run_seeds(from: u64) {
    let mut assigned = 0;
    for seed in from..from + 250 {
        let mut case = AssignmentScenario::new(seed).await;
        for _ in 0..6 {
            case.random_step().await;
        }
        if seed % 3 == 0 {
            case.replace_random_node().await;
            for _ in 0..3 {
                case.random_step().await;
            }
        }
        assigned += case.check_unique_addresses().await;
    }
    // Most attempts must succeed.
    assert!(assigned > 250, "{assigned}");
}

#[tokio::test(start_paused = true)]
async fn assigns_unique_addresses_in_seeds_0_to_249() {
    run_seeds(0).await;
}

#[tokio::test(start_paused = true)]
async fn assigns_unique_addresses_in_seeds_250_to_499() {
    run_seeds(250).await;
}

#[tokio::test(start_paused = true)]
async fn assigns_unique_addresses_in_seeds_500_to_749() {
    run_seeds(500).await;
}

#[tokio::test(start_paused = true)]
async fn assigns_unique_addresses_in_seeds_750_to_999() {
    run_seeds(750).await;
}

#[tokio::test(start_paused = true)]
async fn only_known_networks_have_free_addresses_without_their_owner() {
    let (world, nodes) = World::with_clusters(3).await;
    let shared: AppNet = net();
    let result = nodes[1]
        .create_network("shop".parse().unwrap(), Some(shared))
        .await;
    result.unwrap();
    world.settle().await;
    world.cut("0.1");
    world.settle().await;
    // All nodes got a share of this network when it was created.
    let mut spec = web_in("w1", shared);
    nodes[1].run(&spec).await.unwrap();
    // This network is new, and the owner of its addresses is unreachable.
    spec = web_in("w2", "10.2.0.0/16");
    let error = nodes[2].run(&spec).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("0.1"), "{error}");
    world.heal_all();
    world.settle().await;
    nodes[2].run(&spec).await.unwrap();
}
