//! A running container keeps its fixed address against containers that start later.

use std::time::Duration;

use arpanet_core::cluster::ClusterEvent;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{AppAddr, Cluster, ErrorKind, NodeAddr, Runtime};
use arpanet_testkit::simulation::World;
use tokio::sync::broadcast::Receiver;

use crate::simulated::fixtures::{attached, name, net, received, restarting, stored, web_in};

const HOSTS: [&str; 3] = ["0.1", "0.2", "0.3"];

/// Indexes of the first holder and of its rival. Each has the lower address and is the founder once.
const PAIRS: [(usize, usize); 3] = [(0, 1), (1, 0), (2, 1)];

fn addr() -> AppAddr {
    "10.1.0.50/16".parse().unwrap()
}

fn db() -> ContainerSpec {
    restarting(web_in("db", addr()))
}

/// The ways in which a container gets a fixed address.
#[derive(Debug, Clone, Copy)]
enum Source {
    Run,
    Label,
    Attach,
    /// A reservation, as by Docker's network driver.
    Driver,
}

struct Scenario {
    world: World,
    nodes: Vec<Cluster>,
    events: Vec<Receiver<ClusterEvent>>,
    source: Source,
}

impl Scenario {
    /// Creates a cluster in which a container has the address.
    #[allow(clippy::print_stderr, reason = "names the case of a failure")]
    async fn new(source: Source, holder: usize) -> Self {
        eprintln!("{source:?}, first on {}", HOSTS[holder]);
        let (world, nodes) = World::with_clusters(3).await;
        let events = nodes.iter().map(Cluster::events).collect();
        let scenario = Self {
            world,
            nodes,
            events,
            source,
        };
        scenario.start_db(holder).await;
        scenario
    }

    async fn start_db(&self, host: usize) {
        let node = &self.nodes[host];
        match self.source {
            Source::Run => drop(node.run(&db()).await.unwrap()),
            Source::Label => drop(self.world.start_external(HOSTS[host], &db()).unwrap()),
            Source::Attach => {
                let mut spec = db();
                let request = spec.nets.remove(0);
                node.run(&spec).await.unwrap();
                node.attach(&name("db"), request).await.unwrap();
            }
            Source::Driver => {
                node.plumbing()
                    .reserve(net(), Some(addr().ip()))
                    .await
                    .unwrap();
                self.world.start_external(HOSTS[host], &db()).unwrap();
            }
        }
        self.wait().await;
    }

    /// Waits until failures are detected, and the timers of the nodes have expired.
    async fn wait(&self) {
        tokio::time::sleep(Duration::from_secs(20)).await;
        self.world.settle().await;
    }

    async fn power_off(&self, host: usize) {
        self.world.power_off(HOSTS[host]);
        self.wait().await;
    }

    async fn resume(&mut self, host: usize) {
        self.world.power_on(HOSTS[host]);
        self.nodes[host] = self.world.cluster(HOSTS[host]);
        self.events[host] = self.nodes[host].events();
        let membership = stored(&self.world, HOSTS[host]);
        self.nodes[host].resume(membership).await.unwrap();
        self.wait().await;
    }

    fn lost_to(&mut self, host: usize) -> Vec<NodeAddr> {
        let events = received(&mut self.events[host]).filter_map(|event| match event {
            ClusterEvent::AddressLost { new_owner, .. } => Some(new_owner),
            _ => None,
        });
        events.collect()
    }

    /// Ends all partitions. Checks that the winner was never detached, and that the loser reports its loss.
    async fn assert_winner(&mut self, winner: usize, loser: usize) {
        self.world.heal_all();
        self.wait().await;
        let node = self.nodes[winner].local_node();
        for (index, host) in HOSTS.into_iter().enumerate() {
            let found = self.world.lookup(host, "web");
            let found: Vec<NodeAddr> = found.iter().map(|instance| instance.node).collect();
            assert_eq!(found, [node], "at {host}");
            let count = attached(&self.world, host).await.len();
            assert_eq!(count, usize::from(index == winner), "at {host}");
        }
        assert_eq!(self.lost_to(winner), []);
        assert_eq!(self.lost_to(loser), [node]);
        let container = self.world.runtime(HOSTS[loser]).inspect(&name("db")).await;
        let lost = self.nodes[loser].lost_addresses(&container.unwrap());
        assert_eq!((lost[0].node, &lost[0].container), (node, &name("db")));
    }
}

fn cases() -> impl Iterator<Item = (Source, usize, usize)> {
    let sources = [Source::Run, Source::Label, Source::Attach, Source::Driver].into_iter();
    sources.flat_map(|source| PAIRS.map(|(first, rival)| (source, first, rival)))
}

