//! Hosts with a node, an endpoint and a fake engine. Their numbers start at 0.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::admission::{Password, Seed};
use arpanet_core::backup::Backups;
use arpanet_core::discovery::Health;
use arpanet_core::network::{Confinement, EgressFilter};
use arpanet_core::roster::Role;
use arpanet_core::{Cluster, Error, ErrorKind, NodeAddr};
use arpanet_endpoint::data::DataHolder;
use arpanet_endpoint::{Access, BackupCatalog, Endpoint, EndpointConfig, UrlProxy};
use futures_util::future::BoxFuture;
use serde_json::Value;

use super::backups::{Endpoints, SimulatedBackups};
use super::host::FakeHost;
use super::{DATA_ROOT, FakeEngine, Host};
use crate::simulation::World;

use super::routes::{text, texts};

/// A running cluster.
#[derive(Debug)]
pub struct EngineCluster {
    /// The network and the backends of its nodes.
    pub world: World,
    /// Its hosts, in the order of their addresses.
    pub hosts: Vec<Host>,
    endpoints: Arc<Endpoints>,
    backups: Option<Arc<SimulatedBackups>>,
}

/// Accepts all URLs and directives. Simulated containers carry no traffic, so they need no proxy.
#[derive(Debug)]
struct FakeProxy {
    node: Cluster,
    engine: FakeEngine,
}

impl UrlProxy for FakeProxy {
    fn prepare<'a>(
        &'a self,
        _: Option<(&'a str, &'a str)>,
    ) -> BoxFuture<'a, arpanet_core::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn check_wildcard<'a>(&'a self, _: &'a str) -> BoxFuture<'a, arpanet_core::Result<()>> {
        Box::pin(async {
            if !self.engine.state().has_dns_provider {
                return Err(Error::new(ErrorKind::Conflict, "no DNS provider is set"));
            }
            Ok(())
        })
    }

    fn wait_for_routes<'a>(
        &'a self,
        _: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, arpanet_core::Result<()>> {
        let (urls, mut state) = (self.node.applications().urls.clone(), self.engine.state());
        let result = match &mut state.proxy_loads {
            Some(loads) => {
                loads.push(urls);
                Ok(())
            }
            None => Err(Error::new(
                ErrorKind::Conflict,
                "the proxy refuses its routes",
            )),
        };
        Box::pin(async { result })
    }
}

/// Accepts the labels of backups, and makes none.
#[derive(Debug)]
struct NoBackups;

impl BackupCatalog for NoBackups {
    fn holders(&self) -> BTreeMap<String, DataHolder> {
        BTreeMap::new()
    }
}

impl EngineCluster {
    /// Gives each node of a world an engine and an endpoint.
    pub async fn start(
        world: World,
        nodes: impl IntoIterator<Item = (Cluster, FakeEngine)>,
    ) -> Self {
        let cluster = Self::without_endpoints(world, nodes);
        for host in 0..cluster.hosts.len() {
            cluster.start_endpoint(host).await;
        }
        cluster.settle().await;
        cluster
    }

    /// Gives each node of a world an engine. A test can fill the disks before it [starts the endpoints](Self::start_endpoint).
    pub fn without_endpoints(
        world: World,
        nodes: impl IntoIterator<Item = (Cluster, FakeEngine)>,
    ) -> Self {
        let hosts = Vec::from_iter(nodes.into_iter().map(|(node, engine)| {
            let mut host = Host::new(node.local_node(), engine);
            host.attach(&world, node);
            host
        }));
        Self {
            world,
            hosts,
            endpoints: Arc::default(),
            backups: None,
        }
    }

    /// Returns the node of a host that is on.
    #[must_use]
    #[track_caller]
    pub fn node(&self, host: usize) -> &Cluster {
        self.hosts[host].node.as_ref().expect("the host is on")
    }

    /// Returns the endpoint of a host that is on.
    #[must_use]
    #[track_caller]
    pub fn endpoint(&self, host: usize) -> Arc<Endpoint> {
        let endpoint = self
            .endpoints
            .lock()
            .get(&self.hosts[host].address)
            .cloned();
        endpoint.expect("the host is on")
    }

