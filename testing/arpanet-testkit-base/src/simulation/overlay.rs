//! Simulated overlay.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::Instant;

use super::state::{HostHandle, WorldState};
use super::underlay_state::HostIndex;
use arpanet_core::admission::Membership;
use arpanet_core::ingress::{IngressPlan, PublicPort};
use arpanet_core::overlay::{
    AddressLoss, Announcement, AttachAddr, Attachment, NetNamespace, Overlay, OverlayCapabilities,
    PeerSpec, PeerState, PeerStatus,
};
use arpanet_core::{AppAddr, ContainerName, Error, ErrorKind, NodeAddr, Result, SystemSubnet};

const BACKEND: &str = "memory";

/// Start of each announcement. A random number follows.
const ANNOUNCEMENT_PREFIX: &[u8] = b"memory:";

/// A configured peer, and the time of its last connection change.
#[derive(Debug, Clone)]
pub(super) struct ConfiguredPeer {
    pub(super) spec: PeerSpec,
    since: Instant,
}

impl ConfiguredPeer {
    pub(super) fn allows(&self, ip: Ipv4Addr) -> bool {
        self.spec.allowed_ips.iter().any(|addr| addr.ip() == ip)
    }
}

/// The overlay process of a host.
#[derive(Debug)]
pub(super) struct OverlayProcess {
    pub(super) node: NodeAddr,
    membership: Membership,
    pub(super) announcement: Announcement,
    launched_at: Instant,
    ingress: IngressPlan,
    redirects: BTreeMap<Ipv4Addr, AppAddr>,
    lost_addresses: BTreeMap<AppAddr, AddressLoss>,
    reset_servers: Vec<AppAddr>,
    refusing: HashSet<NetNamespace>,
    pub(super) peers: BTreeMap<NodeAddr, ConfiguredPeer>,
    pub(super) enabled_subnets: BTreeSet<SystemSubnet>,
    pub(super) flat_ips: BTreeSet<Ipv4Addr>,
}

impl WorldState {
    pub(super) fn overlay(&self, host: HostIndex) -> Option<&OverlayProcess> {
        self.hosts[host].overlay.as_ref()
    }

    /// Returns the host of a peer and the time since which it is connected, or `None` if it is not.
    pub(super) fn tunnel(&self, host: HostIndex, node: NodeAddr) -> Option<(HostIndex, Instant)> {
        let local = self.overlay(host)?;
        let configured = local.peers.get(&node)?;
        let peer = (0..self.hosts.len()).find(|other| {
            self.overlay(*other).is_some_and(|overlay| {
                overlay.node == node && overlay.announcement == configured.spec.announcement
            })
        })?;
        let remote = self.overlay(peer)?;
        let back = remote.peers.get(&local.node)?;
        let knows_endpoint = |spec: &PeerSpec, other: HostIndex, overlay: &OverlayProcess| {
            spec.endpoint.is_some_and(|endpoint| {
                endpoint == self.hosts[other].endpoint
                    || Some(endpoint) == overlay.membership.local_node.advertise
            })
        };
        let is_connected = back.spec.announcement == local.announcement
            && self.network.is_linked(host, peer)
            && (knows_endpoint(&configured.spec, peer, remote)
                || knows_endpoint(&back.spec, host, local));
        let since = [
            local.launched_at,
            remote.launched_at,
            configured.since,
            back.since,
        ];
        let since = since
            .into_iter()
            .chain(self.network.healed_at(host, peer))
            .max()?;
        is_connected.then_some((peer, since))
    }
}

/// Implements [`Overlay`] for a host of a [`World`](super::World). [`World::ping`](super::World::ping) shows the effect
/// of its routes and isolation rules.
#[derive(Debug, Clone)]
pub struct MemoryOverlay {
    handle: HostHandle,
    capabilities: OverlayCapabilities,
}

impl MemoryOverlay {
    pub(super) const fn new(handle: HostHandle) -> Self {
        Self {
            handle,
            capabilities: OverlayCapabilities::all()
                .without_container_endpoints()
                .with_published_ports()
                .with_redirects(),
        }
    }

    /// Restricts the supported features.
    #[must_use]
    pub const fn with_capabilities(mut self, capabilities: OverlayCapabilities) -> Self {
        self.capabilities = capabilities;
        self
    }

    /// Returns the public ports of the host, and the instances to which it would forward them. Empty unless the overlay is launched.
    #[must_use]
    pub fn ingress_plan(&self) -> IngressPlan {
        let plan = self
            .handle
            .with_state(|state, host| Ok(process(state, host)?.ingress.clone()));
        plan.unwrap_or_default()
    }

    /// Returns the former addresses of containers with the current ones. Empty unless the overlay is launched.
    #[must_use]
    pub fn redirects(&self) -> BTreeMap<Ipv4Addr, AppAddr> {
        let redirects = self
            .handle
            .with_state(|state, host| Ok(process(state, host)?.redirects.clone()));
        redirects.unwrap_or_default()
    }

