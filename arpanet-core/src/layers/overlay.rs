//! The overlay layer: an encrypted network between nodes, with containers attached to it.
//!
//! Backends implement the trait [`Overlay`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use derive_more::Constructor;
use derive_setters::Setters;
use serde::{Deserialize, Serialize};

use crate::addr::PluginBlock;
use crate::admission::Membership;
use crate::ingress::{IngressPlan, PublicPort};
use crate::{AppAddr, ContainerName, EndpointId, Error, NodeAddr, NodeName, Result, SystemSubnet};

/// The optional features of an overlay backend. Calls that need a missing feature return
/// [`Unsupported`](crate::ErrorKind::Unsupported).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OverlayCapabilities {
    /// Whether peers need each other's announcement to connect.
    pub announcements: bool,
    /// Whether application networks are isolated: their containers cannot reach other networks, system subnets or
    /// hosts.
    pub isolation: bool,
    /// Whether containers can be attached.
    pub attach: bool,
    /// Whether traffic between nodes is encrypted.
    pub encryption: bool,
    /// Whether the backend creates links that the container engine moves into a container
    /// ([`Overlay::create_endpoint`]).
    pub container_endpoints: bool,
    /// Whether the backend forwards public ports to containers ([`Overlay::set_ingress`]).
    #[serde(default)]
    pub ingress: bool,
    /// Whether ingress includes [`IngressPlan::published`].
    #[serde(default)]
    pub published_ports: bool,
    /// Whether the backend redirects the addresses of replaced containers ([`Overlay::set_redirects`]).
    #[serde(default)]
    pub redirects: bool,
}

impl OverlayCapabilities {
    /// Enables all features except ingress and redirects.
    #[must_use]
    pub const fn all() -> Self {
        Self {
            announcements: true,
            isolation: true,
            attach: true,
            encryption: true,
            container_endpoints: true,
            ingress: false,
            published_ports: false,
            redirects: false,
        }
    }

    /// Enables ingress.
    #[must_use]
    pub const fn with_ingress(mut self) -> Self {
        self.ingress = true;
        self
    }

    /// Enables ingress, and the published ports of home nodes.
    #[must_use]
    pub const fn with_published_ports(mut self) -> Self {
        self.published_ports = true;
        self.with_ingress()
    }

    /// Enables redirects, and [`Overlay::reattach`].
    #[must_use]
    pub const fn with_redirects(mut self) -> Self {
        self.redirects = true;
        self
    }

    /// Disables announcements.
    #[must_use]
    pub const fn without_announcements(mut self) -> Self {
        self.announcements = false;
        self
    }

    /// Disables attaching containers.
    #[must_use]
    pub const fn without_attach(mut self) -> Self {
        self.attach = false;
        self
    }

    /// Disables container endpoints.
    #[must_use]
    pub const fn without_container_endpoints(mut self) -> Self {
        self.container_endpoints = false;
        self
    }
}

/// The data that other nodes need to connect to this one, such as a WireGuard public key.
///
/// Its format depends on the backend. It is at most 512 bytes long and not secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement(pub Bytes);

/// The complete configuration of a peer.
#[derive(Debug, Clone, PartialEq, Eq, Setters)]
#[setters(generate = false)]
#[non_exhaustive]
pub struct PeerSpec {
    /// The peer's node address.
    pub node: NodeAddr,
    /// The peer's endpoint on the underlay, if known. Without it, the peer must initiate the connection.
    pub endpoint: Option<SocketAddr>,
    /// The peer's announcement.
    pub announcement: Announcement,
    /// Container addresses that are routed to the peer. Its system addresses are always included.
    #[setters(generate, rename = "with_allowed_ips")]
    pub allowed_ips: Vec<AppAddr>,
    /// The plugin subnets in which the peer has a container. `None` if that is unknown: all of them then count as used.
    #[setters(generate, rename = "with_plugins")]
    pub plugins: Option<BTreeSet<PluginBlock>>,
}

impl PeerSpec {
    /// Creates a peer without container addresses.
    #[must_use]
    pub const fn new(
        node: NodeAddr,
        endpoint: Option<SocketAddr>,
        announcement: Announcement,
    ) -> Self {
        Self {
            node,
            endpoint,
            announcement,
            allowed_ips: Vec::new(),
            plugins: None,
        }
    }
}