    /// Starts the endpoint of a host, as its agent does.
    pub async fn start_endpoint(&self, number: usize) {
        let (host, endpoints) = (&self.hosts[number], Arc::downgrade(&self.endpoints));
        let peers = self
            .world
            .host(host.address)
            .calls()
            .served_by(move |node, stream| {
                if let Some(endpoint) = endpoints
                    .upgrade()
                    .and_then(|all| all.lock().get(&node).cloned())
                {
                    endpoint.serve(stream);
                }
            });
        let mut config = EndpointConfig::new(
            "/run/docker.sock",
            "/run/arpanet2/docker.sock",
            host.state_dir.path(),
        );
        for access in Access::RESTRICTED
            .iter()
            .filter(|_| host.has_restricted_sockets)
        {
            let path = format!("/run/arpanet2/{number}/{access}/docker.sock");
            config.restricted_sockets.insert(*access, path.into());
        }
        if let Some(limits) = host.kept_logs {
            (config.kept_logs_time, config.kept_logs_bytes) = limits;
        }
        let (engine, root) = (host.engine.clone(), host.path("/"));
        config.host = Some(Arc::new(FakeHost { engine, root }));
        config.proxy = Some(Arc::new(FakeProxy {
            node: self.node(number).clone(),
            engine: host.engine.clone(),
        }));
        config.backups = Some(match &self.backups {
            Some(backups) => {
                let endpoints = Arc::downgrade(&self.endpoints);
                backups
                    .start(&self.world, (host, self.node(number)), endpoints)
                    .await
            }
            None => Arc::new(NoBackups),
        });
        config.is_hidden = Some(host.is_hidden.subscribe());
        let endpoint = Endpoint::start(self.node(number).clone(), Arc::new(peers), config);
        let endpoint = Arc::new(endpoint.await.unwrap());
        self.endpoints.lock().insert(host.address, endpoint);
    }

    /// Restarts all endpoints with backups.
    pub async fn enable_backups(&mut self) {
        self.backups = Some(SimulatedBackups::new());
        for host in 0..self.hosts.len() {
            self.stop_endpoint(host).await;
            self.start_endpoint(host).await;
        }
        self.settle().await;
    }

    /// Returns the backups of a host that is on.
    #[must_use]
    #[track_caller]
    pub fn backups(&self, host: usize) -> Arc<dyn Backups> {
        let all = self.backups.as_ref().expect("the cluster has backups");
        all.of(self.hosts[host].address).expect("the host is on")
    }

    /// Returns the file of this machine for a path in a volume or a bind mount of a container on a host, unless it has no such mount.
    #[must_use]
    pub fn file_of(&self, host: usize, container: &str, path: &str) -> Option<PathBuf> {
        let (host, path) = (&self.hosts[host], Path::new(path));
        let mounts = host.engine.state().find(container)?.mounts.clone();
        let locate = |mount: &Value| {
            let rest = path.strip_prefix(text(&mount["Destination"])).ok()?;
            let source = match text(&mount["Name"]) {
                "" => text(&mount["Source"]).to_owned(),
                name => format!("{DATA_ROOT}/volumes/{name}/_data"),
            };
            Some((rest.iter().count(), host.path(&source).join(rest)))
        };
        mounts.iter().filter_map(locate).min().map(|(_, file)| file)
    }

    /// Replaces a host that is off by a new one with the same address and an empty disk, as `arpanet2 server --replace` does.
    pub async fn replace_disk(&mut self, host: usize, engine: FakeEngine, seed: usize) {
        self.hosts[host] = Host::new(self.hosts[host].address, engine);
        self.rejoin(host, seed).await;
    }

    /// Stops the endpoint of a host. Its node and its containers keep running.
    pub async fn stop_endpoint(&self, host: usize) {
        if let Some(backups) = &self.backups {
            backups.stop(self.hosts[host].address);
        }
        let endpoint = self.endpoints.lock().remove(&self.hosts[host].address);
        endpoint.unwrap().stop().await;
    }

    /// Waits until all nodes have noticed the last change.
    pub async fn settle(&self) {
        self.world.settle().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.world.settle().await;
    }

    /// Disconnects a host, and waits until all nodes have noticed that.
    pub async fn cut(&self, host: usize) {
        self.world.cut(self.hosts[host].address);
        self.settle().await;
    }

    /// Connects all hosts again, and waits until all nodes have noticed that.
    pub async fn heal(&self) {
        self.world.heal_all();
        self.settle().await;
    }

    /// Cuts the power of a host that is on, and waits until all nodes have noticed that.
    pub async fn power_off(&mut self, host: usize) {
        self.world.power_off(self.hosts[host].address);
        self.hosts[host].engine.state().power_off();
        self.stop_endpoint(host).await;
        (self.hosts[host].node, self.hosts[host].network_follower) = (None, None);
        self.settle().await;
    }