    /// Returns the addresses of the last call of [`Overlay::set_lost_addresses`].
    #[must_use]
    pub fn lost_addresses(&self) -> BTreeMap<AppAddr, AddressLoss> {
        let losses = self
            .handle
            .with_state(|state, host| Ok(process(state, host)?.lost_addresses.clone()));
        losses.unwrap_or_default()
    }

    /// Returns the servers of all calls of [`Overlay::reset_connections`] since the launch.
    #[must_use]
    pub fn reset_servers(&self) -> Vec<AppAddr> {
        let servers =
            (self.handle).with_state(|state, host| Ok(process(state, host)?.reset_servers.clone()));
        servers.unwrap_or_default()
    }

    /// Whether the container with this namespace [refuses connections](Overlay::refuse_connections). False unless the overlay is launched.
    #[must_use]
    pub fn refuses_connections(&self, namespace: &NetNamespace) -> bool {
        let refuses = (self.handle)
            .with_state(|state, host| Ok(process(state, host)?.refusing.contains(namespace)));
        refuses.unwrap_or_default()
    }

    fn with_state<R>(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut WorldState, HostIndex) -> Result<R>,
    ) -> Result<R> {
        self.handle
            .with_state(|state, host| {
                process(state, host)?;
                state.with_errors(|state| action(state, host))
            })
            .map_err(|error| error.operation(operation).backend(BACKEND))
    }

    /// Changes the configuration. `action` returns whether there was an effect.
    fn update(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut OverlayProcess) -> bool,
    ) -> Result<()> {
        self.with_state(operation, |state, host| {
            if action(process(state, host)?) {
                state.activity += 1;
            }
            Ok(())
        })
    }

    fn require_attach(&self, operation: &'static str) -> Result<()> {
        if self.capabilities.attach {
            return Ok(());
        }
        Err(Error::unsupported(BACKEND, operation))
    }
}

fn process(state: &mut WorldState, host: HostIndex) -> Result<&mut OverlayProcess> {
    let node = state.hosts[host].node;
    state.hosts[host].overlay.as_mut().ok_or_else(|| {
        let message = format!("the overlay of {node} is not launched");
        Error::new(ErrorKind::Unavailable, message)
    })
}

