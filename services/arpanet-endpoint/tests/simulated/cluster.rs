//! Hosts with a node, an endpoint and a fake engine. Their numbers start at 0.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arpanet_client::problems::{ClusterState, Problem};
use arpanet_client::{NodeDetails, StatusDetails};
use arpanet_core::admission::{Password, Seed};
use arpanet_core::cluster::CallStream;
use arpanet_core::discovery::Health;
use arpanet_core::relocation::FailoverSettings;
use arpanet_core::roster::Role;
use arpanet_core::runtime::{ContainerSpec, PublishedPort};
use arpanet_core::{Cluster, ContainerName, NodeAddr, label};
use arpanet_endpoint::{Endpoint, EndpointConfig, EndpointOptions, EngineHost};
use arpanet_test_support::engine::{Container, FakeEngine};
use arpanet_testkit::random_tests::for_each_seed;
use arpanet_testkit::simulation::World;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;
use tokio::sync::watch;

use crate::client::Docker;

pub(crate) const NETWORK: &str = "shop_default";
/// A program of each host listens on this port.
pub(crate) const PROGRAM_PORT: u16 = 25;
const SUBNET: &str = "10.1.0.0/24";

#[derive(Debug)]
struct FakeHost(FakeEngine, PathBuf);

impl EngineHost for FakeHost {
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn CallStream>>> {
        Box::pin(async { Ok(Box::new(self.0.connect()?) as _) })
    }

    fn has_path<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Option<bool>> {
        let has_file = self.1.join(&path[1..]).exists();
        Box::pin(async move { Some(has_file || self.0.state().content.contains_key(path)) })
    }

    fn root(&self) -> BoxFuture<'_, Option<PathBuf>> {
        Box::pin(async { Some(self.1.clone()) })
    }

    fn is_port_free(&self, port: PublishedPort) -> bool {
        port.host_port() != PROGRAM_PORT
    }
}

pub(crate) struct Host {
    pub(crate) address: NodeAddr,
    pub(crate) engine: FakeEngine,
    /// `None` while the host is off.
    pub(crate) node: Option<Cluster>,
    pub(crate) is_hidden: watch::Sender<bool>,
    pub(crate) state_dir: TempDir,
}

impl Host {
    /// Returns the file that stands for a path of this host.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.state_dir.path().join("root").join(&path[1..])
    }

    /// Returns the containers of its engine, without keepers.
    pub(crate) fn containers(&self) -> Vec<Container> {
        let state = self.engine.state();
        state
            .containers
            .values()
            .filter(|it| !it.is_keeper())
            .cloned()
            .collect()
    }

    pub(crate) fn keepers(&self) -> usize {
        let state = self.engine.state();
        state
            .containers
            .values()
            .filter(|it| it.is_keeper())
            .count()
    }

    pub(crate) fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.path(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
}

/// Runs a test with each seed, in virtual time. `filter` selects that test.
pub(crate) fn simulate_each_seed<F: Future<Output = ()>>(
    seeds: u64,
    filter: &str,
    test: impl Fn(u64) -> F + Sync,
) {
    let command = format!("cargo test -p arpanet-endpoint --test simulated {filter}");
    for_each_seed(seeds, &command, |seed| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(test(seed));
    });
}