    /// Starts a host that is off, with its node and its engine.
    pub async fn power_on(&mut self, host: usize) {
        let address = self.hosts[host].address;
        self.world.power_on(address);
        let (node, membership) = (
            self.world.cluster(address),
            self.world.store(address).load(),
        );
        node.resume(membership.unwrap().unwrap()).await.unwrap();
        self.finish_start(host, node).await;
    }

    /// Joins a host that is off or cut off with a new identity, as `arpanet2 rejoin` does. Running containers keep running.
    pub async fn rejoin(&mut self, host: usize, seed: usize) {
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

    /// Starts the engine and the endpoint of a host whose node has just started.
    pub async fn finish_start(&mut self, host: usize, node: Cluster) {
        self.hosts[host].engine.state().power_on();
        self.hosts[host].attach(&self.world, node);
        self.start_endpoint(host).await;
        self.settle().await;
    }

    /// See [`SimulatedCluster::can_connect`](crate::simulation::SimulatedCluster::can_connect).
    #[must_use]
    #[track_caller]
    pub fn can_connect(&self, container: &str, destination: &str) -> bool {
        let hosts = self
            .hosts
            .iter()
            .filter_map(|host| Some((host.node.as_ref()?, host.containers())));
        let all =
            hosts.flat_map(|(node, containers)| containers.into_iter().map(move |own| (node, own)));
        let running = Vec::from_iter(all.filter(|(_, own)| own.is_running()));
        let (node, client) = running
            .iter()
            .find(|(_, own)| own.name == container)
            .expect("the container runs");
        let (target, port) = destination
            .rsplit_once(':')
            .expect("the destination has a port");
        let (mut endpoints, mut addresses) =
            (Vec::new(), Vec::from_iter(target.parse::<Ipv4Addr>()));
        for (name, endpoint) in client.endpoints() {
            let subnet = node
                .plumbing()
                .engine_network(&name)
                .expect("it is a network of the cluster")
                .net
                .cidr();
            let ip = subnet.hosts().nth(1).unwrap();
            let option = endpoint["DriverOpts"][Confinement::DRIVER_OPTION].as_str();
            let confinement = option.map(|json| serde_json::from_str(json).unwrap());
            endpoints.push((
                format!("{ip}/{}", subnet.prefix_len()).parse().unwrap(),
                confinement.unwrap_or_default(),
            ));
            let has_name = |(_, other): &(_, super::Container)| {
                other.endpoints().get(&name).is_some_and(|own| {
                    other.name == target
                        || texts(&own["Aliases"]).iter().any(|alias| alias == target)
                })
            };
            addresses.extend(running.iter().any(has_name).then_some(ip));
        }
        let filter = EgressFilter::new(
            &endpoints,
            &Vec::from_iter(node.plumbing().host_addresses()),
        );
        addresses
            .into_iter()
            .any(|ip| filter.allows(SocketAddrV4::new(ip, port.parse().unwrap())))
    }

    /// Calls [`World::set_leading`] for the running container with this name.
    #[track_caller]
    pub fn set_leading(&self, name: &str, leads: bool) {
        let has_container = |host: &&Host| {
            let mut all = host.containers().into_iter();
            host.node.is_some() && all.any(|own| own.name == name && own.is_running())
        };
        let host = self
            .hosts
            .iter()
            .find(has_container)
            .expect("the container runs");
        (self
            .world
            .set_leading(host.address, &name.parse().unwrap(), leads))
        .unwrap();
    }

    /// Returns the host of each container that the DNS server of a host returns for a name.
    pub async fn resolve(&self, host: usize, name: &str) -> Vec<usize> {
        let hidden = self.endpoint(host).removed_containers().borrow().clone();
        let mut instances = self.node(host).instances().await.unwrap();
        instances.extend(self.node(host).plumbing().group_names());
        instances.retain(|instance| {
            let is_hidden = |(node, container): &(NodeAddr, String)| {
                instance
                    .id
                    .as_str()
                    .starts_with(&format!("{node}:{container}:"))
            };
            ![Health::Suspended, Health::Critical].contains(&instance.health)
                && instance.names().any(|own| own == name)
                && !hidden.iter().any(is_hidden)
        });
        // A container has two instances at one address while it is renamed.
        let mut addresses = BTreeSet::new();
        instances.retain(|instance| addresses.insert((instance.node, instance.ip)));
        Vec::from_iter(
            instances
                .iter()
                .map(|instance| usize::from(instance.node.index()) - 1),
        )
    }
}
