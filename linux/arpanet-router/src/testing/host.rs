//! Simulated hosts with an overlay.

use std::fmt::Debug;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arpanet_core::addr::UNDERLAY_PORT;
use arpanet_core::admission::{ClusterKey, Membership, NodeInfo, Secret};
use arpanet_core::overlay::{Announcement, NetNamespace, Overlay, PeerSpec};
use arpanet_core::roster::{ClusterId, NodePublicKey, Role, Roster};
use arpanet_core::{AppAddr, Error, NodeAddr, SystemSubnet};
use arpanet_netlink::{HostSnapshot, Namespace, Netlink};
use ipnet::Ipv4Net;
use tempfile::TempDir;

use super::network::{
    add_bridge, join_bridge, link_pair, new_network, set_default_route, set_rp_filter,
};
use super::{TEST_TIMEOUT, TestContainer, ip, new_namespace};
use crate::{PacketTransport, RoutedOverlay, RouterConfig};

/// The part of a [`TestHost`] that depends on the transport. All methods run inside the host's namespace.
pub trait TestBackend: Debug + Send + Sync + 'static {
    /// The tested transport.
    type Transport: PacketTransport;

    /// Prepares a host. `directory` is removed after the test.
    fn new(router: RouterConfig, directory: &Path) -> Self;

    /// Creates an overlay, as a starting agent does.
    fn new_overlay(&self) -> RoutedOverlay<Self::Transport>;

    /// Whether a dropped overlay has released its ports and locks. A cancelled call can keep them for a moment.
    fn is_released(&self) -> bool;

    /// Returns the transport's changes to the host, except links, addresses, routes and routing rules.
    fn leftover_changes(&self) -> Vec<String>;
}

/// A network namespace with an overlay. Its constructors return `None` if the test has to be skipped.
#[derive(Debug)]
pub struct TestHost<B: TestBackend> {
    /// The node's address: 0.1 for the first host.
    pub node: NodeAddr,
    /// The host's network.
    pub net: Netlink,
    /// The address of the link `eth0`.
    pub underlay: Ipv4Addr,
    /// The overlay, which the test has to launch.
    pub overlay: Arc<RoutedOverlay<B::Transport>>,
    /// The addresses of containers, for [`peer`](Self::peer).
    pub allowed_ips: Vec<AppAddr>,
    /// The value of all bytes of the cluster key.
    pub key: u8,
    /// The transport's settings. Changes apply after [`replace_overlay`](Self::replace_overlay).
    pub backend: B,
    /// The network of the switch or gateway.
    upstream: Netlink,
    initial_state: HostSnapshot,
    directory: TempDir,
}

impl<B: TestBackend> TestHost<B> {
    /// Creates hosts on one switch, with underlay addresses from 192.168.9.1.
    pub async fn on_switch<const COUNT: usize>() -> Option<[Self; COUNT]> {
        let switch = new_namespace()?.netlink().unwrap();
        add_bridge(&switch, "switch").await;
        let mut hosts = Vec::new();
        for number in (1..).take(COUNT) {
            let underlay = Ipv4Addr::new(192, 168, 9, number);
            let (net, address) = (new_network().await, Ipv4Net::new_assert(underlay, 24));
            join_bridge(&switch, "switch", &port_name(underlay), &net, address).await;
            hosts.push(Self::new(number, underlay, net, &switch).await);
        }
        Some(hosts.try_into().unwrap())
    }

    /// Creates the hosts 10.128.0.2 and 10.130.0.5, which reach each other by their default routes.
    pub async fn behind_gateway(rp_filter: &str) -> Option<[Self; 2]> {
        let gateway = new_namespace()?;
        gateway.set_sysctl("net.ipv4.ip_forward", "1").unwrap();
        let gateway = gateway.netlink().unwrap();
        let host = async |number, underlay| {
            let (net, address) = (new_network().await, Ipv4Net::new_assert(underlay, 20));
            let next_hop = Ipv4Net::new_assert(address.hosts().next().unwrap(), 20);
            let port = port_name(underlay);
            link_pair([(&net, "eth0", address), (&gateway, &port, next_hop)]).await;
            set_default_route(&net, next_hop.addr()).await;
            set_rp_filter(net.namespace(), &["all", "default", "eth0"], rp_filter);
            Self::new(number, underlay, net, &gateway).await
        };
        Some([
            host(1, ip("10.128.0.2")).await,
            host(2, ip("10.130.0.5")).await,
        ])
    }