#[tokio::test(start_paused = true)]
async fn a_replacement_wins_against_a_returning_host() {
    for (source, first, rival) in cases() {
        for is_isolated in [false, true] {
            let mut case = Scenario::new(source, first).await;
            case.power_off(first).await;
            case.start_db(rival).await;
            if is_isolated {
                case.world.cut(HOSTS[first]);
            }
            case.resume(first).await;
            case.assert_winner(rival, first).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_wins_against_a_returning_majority() {
    for (source, first, rival) in cases() {
        let mut case = Scenario::new(source, first).await;
        let returning = [first, 3 - first - rival];
        for host in returning {
            case.power_off(host).await;
        }
        case.start_db(rival).await;
        case.world.cut(HOSTS[rival]);
        for host in returning.into_iter().rev() {
            case.resume(host).await;
        }
        case.assert_winner(rival, first).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_host_to_return_wins_after_all_were_off() {
    for (source, first, rival) in cases() {
        for (early, late) in [(first, rival), (rival, first)] {
            let mut case = Scenario::new(source, first).await;
            case.power_off(first).await;
            case.start_db(rival).await;
            HOSTS
                .into_iter()
                .for_each(|host| case.world.power_off(host));
            for host in [early, 3 - first - rival, late] {
                case.resume(host).await;
            }
            case.assert_winner(early, late).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopped_container_loses_when_it_starts_again() {
    for (source, first, rival) in cases() {
        let mut case = Scenario::new(source, first).await;
        case.nodes[first].stop_container(&name("db")).await.unwrap();
        case.nodes[first].plumbing().release(addr()).await.unwrap();
        case.wait().await;
        case.start_db(rival).await;
        let runtime = case.world.runtime(HOSTS[first]);
        runtime.start(&name("db")).await.unwrap();
        case.assert_winner(rival, first).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_wins_after_a_restart_of_its_agent_in_a_partition() {
    for (source, first, rival) in cases() {
        for has_engine in [true, false] {
            let mut case = Scenario::new(source, first).await;
            case.world.kill_agent(HOSTS[first]);
            case.world.cut(HOSTS[first]);
            case.wait().await;
            case.start_db(rival).await;
            if !has_engine {
                case.world.stop_engine(HOSTS[first]);
            }
            case.resume(first).await;
            case.world.heal_all();
            case.wait().await;
            case.world.start_engine(HOSTS[first]);
            case.assert_winner(first, rival).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_started_in_isolation_wins_once_it_has_reached_the_others() {
    for (source, first, rival) in cases() {
        let mut case = Scenario::new(source, first).await;
        case.power_off(first).await;
        case.world.cut(HOSTS[first]);
        case.resume(first).await;
        case.world.heal_all();
        case.wait().await;
        // The rival's node knows no claim of the holder, and has missed fewer nodes than the holder at its start.
        case.world.cut(HOSTS[first]);
        let third = 3 - first - rival;
        for host in [rival, third] {
            case.power_off(host).await;
        }
        for host in [rival, third] {
            case.resume(host).await;
        }
        case.start_db(rival).await;
        case.assert_winner(first, rival).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_majority_wins_if_both_containers_start_in_a_partition() {
    for (source, first, rival) in cases() {
        let mut case = Scenario::new(source, first).await;
        case.nodes[first].remove(&name("db")).await.unwrap();
        case.nodes[first].plumbing().release(addr()).await.unwrap();
        case.wait().await;
        case.world.cut(HOSTS[first]);
        case.wait().await;
        case.start_db(first).await;
        case.start_db(rival).await;
        case.assert_winner(rival, first).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_reservation_names_the_holder_and_the_loser() {
    let mut case = Scenario::new(Source::Driver, 0).await;
    case.nodes[0].stop_container(&name("db")).await.unwrap();
    case.power_off(0).await;
    // The name follows that of reservations in the alphabet.
    case.nodes[1]
        .plumbing()
        .reserve(net(), Some(addr().ip()))
        .await
        .unwrap();
    case.world
        .start_external("0.2", &web_in("standby", addr()))
        .unwrap();
    // After a reboot, the engine requests addresses before it lists its containers.
    case.world.stop_engine("0.1");
    case.resume(0).await;
    let error = case.nodes[0]
        .plumbing()
        .reserve(net(), Some(addr().ip()))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(
        error.to_string().contains("held by standby on node 0.2"),
        "{error}"
    );
    case.world.start_engine("0.1");
    case.wait().await;
    assert_eq!(case.lost_to(0), [case.nodes[1].local_node()]);
    let stopped = case
        .world
        .runtime("0.1")
        .inspect(&name("db"))
        .await
        .unwrap();
    assert_eq!(
        case.nodes[0].lost_addresses(&stopped)[0].container,
        name("standby")
    );
}
