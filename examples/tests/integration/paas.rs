//! The PaaS on simulated clusters, in virtual time. Each node runs its controller.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::runtime::{Check, ContainerSpec};
use arpanet_core::{Cluster, Runtime};
use arpanet_testkit::simulation::World;
use examples::paas::{App, Controller, Step};
use parking_lot::Mutex;
use tokio::time::sleep;

const GRACE: Duration = Duration::from_secs(5);
/// Enough time for each change in these tests.
const CONVERGENCE: Duration = Duration::from_secs(30);

struct Paas {
    world: World,
    nodes: Vec<Cluster>,
    /// The executed steps, each with the node of its controller.
    steps: Arc<Mutex<Vec<(String, Step)>>>,
}

impl Paas {
    /// Starts a cluster, and deploys nginx:1.
    async fn start(nodes: u16, replicas: usize) -> Self {
        let (world, nodes) = World::with_clusters(nodes).await;
        let steps = Arc::new(Mutex::new(Vec::new()));
        for node in &nodes {
            let (address, steps) = (node.local_node().to_string(), Arc::clone(&steps));
            tokio::spawn(Controller::new(node.clone(), GRACE).run(move |report| {
                steps
                    .lock()
                    .extend(report.map(|step| (address.clone(), step)));
            }));
        }
        let paas = Self {
            world,
            nodes,
            steps,
        };
        paas.deploy("nginx:1", replicas).await;
        sleep(CONVERGENCE).await;
        assert_eq!(paas.take_steps(), vec!["0.1 starts"; replicas]);
        paas
    }

    /// Stores the app's record on the last node.
    async fn deploy(&self, image: &str, replicas: usize) {
        let spec = ContainerSpec::image(image)
            .net("10.1.0.0/16".parse().unwrap())
            .service("web".parse().unwrap(), 80)
            .check(Check::new("http:/".parse().unwrap()));
        let app = App {
            name: "web".parse().unwrap(),
            replicas,
            spec,
        };
        let (key, value) = app.to_record().unwrap();
        let node = self.nodes.last().unwrap();
        node.put_record(&key, &value).await.unwrap();
    }

    /// Returns the steps since the last call.
    fn take_steps(&self) -> Vec<String> {
        let steps = std::mem::take(&mut *self.steps.lock()).into_iter();
        let steps = steps.map(|(leader, step)| match step {
            Step::Start(..) => format!("{leader} starts"),
            Step::Retire(..) => format!("{leader} retires"),
        });
        steps.collect()
    }

    /// Returns the nodes of the instances that a node finds, sorted.
    fn placement(&self, observer: &str) -> Vec<String> {
        let instances = self.world.lookup(observer, "web").into_iter();
        let mut nodes: Vec<_> = instances.map(|one| one.node.to_string()).collect();
        nodes.sort();
        nodes
    }

    /// Returns the images of all containers, from the engines.
    async fn images(&self) -> Vec<String> {
        let mut images = Vec::new();
        for node in &self.nodes {
            let runtime = self.world.runtime(node.local_node());
            let containers = runtime.list().await.unwrap().into_iter();
            images.extend(containers.filter_map(|container| container.spec.image));
        }
        images
    }
}

#[tokio::test(start_paused = true)]
async fn spreads_and_scales_an_app() {
    let paas = Paas::start(3, 3).await;
    assert_eq!(paas.placement("0.2"), ["0.1", "0.2", "0.3"]);
    for replicas in [6, 3, 0] {
        paas.deploy("nginx:1", replicas).await;
        sleep(CONVERGENCE).await;
        let expected = ["0.1", "0.2", "0.3"].map(|node| vec![node; replicas / 3]);
        assert_eq!(paas.placement("0.2"), expected.concat());
        assert_eq!(paas.images().await.len(), replicas);
    }
}