    async fn new(number: u8, underlay: Ipv4Addr, net: Netlink, upstream: &Netlink) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let router = RouterConfig::new(path.join("undo-log")).pin(path.join("router"));
        let backend = net.namespace().run(|| B::new(router, path)).unwrap();
        Self {
            node: NodeAddr::new(0, number).unwrap(),
            overlay: Arc::new(net.namespace().run(|| backend.new_overlay()).unwrap()),
            initial_state: net.snapshot().await.unwrap(),
            net,
            underlay,
            allowed_ips: Vec::new(),
            key: 9,
            backend,
            upstream: upstream.clone(),
            directory,
        }
    }

    /// Returns the host's namespace.
    pub const fn namespace(&self) -> &Namespace {
        self.net.namespace()
    }

    /// Runs a closure in the host's namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.namespace().run(work).unwrap()
    }

    /// Returns a path in the host's temporary directory. The router's namespace is pinned at `router`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Pins the host's namespace and returns its path.
    pub fn namespace_path(&self) -> NetNamespace {
        self.namespace().pin(self.path("host")).unwrap();
        NetNamespace::Path(self.path("host"))
    }

    /// Returns the node's endpoint on the underlay. The transport can have another port.
    pub fn endpoint(&self) -> SocketAddr {
        (self.underlay, UNDERLAY_PORT).into()
    }

    /// Returns the node's membership in the test cluster.
    pub fn membership(&self) -> Membership {
        let number = self.node.octets()[1];
        let name = format!("node{number}").parse().unwrap();
        Membership::new(
            NodeInfo::new(self.node, name, Role::Server).advertise(Some(self.endpoint())),
            NodePublicKey::from_bytes([number; 32]),
            ClusterId::from_bytes([7; 16]),
            ClusterKey::new(1, Secret::from_bytes([self.key; 32])),
            Roster::default(),
        )
    }

    /// Describes this host for its peers, with an empty announcement.
    pub fn peer(&self) -> PeerSpec {
        self.announced_peer(Announcement::default())
    }

    /// Describes this host for its peers.
    pub fn announced_peer(&self, announcement: Announcement) -> PeerSpec {
        PeerSpec::new(self.node, Some(self.endpoint()), announcement)
            .with_allowed_ips(self.allowed_ips.clone())
    }

    /// Launches the overlay.
    pub async fn launch(&self) -> Announcement {
        self.overlay.launch(&self.membership()).await.unwrap()
    }

    /// Waits until a peer is reachable.
    pub async fn wait_reachable(&self, node: NodeAddr) {
        let reached = self.overlay.wait_reachable(node, TEST_TIMEOUT);
        reached.await.unwrap();
    }

    /// Waits for a peer that must not be reachable, and returns the error.
    pub async fn unreachable_error(&self, node: NodeAddr, limit: Duration) -> Error {
        self.overlay.wait_reachable(node, limit).await.unwrap_err()
    }

    /// Enables the node's address in a system subnet.
    pub async fn enable_address(&self, subnet: SystemSubnet) {
        self.overlay.enable_address(subnet).await.unwrap();
    }

    /// Attaches a container with an address such as `10.1.0.5/16`.
    pub async fn attach(&mut self, container: &TestContainer, addr: &str) {
        let attachment = container.attachment(addr);
        self.overlay.attach(&attachment).await.unwrap();
        self.allowed_ips.push(addr.parse().unwrap());
    }

    /// Creates and attaches a container.
    pub async fn add_container(&mut self, name: &str, addr: &str) -> TestContainer {
        let container = TestContainer::new(name).await;
        self.attach(&container, addr).await;
        container
    }

    /// Connects or disconnects the underlay.
    pub async fn set_connected(&self, connected: bool) {
        let port = port_name(self.underlay);
        self.upstream.set_link_up(&port, connected).await.unwrap();
    }

    /// Sets the MTU at both ends of `eth0`, in bytes.
    pub async fn set_underlay_mtu(&self, mtu: u32) {
        let port = port_name(self.underlay);
        self.upstream.set_mtu(&port, mtu).await.unwrap();
        self.net.set_mtu("eth0", mtu).await.unwrap();
    }

    /// Replaces the overlay without stopping it.
    pub fn replace_overlay(&mut self) {
        self.overlay = Arc::new(self.run(|| self.backend.new_overlay()));
    }

    /// Simulates a crash and restart of the agent. The new overlay is not launched.
    pub async fn crash_and_restart(&mut self) {
        self.replace_overlay();
        let start = Instant::now();
        while !self.run(|| self.backend.is_released()) {
            assert!(start.elapsed() < TEST_TIMEOUT, "a port or lock is in use");
            tokio::task::yield_now().await;
        }
    }

    /// Returns the differences from the host's state before the first launch.
    pub async fn leftover_changes(&self) -> Vec<String> {
        let current_state = self.net.snapshot().await.unwrap();
        let mut changes = self.initial_state.difference(&current_state);
        if self.path("router").exists() {
            changes.push("+ the router's pinned namespace".to_owned());
        }
        if std::fs::metadata(self.path("undo-log")).is_ok_and(|log| log.len() > 0) {
            changes.push("+ records in the undo log".to_owned());
        }
        changes.extend(self.run(|| self.backend.leftover_changes()));
        changes
    }

    /// Resets the overlay and checks that no changes are left on the host.
    pub async fn reset_and_verify(&self) {
        self.overlay.reset().await.unwrap();
        assert_eq!(self.leftover_changes().await, Vec::<String>::new());
    }
}

impl<B: TestBackend> Drop for TestHost<B> {
    fn drop(&mut self) {
        // Cleans up after failed tests.
        let _ = Namespace::unpin(self.path("router"));
        let _ = Namespace::unpin(self.path("host"));
    }
}

/// Returns the name of a host's link in the switch or gateway.
fn port_name(underlay: Ipv4Addr) -> String {
    format!("port{}", underlay.octets()[3])
}