/// The state of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PeerState {
    /// The peer is connected, or can be connected at once.
    Up,
    /// The overlay is trying to connect.
    Connecting,
    /// The last attempts failed or were rejected.
    Down,
}

/// The status of a peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The peer's node address.
    pub node: NodeAddr,
    /// The state of the connection.
    pub state: PeerState,
    /// The endpoint from which the last packet came.
    pub endpoint: Option<SocketAddr>,
    /// Time since the last handshake.
    pub last_handshake: Option<Duration>,
    /// The last measured round-trip time.
    pub round_trip: Option<Duration>,
    /// The MTU of the path to the node, in bytes, if it is less than the MTU of the overlay.
    pub path_mtu: Option<u16>,
    /// The share of the recent pings that were lost, if a connection that is up keeps losing them. Otherwise 0.
    #[serde(default)]
    pub loss_percent: u8,
    /// `None` if packets take the direct path. While the connection is not up, it is the last relay through which the node has replied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relayed: Option<RelayedPath>,
}

/// A connection to a peer that leads through another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RelayedPath {
    /// The member that forwards the packets.
    pub relay: NodeAddr,
    /// Its name.
    pub relay_name: NodeName,
    /// The UDP ports at which the reporting node receives direct packets.
    pub ports: Vec<u16>,
}

impl RelayedPath {
    /// Returns the step that leads to a direct path, given the names of the reporting node and its peers.
    #[must_use]
    pub fn hint(&self, node: impl fmt::Display, peers: impl fmt::Display) -> String {
        let ports = Vec::from_iter(self.ports.iter().map(u16::to_string)).join(" and ");
        format!(
            "for a direct path, allow UDP {ports} between {node} and {peers}; behind NAT, forward that to {node}, and set advertise in its config.toml"
        )
    }
}

impl PeerStatus {
    /// Creates a status without further details.
    #[must_use]
    pub const fn new(node: NodeAddr, state: PeerState) -> Self {
        Self {
            node,
            state,
            endpoint: None,
            last_handshake: None,
            round_trip: None,
            path_mtu: None,
            loss_percent: 0,
            relayed: None,
        }
    }
}

/// The state of a container's address after the failure of its node; see [`Overlay::set_lost_addresses`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum AddressLoss {
    /// This node has the address, and is down. New TCP connections are refused. Open ones stay, because it can be only cut off.
    Unreachable(NodeAddr),
    /// The container was replaced or removed, or has not returned with this address. All its TCP connections are reset.
    Ended,
    /// A container has the address again. The TCP connections that it does not know are reset.
    Returned,
}

/// A container's network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum NetNamespace {
    /// A namespace file: `/proc/PID/ns/net` or a bind mount of it.
    Path(PathBuf),
    /// A container of a simulated host, which has no namespace.
    Simulated(u64),
}

/// Attaches an address to a container.
#[derive(Debug, Clone, PartialEq, Eq, Constructor)]
#[non_exhaustive]
pub struct Attachment {
    /// The container's name.
    pub container: ContainerName,
    /// The container's network namespace.
    pub namespace: NetNamespace,
    /// The address.
    pub addr: AttachAddr,
}

/// The address of an attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AttachAddr {
    /// An application address, isolated in its network or flat.
    Application(AppAddr),
    /// This node's address in a plugin subnet. It reaches the same destinations as a system address.
    Plugin(PluginBlock),
}

impl AttachAddr {
    /// Returns the IP address if the container runs on `node`.
    #[must_use]
    pub const fn ip(self, node: NodeAddr) -> Ipv4Addr {
        match self {
            Self::Application(addr) => addr.ip(),
            Self::Plugin(block) => node.plugin(block),
        }
    }
}

/// A connection for a container that does not exist yet. The container engine moves its link into the container.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContainerEndpoint {
    /// The id that the container engine assigned.
    pub id: EndpointId,
    /// The container's future address.
    pub addr: AppAddr,
    /// The requested MAC address, if any.
    pub mac: Option<[u8; 6]>,
}

