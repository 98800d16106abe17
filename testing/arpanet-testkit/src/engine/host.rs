//! A simulated host with a fake engine, as its endpoint and its node see it.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use arpanet_core::cluster::CallStream;
use arpanet_core::runtime::{ContainerSpec, PublishedPort};
use arpanet_core::{Cluster, ContainerName, NodeAddr, label};
use arpanet_endpoint::EngineHost;
use futures_util::future::BoxFuture;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::routes::texts;
use super::{Ailment, Container, FakeEngine};
use crate::simulation::{ContainerFault, TestImage, World};

/// A program of each host listens on this port.
pub const PROGRAM_PORT: u16 = 25;

/// The address of each registry for which a test has set none.
const PUBLIC_REGISTRY: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 200));

/// A host of an [`EngineCluster`](super::EngineCluster).
#[derive(Debug)]
pub struct Host {
    /// The address of its node.
    pub address: NodeAddr,
    /// Its engine.
    pub engine: FakeEngine,
    /// `None` while the host is off.
    pub node: Option<Cluster>,
    /// Whether its node has hidden its Docker API.
    pub is_hidden: watch::Sender<bool>,
    /// Whether its endpoint starts with the sockets for restricted access, which earlier releases lack.
    pub has_restricted_sockets: bool,
    /// The time and the bytes for which its endpoint keeps logs after its next start. `None` for the defaults.
    pub kept_logs: Option<(std::time::Duration, u64)>,
    /// The directory with the files of its endpoint and of its engine.
    pub state_dir: TempDir,
    /// Gives the engine the networks of the cluster.
    pub(super) network_follower: Option<AbortOnDropHandle<()>>,
}

impl Host {
    pub(super) fn new(address: NodeAddr, engine: FakeEngine) -> Self {
        // Each change of an inventory syncs a file.
        let state_dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let host = Self {
            address,
            engine,
            node: None,
            is_hidden: watch::Sender::new(false),
            has_restricted_sockets: true,
            kept_logs: None,
            state_dir: state_dir.unwrap(),
            network_follower: None,
        };
        std::fs::create_dir_all(host.path("/var/lib/docker/volumes")).unwrap();
        host.engine.state().root = Some(host.path("/"));
        host
    }

    /// Returns the file that stands for a path of this host.
    #[must_use]
    pub fn path(&self, path: &str) -> PathBuf {
        self.state_dir.path().join("root").join(&path[1..])
    }

    /// Returns the containers of its engine, without keepers.
    #[must_use]
    pub fn containers(&self) -> Vec<Container> {
        let mut all = Vec::from_iter(self.engine.state().containers.values().cloned());
        all.retain(|container| !container.is_keeper());
        all
    }

    /// Returns the number of keepers on its engine.
    #[must_use]
    pub fn keepers(&self) -> usize {
        let state = self.engine.state();
        state
            .containers
            .values()
            .filter(|own| own.is_keeper())
            .count()
    }

    /// Writes a file of this host.
    pub fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.path(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    /// Does the work of the network driver and of the Docker runtime, until the host is off.
    pub(super) fn attach(&mut self, world: &World, node: Cluster) {
        let (engine, cluster) = (self.engine.clone(), node.clone());
        let mut changes = node.plumbing().network_changes();
        let copy_networks = move || {
            let networks = cluster.networks().into_iter().filter_map(|own| own.network);
            engine.state().networks = networks
                .map(|own| (own.name, own.net.to_string()))
                .collect();
        };
        copy_networks();
        self.network_follower = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            // The closure has the node, so the channel stays open. After missed changes, the copy is complete, too.
            loop {
                let _ = changes.recv().await;
                copy_networks();
            }
        })));
        let mut mirror = Mirror {
            world: world.clone(),
            node: node.clone(),
            engine: self.engine.clone(),
            names: BTreeMap::new(),
        };
        self.engine
            .state()
            .observe(move |containers| mirror.update(containers));
        self.node = Some(node);
    }
}

/// The engine and its observer refer to each other.
impl Drop for Host {
    fn drop(&mut self) {
        self.engine.state().observer = None;
    }
}

/// Gives the node's runtime the running containers of the engine, so that they get addresses, names, checks and ingress.
struct Mirror {
    world: World,
    node: Cluster,
    engine: FakeEngine,
    /// The names of the containers that the runtime has, by their ids.
    names: BTreeMap<String, ContainerName>,
}

