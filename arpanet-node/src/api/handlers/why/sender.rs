//! The sender of a connection: a host or a container.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use arpanet_core::overlay::NetNamespace;
use arpanet_core::runtime::{Container, ContainerState};
use arpanet_core::{AppAddr, Cluster, Error, ErrorKind, NodeAddr, Result};
use arpanet_netlink::Namespace;
use tokio::time::timeout;

use super::{ClusterState, PROBE_TIMEOUT};

pub(super) struct Sender {
    /// The addresses in the cluster, the preferred one first. Empty for a container in no arpanet network.
    pub(super) addresses: Vec<Ipv4Addr>,
    /// See [`Container::network_order`].
    pub(super) network_order: Vec<String>,
    /// `None` if this node cannot send in the sender's name.
    pub(super) namespace: Option<Namespace>,
    /// The root directory, if the sender is a container of this host.
    pub(super) root: Option<PathBuf>,
}

impl Sender {
    /// Finds a sender by its address, or by the name of a container, a node or a service.
    pub(super) async fn find(state: &ClusterState<'_>, text: &str) -> Result<Self> {
        let (cluster, local_node) = (state.cluster, state.snapshot.local_node);
        let literal = parse_address(text);
        let mut container = None;
        if let (None, Ok(runtime), Ok(name)) = (literal, cluster.runtime(), text.parse()) {
            container = runtime.inspect(&name).await.ok();
        }
        if let Some(container) = container.as_ref().filter(|one| is_running(one)) {
            return Self::of_container(state, container, None);
        }
        let instance = state
            .instances
            .iter()
            .filter(|instance| instance.has_name(text))
            .min_by_key(|one| {
                (
                    one.spelling_distance(text).unwrap_or(0),
                    one.node != local_node,
                )
            });
        let ip = literal
            .or_else(|| state.node_named(text).map(NodeAddr::overlay))
            .or(instance.map(|instance| instance.ip))
            .or_else(|| address_on_other_node(state, text))
            .ok_or_else(|| unknown_sender(text, container.is_some()))?;
        let is_host = ip == local_node.overlay();
        if !is_host && let Ok(runtime) = cluster.runtime() {
            // A list inspects each container, so only an address without a claim needs it.
            let containers = match state.snapshot.claims.get(&ip) {
                Some(claim) if claim.node != local_node => Vec::new(),
                Some(claim) if let Ok(one) = runtime.inspect(&claim.container).await => vec![one],
                _ => runtime.list().await?,
            };
            let has_ip = |one: &&Container| is_running(one) && addresses(state, one).contains(&ip);
            if let Some(container) = containers.iter().find(has_ip) {
                return Self::of_container(state, container, Some(ip));
            }
        }
        // A container of another node can be in several networks, too.
        let claims = &state.snapshot.claims;
        let holder = claims.get(&ip).map(|it| (it.node, &it.container));
        let others = claims
            .iter()
            .filter(|(other, it)| **other != ip && holder == Some((it.node, &it.container)));
        let addresses = Vec::from_iter([ip].into_iter().chain(others.map(|(ip, _)| *ip)));
        let mut network_order = Vec::new();
        if let Some((node, name)) = holder.filter(|_| addresses.len() > 1)
            && let Ok(Ok(status)) = timeout(PROBE_TIMEOUT, cluster.on(node).container(name)).await
        {
            network_order = status.container.network_order;
        }
        Ok(Self {
            addresses,
            network_order,
            namespace: is_host.then(Namespace::current).transpose()?,
            root: None,
        })
    }

    fn of_container(
        state: &ClusterState<'_>,
        container: &Container,
        preferred: Option<Ipv4Addr>,
    ) -> Result<Self> {
        let mut addresses = addresses(state, container);
        addresses.sort_by_key(|ip| Some(*ip) != preferred);
        let path = match &container.namespace {
            Some(NetNamespace::Path(path)) => Some(path.as_path()),
            _ => None,
        };
        let namespace = path.map(Namespace::open).transpose()?;
        if let Some(namespace) = &namespace
            && namespace.same_as(&Namespace::current()?)
        {
            addresses = vec![state.snapshot.local_node.overlay()];
        }
        // The runtimes name a namespace as /proc/PID/ns/net.
        let process = path.and_then(Path::parent).and_then(Path::parent);
        Ok(Self {
            addresses,
            network_order: container.network_order.clone(),
            namespace,
            root: process.map(|process| process.join("root")),
        })
    }

    /// Returns the source address that the sender's routes select for a destination. Sends nothing.
    pub(super) fn source_for(&self, to: Ipv4Addr) -> Option<Ipv4Addr> {
        let select = || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.connect((to, 9))?;
            socket.local_addr()
        };
        match self.namespace.as_ref()?.run(select) {
            Ok(Ok(SocketAddr::V4(source))) => Some(*source.ip()),
            _ => None,
        }
    }
}

/// Returns an address of the container with this name on another node.
fn address_on_other_node(state: &ClusterState<'_>, name: &str) -> Option<Ipv4Addr> {
    let mut claims = state.snapshot.claims.iter();
    let (ip, _) = claims.find(|(_, claim)| {
        claim.node != state.snapshot.local_node && claim.container.as_str() == name
    })?;
    Some(*ip)
}

/// Parses an IP address, or the address of a node.
pub(super) fn parse_address(text: &str) -> Option<Ipv4Addr> {
    let of_node = || text.parse().ok().map(NodeAddr::overlay);
    text.parse().ok().or_else(of_node)
}

fn is_running(container: &Container) -> bool {
    container.state == ContainerState::Running
}

/// Returns the addresses that a container has or has requested, except those that other containers hold.
fn addresses(state: &ClusterState<'_>, container: &Container) -> Vec<Ipv4Addr> {
    let lost = state.cluster.lost_addresses(container);
    let application = Cluster::container_addresses(container).into_iter();
    let plugin = container.spec.plugin;
    application
        .map(AppAddr::ip)
        .filter(|ip| lost.iter().all(|winner| winner.addr.ip() != *ip))
        .chain(plugin.map(|block| state.snapshot.local_node.plugin(block)))
        .collect()
}

fn unknown_sender(text: &str, is_container: bool) -> Error {
    let (message, hint) = match is_container {
        true => (
            format!("the container {text} is not running"),
            "start it, and try again",
        ),
        false => (
            format!("{text} is not an address, node, service or running container"),
            "arpanet2 ps --cluster, arpanet2 nodes and arpanet2 services list them",
        ),
    };
    Error::new(ErrorKind::NotFound, message).with_hint(hint)
}