impl ContainerEndpoint {
    /// Creates an endpoint without a requested MAC address.
    #[must_use]
    pub const fn new(endpoint: EndpointId, addr: AppAddr) -> Self {
        Self {
            id: endpoint,
            addr,
            mac: None,
        }
    }

    /// Sets the requested MAC address.
    #[must_use]
    pub const fn mac(mut self, mac: Option<[u8; 6]>) -> Self {
        self.mac = mac;
        self
    }
}

/// A link in the host's namespace that the container engine moves into a container.
#[derive(Debug, Clone, PartialEq, Eq, Constructor)]
#[non_exhaustive]
pub struct EndpointLink {
    /// The name of the link in the host's namespace.
    pub name: String,
    /// The MAC address. It must not be changed.
    pub mac: [u8; 6],
}

/// An encrypted network between nodes.
///
/// All backends follow these rules:
/// - Calls can be repeated. Deleting a missing item succeeds.
/// - If a call is cancelled, its change is made completely, not at all, or completed by the same call.
/// - Calls before [`launch`](Overlay::launch) and after [`stop`](Overlay::stop) return
///   [`Unavailable`](crate::ErrorKind::Unavailable), except `launch`, `stop`, `reset` and `capabilities`.
/// - Container routes follow only from [`PeerSpec::allowed_ips`] and from containers of this node.
#[cfg_attr(feature = "mock", mockall::automock)]
#[async_trait]
pub trait Overlay: fmt::Debug + Send + Sync + 'static {
    /// Returns the backend's name, such as `wireguard`, `weave` or `memory`.
    fn name(&self) -> &'static str;

    /// Returns the supported features. The result never changes for a backend.
    fn capabilities(&self) -> OverlayCapabilities;

    /// Detects problems that would make [`launch`](Overlay::launch) fail or disrupt the host. Changes nothing.
    ///
    /// Optional. Without it, a conflict on the host shows only when the launch fails.
    ///
    /// # Errors
    /// [`Conflict`](crate::ErrorKind::Conflict) names the conflicting address, route, resolver or port, and suggests a
    /// solution.
    /// [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if the process lacks permissions.
    async fn preflight(&self, node: NodeAddr) -> Result<()> {
        let _ = node;
        Ok(())
    }

    /// Connects this node to the overlay at 10.255.A.B and returns its announcement for other nodes.
    ///
    /// A second call with the same membership repairs deviations, also after a crash, and returns the current
    /// announcement. Existing connections through the overlay are not interrupted.
    ///
    /// # Errors
    /// The errors of [`preflight`](Overlay::preflight). Nothing remains launched then.
    async fn launch(&self, membership: &Membership) -> Result<Announcement>;

    /// Adds or updates a peer without interrupting existing connections. Returns before the peer is reachable.
    ///
    /// # Errors
    /// [`InvalidInput`](crate::ErrorKind::InvalidInput) for an invalid announcement.
    async fn connect(&self, peer: PeerSpec) -> Result<()>;

    /// Retries the connection to a peer at once, because the peer is known to be alive. Ignores unknown peers.
    ///
    /// Optional. Without it, a node that has returned is reachable only after the backend's next own attempt.
    async fn reconnect(&self, node: NodeAddr) -> Result<()> {
        let _ = node;
        Ok(())
    }

    /// Removes a peer. A second call does nothing.
    async fn remove_peer(&self, node: NodeAddr) -> Result<()>;

    /// Adds this node's address in a system subnet. A second call does nothing.
    ///
    /// # Errors
    /// [`Unsupported`](crate::ErrorKind::Unsupported) if the backend does not support the subnet.
    async fn enable_address(&self, subnet: SystemSubnet) -> Result<()>;

    /// Removes this node's address in a system subnet. A second call does nothing.
    async fn disable_address(&self, subnet: SystemSubnet) -> Result<()>;

    /// Attaches an address to a container. The address works in the container when the call returns. A second call does
    /// nothing.
    ///
    /// Optional. Without it, containers get no addresses of the cluster.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the namespace no longer exists.
    /// [`InvalidInput`](crate::ErrorKind::InvalidInput) if the container shares its namespace with the host or another
    /// container.
    /// [`Conflict`](crate::ErrorKind::Conflict) if another container of this node has the address.
    async fn attach(&self, attachment: &Attachment) -> Result<()> {
        let _ = attachment;
        Err(Error::unsupported(self.name(), "attach containers"))
    }

    /// Detaches an address from a container. The container's namespace need not exist any more. A second call does
    /// nothing.
    ///
    /// The link of an adopted endpoint stays in the container, because the container engine still uses it. It carries no traffic until
    /// the address is attached again.
    ///
    /// Optional. Without it, containers get no addresses of the cluster.
    async fn detach(&self, container: &ContainerName, addr: AttachAddr) -> Result<()> {
        let _ = (container, addr);
        Err(Error::unsupported(self.name(), "detach containers"))
    }

    /// Passes an address on from the `earlier` name of a container to its current one. A second call does nothing.
    ///
    /// The address works without interruption, except in the default implementation. If it is attached to another namespace, it moves.
    ///
    /// Optional. Without it, each renaming in a deploy interrupts the container for a moment.
    ///
    /// # Errors
    /// Those of [`attach`](Overlay::attach).
    async fn reattach(&self, earlier: &ContainerName, attachment: &Attachment) -> Result<()> {
        self.detach(earlier, attachment.addr).await?;
        self.attach(attachment).await
    }

    /// Replaces the former addresses whose new connections and UDP flows go to another address. Open TCP connections continue.
    ///
    /// This applies to the attached containers in the network of that address. Containers that are attached later need another call.
    ///
    /// Optional. Without it, clients that have cached the address of a replaced container fail until they resolve its name again.
    async fn set_redirects(&self, redirects: &BTreeMap<Ipv4Addr, AppAddr>) -> Result<()> {
        let _ = redirects;
        Err(Error::unsupported(self.name(), "redirect addresses"))
    }

    /// Replaces the addresses whose node is down, or has been so lately. Their clients should not have to wait for a timeout.
    ///
    /// A second call changes nothing. Only backends with [`redirects`](OverlayCapabilities::redirects) are called. The default does nothing.
    ///
    /// Optional. Without it, clients of a container on a failed host wait for their own timeouts.
    async fn set_lost_addresses(&self, losses: &BTreeMap<AppAddr, AddressLoss>) -> Result<()> {
        let _ = losses;
        Ok(())
    }

    /// Resets the open TCP connections that this node's containers and its clients of ingress have to these `servers`.
    ///
    /// The servers need not be reachable. Connections from the `spared` addresses stay, and new ones are not affected. The resets can
    /// arrive after the call has returned. Only backends with [`redirects`](OverlayCapabilities::redirects) are called. The default does nothing.
    ///
    /// Optional. Without it, clients stay connected to the former leader of a group.
    async fn reset_connections(
        &self,
        servers: &BTreeSet<AppAddr>,
        spared: &BTreeSet<AppAddr>,
    ) -> Result<()> {
        let _ = (servers, spared);
        Ok(())
    }

    /// Sets whether the container with this namespace refuses connections from outside, on all its links. This also ends open ones.
    ///
    /// The container can still connect to others. The setting lasts as long as the namespace, and a missing namespace is no error.
    /// A second call changes nothing. Only backends with [`redirects`](OverlayCapabilities::redirects) are called. The default does nothing.
    ///
    /// Optional. Without it, clients that know the address of a duplicate can still read and write its outdated data.
    async fn refuse_connections(&self, namespace: &NetNamespace, refuses: bool) -> Result<()> {
        let _ = (namespace, refuses);
        Ok(())
    }

    /// Returns all attached addresses, including those of an earlier process.
    ///
    /// Optional. Without it, containers get no addresses of the cluster.
    async fn attached(&self) -> Result<Vec<(ContainerName, AttachAddr)>> {
        Err(Error::unsupported(self.name(), "list attached containers"))
    }

    /// Creates a link for a container that does not exist yet, and leaves one end in the host's namespace. A second
    /// call with the same endpoint and address returns the same link.
    ///
    /// The container engine moves this end into the container and assigns the address. It adds a direct route to
    /// 169.254.1.1, and routes to [`node_range`](crate::addr::node_range) through it. A route to 10.0.0.0/8 would
    /// prevent Docker from connecting the container to further networks.
    ///
    /// The address works and is isolated like any other. [`attached`](Overlay::attached) does not return it,
    /// [`detach`](Overlay::detach) ignores it, and it remains after the process ends. Once the container runs,
    /// [`attach`](Overlay::attach) with the same address adopts the link.
    ///
    /// Optional. Without it, Docker's network driver `arpanet` does not work, and containers need labels for their addresses.
    ///
    /// # Errors
    /// [`Conflict`](crate::ErrorKind::Conflict) if another container or endpoint of this node has the address.
    async fn create_endpoint(&self, endpoint: &ContainerEndpoint) -> Result<EndpointLink> {
        let _ = endpoint;
        Err(Error::unsupported(
            self.name(),
            "create container endpoints",
        ))
    }

    /// Deletes the link of an endpoint, also if it was moved or adopted. A second call does nothing.
    ///
    /// Optional. Without it, Docker's network driver `arpanet` does not work, and containers need labels for their addresses.
    async fn delete_endpoint(&self, endpoint: &EndpointId) -> Result<()> {
        let _ = endpoint;
        Err(Error::unsupported(
            self.name(),
            "delete container endpoints",
        ))
    }

    /// Returns all endpoints with a link, including adopted ones and those of an earlier process.
    ///
    /// Optional. Without it, Docker's network driver `arpanet` does not work, and containers need labels for their addresses.
    async fn container_endpoints(&self) -> Result<Vec<(EndpointId, AppAddr)>> {
        Err(Error::unsupported(self.name(), "list container endpoints"))
    }

    /// Replaces the set of flat container addresses in the cluster. Each node must allow traffic from them.
    ///
    /// Optional. A backend with isolation needs it, or else containers with flat addresses cannot reach the hosts.
    async fn allow_flat(&self, addrs: &[AppAddr]) -> Result<()> {
        let _ = addrs;
        Ok(())
    }

    /// Replaces the public ports and their destinations. Open TCP connections continue, and so does forwarding after
    /// [`stop`](Overlay::stop).
    ///
    /// Optional. Without it, the cluster has no ingress, and a port opens only on the node of its container.
    ///
    /// # Errors
    /// Those that keep the containers of this node from receiving connections.
    /// [`ingress_problems`](Overlay::ingress_problems) returns those of the host's ports.
    async fn set_ingress(&self, plan: &IngressPlan) -> Result<()> {
        let _ = plan;
        Err(Error::unsupported(self.name(), "forward public ports"))
    }

    /// Returns the ports of the plan that this host does not forward, each with the reason and a hint.
    ///
    /// Optional. Without it, the status does not show the ports that a host fails to forward.
    async fn ingress_problems(&self) -> Result<BTreeMap<PublicPort, Error>> {
        Ok(BTreeMap::new())
    }

    /// Returns the ports that this host never forwards for ingress, such as that of SSH.
    ///
    /// Optional. Without it, a deploy can request a port that the host never forwards.
    fn reserved_ports(&self) -> BTreeSet<PublicPort> {
        BTreeSet::new()
    }

    /// Returns the number of connections and UDP flows that this host has forwarded on each port of the plan.
    ///
    /// Optional. Without it, the metrics have no counts of connections.
    async fn ingress_connections(&self) -> Result<BTreeMap<PublicPort, u64>> {
        Ok(BTreeMap::new())
    }

    /// Returns the status of all peers.
    async fn peers(&self) -> Result<Vec<PeerStatus>>;

    /// Waits until the peer's overlay address answers a packet.
    ///
    /// # Errors
    /// [`Timeout`](crate::ErrorKind::Timeout) after `limit`, with the progress of the connection.
    /// [`NotFound`](crate::ErrorKind::NotFound) for an unknown peer.
    async fn wait_reachable(&self, node: NodeAddr, limit: Duration) -> Result<()>;

    /// Disconnects from the overlay. Some state can remain on the host to speed up the next
    /// [`launch`](Overlay::launch). A second call does nothing.
    ///
    /// # Errors
    /// The first error, after all steps were tried.
    async fn stop(&self) -> Result<()>;

    /// Disconnects from the overlay and removes all changes to the host, including those of earlier processes. A second
    /// call does nothing.
    ///
    /// # Errors
    /// The first error, after all steps were tried.
    async fn reset(&self) -> Result<()>;
}