impl Mirror {
    fn update(&mut self, containers: &BTreeMap<String, Container>) {
        let (world, address) = (&self.world, self.node.local_node());
        let running =
            (containers.values()).filter(|own| own.state == "running" && !own.is_keeper());
        let current =
            BTreeMap::from_iter(running.map(|own| (own.id.clone(), own.name.parse().unwrap())));
        for (_, name) in self
            .names
            .iter()
            .filter(|(id, _)| !current.contains_key(*id))
        {
            world.remove_external(address, name);
        }
        for (id, name) in &current {
            let container = &containers[id];
            match self.names.get(id) {
                Some(earlier) if earlier == name => {}
                Some(earlier) => world.rename_external(address, earlier, name),
                None => {
                    world.remove_external(address, name);
                    let spec = self.spec(container).named(name.clone());
                    world.start_external(address, &spec).unwrap();
                    self.end_warm_up_later(container);
                }
            }
            if container.behaviour.is_some() {
                let fault = container
                    .is_starting
                    .then(|| ContainerFault::Fails("not ready".to_owned()));
                world.set_fault(address, name, fault).unwrap();
            }
        }
        self.names = current;
    }

    fn end_warm_up_later(&self, container: &Container) {
        let Some(TestImage::Slow(time)) = container.behaviour else {
            return;
        };
        let (engine, id, started) = (self.engine.clone(), container.id.clone(), container.started);
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            let mut state = engine.state();
            if state
                .find(&id)
                .is_some_and(|own| own.is_running() && own.started == started)
            {
                state.set_unhealthy(&id, false);
            }
        });
    }

    fn spec(&self, container: &Container) -> ContainerSpec {
        let mut spec = ContainerSpec::image("image");
        spec.labels = serde_json::from_value(container.body["Labels"].clone()).unwrap_or_default();
        spec.labels.retain(|name, value| {
            let in_image = container.image_labels[name].as_str();
            !(label::is_for_runtime(name) && label::is_inherited(value, in_image))
        });
        label::parse(&spec.labels, None).apply_to(&mut spec);
        let endpoints = container.endpoints();
        for name in endpoints
            .keys()
            .filter(|_| spec.nets.is_empty())
            .collect::<Vec<_>>()
        {
            if let Some(network) = self.node.plumbing().engine_network(name) {
                spec = spec.net(network.net);
            }
        }
        let service = spec.labels.get("com.docker.compose.service").cloned();
        let aliases = endpoints
            .values()
            .flat_map(|endpoint| texts(&endpoint["Aliases"]));
        let aliases = aliases.chain(service.filter(|_| container.behaviour.is_none()));
        spec.aliases = aliases
            .flat_map(|alias| alias.replace('_', "-").parse())
            .collect();
        spec.aliases.dedup();
        spec
    }
}

#[derive(Debug)]
pub(super) struct FakeHost {
    pub(super) engine: FakeEngine,
    pub(super) root: PathBuf,
}

impl EngineHost for FakeHost {
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn CallStream>>> {
        Box::pin(async { Ok(Box::new(self.engine.connect()?) as _) })
    }

    fn has_path<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Option<bool>> {
        let has_file = self.root.join(&path[1..]).exists();
        Box::pin(async move { Some(has_file || self.engine.state().content.contains_key(path)) })
    }

    fn root(&self) -> BoxFuture<'_, Option<PathBuf>> {
        Box::pin(async { Some(self.root.clone()) })
    }

    fn is_full<'a>(&'a self, _: &'a str) -> BoxFuture<'a, bool> {
        let ailment = self.engine.state().ailment();
        Box::pin(
            async move { matches!(ailment, Some(Ailment::DiskFull | Ailment::DiskNearlyFull)) },
        )
    }

    fn free_bytes<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Option<u64>> {
        let state = self.engine.state();
        let files = state.containers.values().map(|own| &own.file_bytes);
        let free = files
            .chain(state.volume_bytes.values())
            .fold(u64::MAX, |free, used| free.saturating_sub(*used));
        Box::pin(async move { Some(free) })
    }

    fn volume_bytes(&self, name: &str) -> Option<u64> {
        Some(
            self.engine
                .state()
                .volume_bytes
                .get(name)
                .copied()
                .unwrap_or_default(),
        )
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        let known = self.engine.state().registry_addresses.get(name).cloned();
        Box::pin(async { Ok(known.unwrap_or_else(|| vec![PUBLIC_REGISTRY])) })
    }

    fn binding_ip(&self) -> BoxFuture<'_, Option<IpAddr>> {
        Box::pin(async { self.engine.state().binding_ip })
    }

    fn tcp_sockets(&self, process: u32) -> BoxFuture<'_, Option<String>> {
        let state = self.engine.state();
        let mut running = (state.containers.values()).filter(|own| own.state == "running");
        let table = running
            .find(|own| own.process() == Some(process))
            .map(|own| {
                let lines = own.listeners.iter().flatten().map(|address| {
                    let ip = u32::from_ne_bytes(address.ip().octets());
                    format!("0: {ip:08X}:{:04X} 00000000:0000 0A\n", address.port())
                });
                lines.collect()
            });
        Box::pin(async { table })
    }

    fn now(&self) -> Duration {
        match self.engine.state().clock {
            Some((time, since)) => time + since.elapsed(),
            None => SystemTime::UNIX_EPOCH.elapsed().unwrap(),
        }
    }

    fn is_port_free(&self, port: PublishedPort) -> bool {
        port.host_port() != PROGRAM_PORT
    }
}