pub(crate) async fn wait(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

pub(crate) struct SimulatedCluster {
    pub(crate) world: World,
    pub(crate) hosts: Vec<Host>,
    endpoints: Arc<Mutex<BTreeMap<NodeAddr, Arc<Endpoint>>>>,
}

impl SimulatedCluster {
    pub(crate) async fn start() -> Self {
        Self::with_versions([51; 3]).await
    }

    /// The engines get the API versions with these minor numbers.
    pub(crate) async fn with_versions(versions: [u16; 3]) -> Self {
        let (world, nodes) = World::with_clusters(3).await;
        let network = nodes[0].add_network(NETWORK, SUBNET.parse().unwrap(), Default::default());
        network.await.unwrap();
        let hosts = nodes.into_iter().zip(versions).map(|(node, version)| {
            let engine = FakeEngine::new(version, node.local_node().index().into());
            engine
                .state()
                .networks
                .insert(NETWORK.to_owned(), SUBNET.to_owned());
            Host {
                address: node.local_node(),
                engine,
                node: Some(node),
                is_hidden: watch::Sender::new(false),
                // Each change of an inventory syncs a file.
                state_dir: tempfile::tempdir_in("/dev/shm")
                    .or_else(|_| tempfile::tempdir())
                    .unwrap(),
            }
        });
        let (hosts, endpoints) = (hosts.collect(), Arc::default());
        let cluster = Self {
            world,
            hosts,
            endpoints,
        };
        for host in 0..3 {
            let root = cluster.hosts[host].path("/");
            std::fs::create_dir_all(root.join("var/lib/docker/volumes")).unwrap();
            cluster.hosts[host].engine.state().root = Some(root);
            cluster.mirror_containers(host);
            cluster.start_endpoint(host).await;
        }
        cluster.settle().await;
        cluster
    }

    pub(crate) fn node(&self, host: usize) -> &Cluster {
        self.hosts[host].node.as_ref().unwrap()
    }

    pub(crate) fn endpoint(&self, host: usize) -> Arc<Endpoint> {
        Arc::clone(&self.endpoints.lock()[&self.hosts[host].address])
    }

    pub(crate) async fn start_endpoint(&self, number: usize) {
        let (host, endpoints) = (&self.hosts[number], Arc::downgrade(&self.endpoints));
        let peers = self
            .world
            .host(host.address)
            .calls()
            .served_by(move |node, stream| {
                if let Some(endpoint) = endpoints
                    .upgrade()
                    .and_then(|it| it.lock().get(&node).cloned())
                {
                    endpoint.serve(stream);
                }
            });
        let config = EndpointConfig::new(
            "/run/docker.sock",
            "/run/arpanet2/docker.sock",
            host.state_dir.path(),
        );
        let mut options = EndpointOptions::default();
        options.host = Some(Arc::new(FakeHost(host.engine.clone(), host.path("/"))));
        options.is_hidden = Some(host.is_hidden.subscribe());
        let endpoint =
            Endpoint::start_with(self.node(number).clone(), Arc::new(peers), config, options);
        let endpoint = Arc::new(endpoint.await.unwrap());
        self.endpoints.lock().insert(host.address, endpoint);
    }

    pub(crate) async fn stop_endpoint(&self, host: usize) {
        let endpoint = self.endpoints.lock().remove(&self.hosts[host].address);
        endpoint.unwrap().stop().await;
    }

    /// Gives the node's runtime the running containers of the engine, so that they get addresses, names and ingress.
    fn mirror_containers(&self, host: usize) {
        let (world, address) = (self.world.clone(), self.hosts[host].address);
        let mut mirrored = BTreeMap::<String, ContainerName>::new();
        self.hosts[host].engine.state().observe(move |containers| {
            let running = containers
                .values()
                .filter(|it| it.state == "running" && !it.is_keeper());
            let current =
                BTreeMap::from_iter(running.map(|it| (it.id.clone(), it.name.parse().unwrap())));
            for (_, name) in mirrored.iter().filter(|it| !current.contains_key(it.0)) {
                world.remove_external(address, name);
            }
            for (id, name) in &current {
                match mirrored.get(id) {
                    Some(earlier) if earlier == name => {}
                    Some(earlier) => world.rename_external(address, earlier, name),
                    None => {
                        world.remove_external(address, name);
                        let spec = spec(&containers[id]).named(name.clone());
                        world.start_external(address, &spec).unwrap();
                    }
                }
            }
            mirrored = current;
        });
    }

    /// Waits until all nodes have noticed the last change.
    pub(crate) async fn settle(&self) {
        self.world.settle().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.world.settle().await;
    }

    pub(crate) async fn cut(&self, host: usize) {
        self.world.cut(self.hosts[host].address);
        self.settle().await;
    }

    pub(crate) async fn heal(&self) {
        self.world.heal_all();
        self.settle().await;
    }

    pub(crate) async fn power_off(&mut self, host: usize) {
        self.world.power_off(self.hosts[host].address);
        self.hosts[host].engine.state().power_off();
        self.stop_endpoint(host).await;
        self.hosts[host].node = None;
        self.settle().await;
    }

    pub(crate) async fn power_on(&mut self, host: usize) {
        let address = self.hosts[host].address;
        self.world.power_on(address);
        let node = self.world.cluster(address);
        node.resume(self.world.store(address).load().unwrap().unwrap())
            .await
            .unwrap();
        self.finish_start(host, node).await;
    }

    /// Joins a host that is off or cut off with a new identity, as `arpanet2 rejoin` does. Running containers keep running.
    pub(crate) async fn rejoin(&mut self, host: usize, seed: usize) {
        if self.hosts[host].node.take().is_some() {
            self.stop_endpoint(host).await;
            self.world.power_off(self.hosts[host].address);
        }
        let (address, seed) = (self.hosts[host].address, self.hosts[seed].address);
        self.world.heal(address);
        self.world.reinstall(address);
        let (node, password) = (
            self.world.cluster(address),
            Password::new("simulated").unwrap(),
        );
        let seed = Seed::new(seed, self.world.endpoint(seed));
        node.join(&password, Role::Server, seed, false)
            .await
            .unwrap();
        self.finish_start(host, node).await;
    }

    async fn finish_start(&mut self, host: usize, node: Cluster) {
        self.hosts[host].node = Some(node);
        self.hosts[host].engine.state().power_on();
        self.mirror_containers(host);
        self.start_endpoint(host).await;
        self.settle().await;
    }

    pub(crate) async fn enable_failover(&self) {
        let setting =
            (self.node(0)).put_record(FailoverSettings::KEY, r#"{"by_restart_policy": true}"#);
        setting.await.unwrap();
    }

    /// `docker system prune -af --volumes` on a host's own engine. As before Docker 23, this includes named volumes.
    pub(crate) async fn prune(&self, host: usize) {
        for objects in ["containers", "volumes", "images"] {
            let line = format!("POST /v1.41/{objects}/prune");
            self.engine(host)
                .send_exactly(&line, &json!(null))
                .await
                .unwrap();
        }
    }

    /// Whether a running container accepts the connections of clients that know its address.
    pub(crate) async fn accepts_connections(&self, host: usize, name: &str) -> bool {
        let (runtime, name) = (self.node(host).runtime().unwrap(), name.parse().unwrap());
        let namespace = runtime.inspect(&name).await.unwrap().namespace.unwrap();
        !self
            .world
            .overlay(self.hosts[host].address)
            .refuses_connections(&namespace)
    }

    /// Returns a client of a host's endpoint.
    pub(crate) fn docker(&self, host: usize) -> Docker {
        let endpoint = Arc::downgrade(&self.endpoint(host));
        Docker::new(move || {
            let (near, far) = tokio::io::duplex(1 << 16);
            endpoint.upgrade().unwrap().serve(far);
            near
        })
    }

    /// Returns a client of a host's own engine.
    pub(crate) fn engine(&self, host: usize) -> Docker {
        let engine = self.hosts[host].engine.clone();
        Docker::new(move || engine.connect().unwrap())
    }

    /// Returns the hosts whose engine has a container with this name.
    pub(crate) fn hosts_of(&self, name: &str) -> Vec<usize> {
        (0..3)
            .filter(|host| self.hosts[*host].engine.state().find(name).is_some())
            .collect()
    }

    /// Adds a line to the first volume or path of a container, and returns all its lines.
    pub(crate) fn append(&self, host: usize, name: &str, line: &str) -> String {
        let state = &mut *self.hosts[host].engine.state();
        let source = state
            .find(name)
            .unwrap()
            .sources()
            .next()
            .unwrap()
            .to_owned();
        let lines = state.content.get_mut(&source).unwrap();
        lines.insert(line.to_owned());
        Vec::from_iter(lines.iter().cloned()).join(" ")
    }

    /// Returns the host of each container that the DNS server of a host returns for a name.
    pub(crate) async fn resolve(&self, host: usize, name: &str) -> Vec<usize> {
        let hidden = self.endpoint(host).removed_containers().borrow().clone();
        let mut instances = self.node(host).instances().await.unwrap();
        instances.retain(|it| {
            let is_hidden = |(node, name): &(NodeAddr, String)| {
                it.id.as_str().starts_with(&format!("{node}:{name}:"))
            };
            ![Health::Suspended, Health::Critical].contains(&it.health)
                && it.names().any(|it| it == name)
                && !hidden.iter().any(is_hidden)
        });
        instances
            .iter()
            .map(|it| usize::from(it.node.index()) - 1)
            .collect()
    }

    /// Returns the problems that make `status --check` fail on a host.
    pub(crate) async fn problems(&self, host: usize) -> Vec<Problem> {
        let node = self.node(host);
        let nodes = node
            .nodes()
            .await
            .unwrap()
            .into_iter()
            .map(NodeDetails::from);
        let details: StatusDetails = serde_json::from_value(json!({
            "node": {"address": node.local_node(), "name": "local", "role": "server"},
            "ready": true, "version": "", "cluster": "", "stack": {"overlay": "", "discovery": "", "runtime": ""},
            "nodes": Vec::from_iter(nodes), "services": [],
        }))
        .unwrap();
        let mut state = ClusterState::from(details);
        (state.applications, state.ingress) = (node.applications(), node.ingress());
        state
            .problems()
            .into_iter()
            .filter(|it| it.degrades)
            .collect()
    }

    /// Same as [`problems`](Self::problems), as one text.
    pub(crate) async fn status(&self, host: usize) -> String {
        let problems = self.problems(host).await.into_iter();
        Vec::from_iter(
            problems.map(|it| format!("{}. {}", it.message, it.detail.unwrap_or_default())),
        )
        .join("\n")
    }
}

fn spec(container: &Container) -> ContainerSpec {
    let mut spec = ContainerSpec::image("image");
    spec.labels = serde_json::from_value(container.body["Labels"].clone()).unwrap_or_default();
    let config = label::parse(&spec.labels, None);
    spec.ingress = config.ingress;
    if spec.labels.contains_key(label::IP) {
        spec.nets = config.nets;
    } else if container.body["HostConfig"]["NetworkMode"] == NETWORK {
        spec = spec.net(SUBNET.parse().unwrap());
    }
    match spec.labels.get("com.docker.compose.service").cloned() {
        Some(service) => spec.alias(service.parse().unwrap()),
        None => spec,
    }
}