#[tokio::test(start_paused = true)]
async fn an_update_keeps_all_replicas_in_dns() {
    let paas = Paas::start(3, 3).await;
    paas.deploy("nginx:2", 3).await;
    let mut counts = BTreeSet::new();
    for _ in 0..3_000 {
        counts.insert(paas.placement("0.2").len());
        sleep(CONVERGENCE / 3_000).await;
    }
    assert_eq!(counts, [3, 4].into());
    assert_eq!(paas.take_steps(), ["0.1 starts", "0.1 retires"].repeat(3));
    assert_eq!(paas.images().await, ["nginx:2"; 3]);
    assert_eq!(paas.placement("0.2"), ["0.1", "0.2", "0.3"]);
}

#[tokio::test(start_paused = true)]
async fn replaces_a_replica_that_exits_and_ignores_a_damaged_record() {
    let paas = Paas::start(3, 3).await;
    paas.nodes[0].put_record("paas/api", "{").await.unwrap();
    let containers = paas.world.runtime("0.2").list().await.unwrap();
    let name = &containers[0].name;
    paas.world.exit_container("0.2", name, 1).unwrap();
    sleep(CONVERGENCE).await;
    assert_eq!(paas.take_steps(), ["0.1 retires", "0.1 starts"]);
    assert_eq!(paas.placement("0.3"), ["0.1", "0.2", "0.3"]);
}

#[tokio::test(start_paused = true)]
async fn the_next_node_takes_over_from_a_lost_leader() {
    let paas = Paas::start(3, 3).await;
    paas.world.power_off("0.1");
    sleep(CONVERGENCE).await;
    assert_eq!(paas.take_steps(), ["0.2 starts"]);
    assert_eq!(paas.placement("0.3"), ["0.2", "0.2", "0.3"]);
}

#[tokio::test(start_paused = true)]
async fn an_outage_within_the_grace_period_changes_nothing() {
    let paas = Paas::start(3, 3).await;
    paas.world.cut("0.3");
    sleep(GRACE).await;
    assert_eq!(paas.placement("0.1"), ["0.1", "0.2"]);
    paas.world.heal("0.3");
    sleep(CONVERGENCE).await;
    assert_eq!(paas.take_steps(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn only_the_majority_acts_during_a_partition() {
    let paas = Paas::start(5, 5).await;
    paas.world.partition(["0.1", "0.2"]);
    sleep(CONVERGENCE).await;
    assert_eq!(paas.take_steps(), ["0.3 starts"; 2]);
    assert_eq!(paas.placement("0.1"), ["0.1", "0.2"]);
    assert_eq!(paas.placement("0.3").len(), 5);

    paas.world.heal_all();
    sleep(CONVERGENCE).await;
    assert_eq!(paas.take_steps(), ["0.1 retires"; 2]);
    assert_eq!(paas.placement("0.1"), ["0.1", "0.2", "0.3", "0.4", "0.5"]);
    assert_eq!(paas.images().await.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_returning_leader_keeps_an_update_that_it_has_missed() {
    let paas = Paas::start(3, 3).await;
    paas.world.cut("0.1");
    sleep(GRACE).await;
    paas.deploy("nginx:2", 3).await;
    sleep(CONVERGENCE).await;
    paas.take_steps();

    paas.world.heal("0.1");
    sleep(CONVERGENCE).await;
    assert_eq!(paas.take_steps(), ["0.1 retires"]);
    assert_eq!(paas.images().await, ["nginx:2"; 3]);
}

#[tokio::test(start_paused = true)]
async fn moves_the_replicas_of_a_drained_node() {
    let paas = Paas::start(3, 3).await;
    let drained = paas.nodes[2].local_node();
    paas.nodes[1].drain(drained).await.unwrap();
    sleep(CONVERGENCE).await;
    assert_eq!(paas.take_steps().len(), 2);
    assert_eq!(paas.placement("0.2"), ["0.1", "0.1", "0.2"]);
    assert_eq!(paas.world.runtime("0.3").list().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn works_with_100_nodes() {
    let paas = Paas::start(100, 20).await;
    paas.world.partition(["0.1", "0.2", "0.3"]);
    sleep(GRACE * 3).await;
    assert_eq!(paas.take_steps(), ["0.4 starts"; 3]);
    let nodes = BTreeSet::from_iter(paas.placement("0.100"));
    assert_eq!(nodes.len(), 20);
}
