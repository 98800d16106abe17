//! Nodes, containers and observations that several tests use.

use std::sync::Arc;

use arpanet_core::admission::{Membership, Password, Seed};
use arpanet_core::cluster::{ClusterBuilder, ClusterEvent};
use arpanet_core::overlay::{AttachAddr, Overlay};
use arpanet_core::roster::Role;
use arpanet_core::runtime::{ContainerSpec, NetRequest, RestartPolicy};
use arpanet_core::{AppNet, Cluster, ContainerName, Result};
use arpanet_testkit::simulation::{HostRef, World};
use tokio::sync::broadcast::Receiver;

pub(crate) fn password(text: &str) -> Password {
    Password::new(text).unwrap()
}

pub(crate) fn name(text: &str) -> ContainerName {
    text.parse().unwrap()
}

pub(crate) fn net() -> AppNet {
    "10.1.0.0/16".parse().unwrap()
}

pub(crate) fn request(text: &str) -> NetRequest {
    text.parse().unwrap()
}

/// Describes a container of the service `web` in [`net`].
pub(crate) fn web(container: &str) -> ContainerSpec {
    web_in(container, net())
}

/// Describes a container of the service `web` in a network, or at an address.
pub(crate) fn web_in(container: &str, net: impl ToString) -> ContainerSpec {
    let mut spec = ContainerSpec::command(["httpd"]).named(name(container));
    spec.nets.push(request(&net.to_string()));
    spec.service("web".parse().unwrap(), 80)
}

pub(crate) fn numbered_web(number: usize) -> ContainerSpec {
    web(&format!("w{number}"))
}

/// Makes a container restart after it exits, and with its host.
pub(crate) fn restarting(mut spec: ContainerSpec) -> ContainerSpec {
    spec.restart = RestartPolicy::Always;
    spec
}

/// Returns a builder with the simulated layers of a host, except for its runtime and prober.
pub(crate) fn builder(world: &World, at: &str) -> ClusterBuilder {
    builder_without_store(world, at).store(Arc::new(world.store(at)))
}

pub(crate) fn builder_without_store(world: &World, at: &str) -> ClusterBuilder {
    Cluster::builder()
        .node(at.parse().unwrap())
        .overlay(Arc::new(world.overlay(at)))
        .discovery(Arc::new(world.discovery(at)))
        .admission(Arc::new(world.admission(at)))
}

/// Creates a cluster with the password `Apples`.
pub(crate) async fn boot(world: &World, node: Cluster) -> Cluster {
    node.boot(&password("Apples")).await.unwrap();
    world.settle().await;
    node
}

/// Joins the cluster through `0.1`.
pub(crate) async fn join(world: &World, node: &Cluster, role: Role, secret: &str) -> Result<()> {
    let seed = seed(world, "0.1");
    node.join(&password(secret), role, seed, false).await
}

pub(crate) fn seed(world: &World, at: &str) -> Seed {
    Seed::new(at.parse().unwrap(), world.endpoint(at))
}

pub(crate) async fn one_node() -> (World, Cluster) {
    let (world, mut nodes) = World::with_clusters(1).await;
    (world, nodes.remove(0))
}

/// `0.1` boots, `0.2` joins as a server, `0.3` as a client.
pub(crate) async fn three_nodes() -> (World, [Cluster; 3]) {
    let world = World::new(7);
    let nodes = ["0.1", "0.2", "0.3"].map(|addr| world.cluster(addr));
    nodes[0].boot(&password("Apples")).await.unwrap();
    for (node, role) in nodes[1..].iter().zip([Role::Server, Role::Client]) {
        join(&world, node, role, "Apples").await.unwrap();
    }
    world.settle().await;
    (world, nodes)
}

pub(crate) fn stored(world: &World, at: impl HostRef) -> Membership {
    world.store(at).load().unwrap().unwrap()
}

/// Starts a new agent with the stored membership of a host.
pub(crate) async fn resume_node(world: &World, at: &str) -> Cluster {
    world.power_on(at);
    let cluster = world.cluster(at);
    cluster.resume(stored(world, at)).await.unwrap();
    world.settle().await;
    cluster
}

pub(crate) async fn attached(world: &World, at: impl HostRef) -> Vec<(ContainerName, AttachAddr)> {
    world.overlay(at).attached().await.unwrap()
}

/// Returns the sorted addresses that a host finds for a service.
pub(crate) fn lookup_ips(world: &World, at: &str, service: &str) -> Vec<String> {
    let found = world.lookup(at, service).into_iter();
    let mut ips: Vec<String> = found.map(|instance| instance.ip.to_string()).collect();
    ips.sort();
    ips
}

/// Iterates over the events that have arrived since the last call.
pub(crate) fn received(events: &mut Receiver<ClusterEvent>) -> impl Iterator<Item = ClusterEvent> {
    std::iter::from_fn(|| events.try_recv().ok())
}