#[async_trait]
impl Overlay for MemoryOverlay {
    fn name(&self) -> &'static str {
        BACKEND
    }

    fn capabilities(&self) -> OverlayCapabilities {
        self.capabilities
    }

    async fn launch(&self, membership: &Membership) -> Result<Announcement> {
        let _busy = self.handle.track_operation();
        tokio::task::yield_now().await;
        self.handle.with_state(|state, host| {
            if let Some(running) = &mut state.hosts[host].overlay
                && running.node == membership.local_node.node
                && running.membership.cluster == membership.cluster
            {
                running.membership = membership.clone();
                return Ok(running.announcement.clone());
            }
            let number: [u8; 8] = state.random.bytes();
            let announcement = Announcement(Bytes::from([ANNOUNCEMENT_PREFIX, &number].concat()));
            state.hosts[host].overlay = Some(OverlayProcess {
                node: membership.local_node.node,
                membership: membership.clone(),
                announcement: announcement.clone(),
                launched_at: Instant::now(),
                ingress: IngressPlan::default(),
                redirects: BTreeMap::new(),
                lost_addresses: BTreeMap::new(),
                reset_servers: Vec::new(),
                refusing: HashSet::new(),
                peers: BTreeMap::new(),
                enabled_subnets: BTreeSet::new(),
                flat_ips: BTreeSet::new(),
            });
            state.activity += 1;
            Ok(announcement)
        })
    }

    async fn connect(&self, peer: PeerSpec) -> Result<()> {
        let announced = &peer.announcement.0;
        let is_valid = announced.len() == ANNOUNCEMENT_PREFIX.len() + 8
            && announced.starts_with(ANNOUNCEMENT_PREFIX);
        self.with_state("connect", |state, host| {
            if !is_valid {
                let message = format!("the announcement of {} is invalid", peer.node);
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            let now = Instant::now();
            let process = process(state, host)?;
            let since = match process.peers.get(&peer.node) {
                Some(configured) if configured.spec == peer => return Ok(()),
                Some(configured)
                    if configured.spec.announcement == peer.announcement
                        && configured.spec.endpoint == peer.endpoint =>
                {
                    configured.since
                }
                _ => now,
            };
            process
                .peers
                .insert(peer.node, ConfiguredPeer { spec: peer, since });
            state.activity += 1;
            Ok(())
        })
    }

    async fn reconnect(&self, _: NodeAddr) -> Result<()> {
        self.with_state("reconnect", |_, _| Ok(()))
    }

    async fn remove_peer(&self, node: NodeAddr) -> Result<()> {
        self.update("remove a peer", |process| {
            process.peers.remove(&node).is_some()
        })
    }

    async fn enable_address(&self, subnet: SystemSubnet) -> Result<()> {
        self.update("enable an address", |process| {
            process.enabled_subnets.insert(subnet)
        })
    }

    async fn disable_address(&self, subnet: SystemSubnet) -> Result<()> {
        self.update("disable an address", |process| {
            process.enabled_subnets.remove(&subnet)
        })
    }

    async fn attach(&self, attachment: &Attachment) -> Result<()> {
        self.require_attach("attach containers")?;
        let _busy = self.handle.track_operation();
        self.with_state("attach", |_, _| Ok(()))?;
        tokio::task::yield_now().await;
        self.with_state("attach", |state, host| {
            let node = process(state, host)?.node;
            if state.hosts[host].router.attach(node, attachment)? {
                state.activity += 1;
            }
            Ok(())
        })
    }

    async fn detach(&self, container: &ContainerName, addr: AttachAddr) -> Result<()> {
        self.require_attach("detach containers")?;
        self.with_state("detach", |state, host| {
            if state.hosts[host].router.detach(container, addr) {
                state.activity += 1;
            }
            Ok(())
        })
    }

    async fn attached(&self) -> Result<Vec<(ContainerName, AttachAddr)>> {
        self.require_attach("list attached containers")?;
        self.with_state("list attached containers", |state, host| {
            let attached = state.hosts[host].router.attached().iter();
            Ok(attached
                .map(|attached| (attached.container.clone(), attached.addr))
                .collect())
        })
    }

    async fn allow_flat(&self, addrs: &[AppAddr]) -> Result<()> {
        let addrs: BTreeSet<Ipv4Addr> = addrs.iter().map(|addr| addr.ip()).collect();
        self.update("allow flat addresses", |process| {
            let changed = process.flat_ips != addrs;
            process.flat_ips = addrs;
            changed
        })
    }

    fn reserved_ports(&self) -> BTreeSet<PublicPort> {
        [PublicPort::tcp(22)].into()
    }

    async fn set_ingress(&self, plan: &IngressPlan) -> Result<()> {
        if !self.capabilities.ingress {
            return Err(Error::unsupported(BACKEND, "forward public ports"));
        }
        self.update("set the public ports", |process| {
            std::mem::replace(&mut process.ingress, plan.clone()) != *plan
        })
    }

    async fn set_redirects(&self, redirects: &BTreeMap<Ipv4Addr, AppAddr>) -> Result<()> {
        self.update("redirect addresses", |process| {
            std::mem::replace(&mut process.redirects, redirects.clone()) != *redirects
        })
    }

    async fn set_lost_addresses(&self, losses: &BTreeMap<AppAddr, AddressLoss>) -> Result<()> {
        self.update("reset lost connections", |process| {
            std::mem::replace(&mut process.lost_addresses, losses.clone()) != *losses
        })
    }

    async fn reset_connections(
        &self,
        servers: &BTreeSet<AppAddr>,
        _: &BTreeSet<AppAddr>,
    ) -> Result<()> {
        self.update("reset connections", |process| {
            process.reset_servers.extend(servers);
            true
        })
    }

    async fn refuse_connections(&self, namespace: &NetNamespace, refuses: bool) -> Result<()> {
        self.update("refuse connections", |process| match refuses {
            true => process.refusing.insert(namespace.clone()),
            false => process.refusing.remove(namespace),
        })
    }

    async fn peers(&self) -> Result<Vec<PeerStatus>> {
        self.with_state("list peers", |state, host| {
            let now = Instant::now();
            let peers = process(state, host)?.peers.clone();
            Ok(peers
                .into_iter()
                .map(|(node, configured)| match state.tunnel(host, node) {
                    Some((peer, since)) => {
                        let mut status = PeerStatus::new(node, PeerState::Up);
                        status.endpoint = Some(state.hosts[peer].endpoint);
                        status.last_handshake = Some(now.saturating_duration_since(since));
                        status.round_trip = Some(state.network.delay(host, peer) * 2);
                        status
                    }
                    None => {
                        let mut status = PeerStatus::new(node, PeerState::Connecting);
                        status.endpoint = configured.spec.endpoint;
                        status
                    }
                })
                .collect())
        })
    }

    async fn wait_reachable(&self, node: NodeAddr, limit: Duration) -> Result<()> {
        let with_context = |error: Error| error.operation("wait for a peer").backend(BACKEND);
        let reached = self.handle.wait_for(|state, host| {
            if !process(state, host)?.peers.contains_key(&node) {
                let message = format!("{node} is not a peer of this node");
                return Err(Error::new(ErrorKind::NotFound, message));
            }
            Ok(state
                .tunnel(host, node)
                .map(|(peer, _)| state.network.delay(host, peer) * 2))
        });
        match tokio::time::timeout(limit, reached).await {
            Ok(reached) => {
                tokio::time::sleep(reached.map_err(with_context)?).await;
                Ok(())
            }
            Err(_) => {
                let message = format!("no response from {node} in {limit:?}");
                Err(with_context(Error::new(ErrorKind::Timeout, message)))
            }
        }
    }

    async fn stop(&self) -> Result<()> {
        self.handle.with_state(|state, host| {
            state.hosts[host].router.detach_all();
            if state.hosts[host].overlay.take().is_some() {
                state.activity += 1;
            }
            Ok(())
        })
    }

    async fn reset(&self) -> Result<()> {
        self.stop().await
    }
}
