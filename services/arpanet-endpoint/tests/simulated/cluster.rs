//! Three hosts with a node, an endpoint and a fake engine, and what tests ask them. Their numbers start at 0.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use arpanet_client::Status;
use arpanet_client::problems::Problem;
use arpanet_core::relocation::FailoverSettings;
use arpanet_endpoint::Access;
use arpanet_problems::ClusterState;
use arpanet_testkit::engine::{EngineCluster, EngineState, FakeEngine};
use arpanet_testkit::random_tests::for_each_seed;
use arpanet_testkit::simulation::{TestImage, World};
use serde_json::{Value, json};

use crate::client::Docker;

pub(crate) const NETWORK: &str = "shop_default";
const SUBNET: &str = "10.1.0.0/24";
const LARGE_SUBNET: &str = "10.1.0.0/16";

/// The images of the tests of the service API.
pub(crate) const IMAGES: [(&str, TestImage); 4] = [
    ("healthy", TestImage::Healthy),
    (
        "registry.example/team/slow:1",
        TestImage::Slow(Duration::from_secs(2)),
    ),
    ("crashing", TestImage::Crashing),
    ("never-ready", TestImage::NeverReady),
];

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
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(test(seed));
    });
}

pub(crate) async fn wait(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

pub(crate) struct SimulatedCluster(pub(crate) EngineCluster);

impl Deref for SimulatedCluster {
    type Target = EngineCluster;

    fn deref(&self) -> &EngineCluster {
        &self.0
    }
}

impl DerefMut for SimulatedCluster {
    fn deref_mut(&mut self) -> &mut EngineCluster {
        &mut self.0
    }
}

impl SimulatedCluster {
    pub(crate) async fn start() -> Self {
        Self::with_versions([51; 3]).await
    }

    /// The engines get the API versions with these minor numbers.
    pub(crate) async fn with_versions(versions: [u16; 3]) -> Self {
        Self::with_engines(&versions, &[]).await
    }

    pub(crate) async fn with_images() -> Self {
        Self::with_hosts(3).await
    }

    /// Same as [`with_images`](Self::with_images), with any number of hosts.
    pub(crate) async fn with_hosts(count: usize) -> Self {
        Self::with_engines(&vec![51; count], &IMAGES).await
    }

    async fn with_engines(versions: &[u16], images: &[(&str, TestImage)]) -> Self {
        let (world, nodes) = World::with_clusters(versions.len().try_into().unwrap()).await;
        let subnet = if nodes.len() > 4 {
            LARGE_SUBNET
        } else {
            SUBNET
        };
        let network =
            nodes[0]
                .plumbing()
                .add_network(NETWORK, subnet.parse().unwrap(), Default::default());
        network.await.unwrap();
        let hosts = nodes.into_iter().zip(versions).map(|(node, version)| {
            let engine = FakeEngine::new(*version, node.local_node().index().into());
            engine.state().declare_images(images);
            (node, engine)
        });
        Self(EngineCluster::start(world, hosts).await)
    }

    pub(crate) async fn enable_failover(&self) {
        let setting =
            (self.node(0)).put_record(FailoverSettings::KEY, r#"{"by_restart_policy": true}"#);
        setting.await.unwrap();
    }

    /// Gives all engines an image with these settings. Its containers run until they are stopped.
    pub(crate) fn add_image(&self, name: &str, settings: &Value) {
        let id = format!("sha256:{:e>64}", self.hosts[0].engine.state().images.len());
        let image = json!({
            "Id": id, "RepoTags": [format!("{name}:latest")], "Architecture": "amd64", "Created": 1,
            "Config": settings, "RootFS": {"Layers": [id]},
        });
        for host in &self.hosts {
            host.engine.state().images.insert(id.clone(), image.clone());
        }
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
        self.client(host, Access::Host)
    }

    pub(crate) fn client(&self, host: usize, access: Access) -> Docker {
        let endpoint = Arc::downgrade(&self.endpoint(host));
        Docker::new(move || {
            let (near, far) = tokio::io::duplex(1 << 16);
            endpoint.upgrade().unwrap().serve_with(far, access);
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

    /// Calls a function with the engine and the id of the container with this name.
    pub(crate) fn with_container(&self, name: &str, change: impl FnOnce(&mut EngineState, &str)) {
        let engine = &mut *self.hosts[self.hosts_of(name)[0]].engine.state();
        let id = engine.find(name).unwrap().id.clone();
        change(engine, &id);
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

    /// Returns the problems that make `status --check` fail on a host.
    pub(crate) async fn problems(&self, host: usize) -> Vec<Problem> {
        let mut all = self.all_problems(host).await;
        all.retain(|it| it.degrades);
        all
    }

    pub(crate) async fn all_problems(&self, host: usize) -> Vec<Problem> {
        self.state(host).await.problems()
    }

    pub(crate) async fn state(&self, host: usize) -> ClusterState {
        let node = self.node(host);
        let nodes = node.nodes().await.unwrap();
        let details: Status = serde_json::from_value(json!({
            "node": {"address": node.local_node(), "name": "local", "role": "server"},
            "ready": true, "version": "", "cluster": "", "stack": {"overlay": "", "discovery": "", "runtime": ""},
            "nodes": nodes, "services": [], "groups": node.groups(),
        }))
        .unwrap();
        let mut state = ClusterState::from(details);
        state.jobs = self.api(host).jobs().await.unwrap();
        (state.applications, state.ingress) = (
            node.applications(),
            [node.ingress(), node.published_ports()].concat(),
        );
        state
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
