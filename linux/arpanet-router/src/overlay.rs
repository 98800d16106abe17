//! The [`Overlay`] implementation that all packet transports share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::blocking::run_blocking;
use arpanet_core::ingress::{IngressPlan, PublicPort};
use arpanet_core::network::HostPrefix;
use arpanet_core::overlay::{
    AddressLoss, Announcement, AttachAddr, Attachment, ContainerEndpoint, EndpointLink,
    NetNamespace, Overlay, OverlayCapabilities, PeerSpec, PeerStatus,
};
use arpanet_core::{
    AppAddr, AppNet, ContainerName, EndpointId, Error, ErrorKind, NodeAddr, Result, SystemSubnet,
};
use arpanet_macros::async_impl;
use arpanet_netlink::{Namespace, UndoLog};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::transport::{LaunchContext, PacketTransport, RunningTransport};
use crate::{HOST_LINK, RouterProber, background_tasks, undo_host_changes};

/// An overlay network that combines a [`PacketTransport`] with a [`Router`](crate::Router) on each host.
///
/// Changes to the host are recorded in an undo log first, so that [`reset`](Overlay::reset) can undo them even after a
/// crash. The router, its links and attached containers remain after [`stop`](Overlay::stop) or a crash. The next
/// [`launch`](Overlay::launch) adopts them.
#[derive(Debug)]
pub struct RoutedOverlay<P: PacketTransport> {
    transport: P,
    host: Namespace,
    /// The router owns the log, so a stopped overlay does not lock it.
    undo_log: Mutex<Weak<UndoLog>>,
    running: Mutex<Option<RunningOverlay<P::RunningTransport>>>,
}

#[derive(Debug)]
struct RunningOverlay<S> {
    transport: Arc<S>,
    tasks: JoinSet<()>,
    /// Whether a stop has begun. If that call was cancelled, the next one completes it.
    is_stopping: bool,
}

impl<S: RunningTransport> RunningOverlay<S> {
    async fn stop_transport(&mut self) -> Result<()> {
        self.is_stopping = true;
        // Waits until the tasks have ended, so that they cannot interfere with later changes.
        self.tasks.shutdown().await;
        // No process would end the resets when a node returns.
        self.transport
            .router()
            .set_lost_addresses(&BTreeMap::new())
            .await;
        self.transport.router().finish_guard_update().await;
        // Waits for a write of a cancelled task, which keeps the file locked.
        self.transport.router().undo_log.savepoint().await;
        self.transport.stop().await
    }
}

impl<P: PacketTransport> RoutedOverlay<P> {
    /// Creates an overlay on the host whose network namespace the caller is in. Changes nothing on the host.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for an invalid configuration, and I/O errors if `/proc` is not mounted.
    pub fn new(config: P::Config) -> Result<Self> {
        Self::with_transport(P::new(config, &Namespace::current()?)?)
    }

    /// Creates an overlay with an existing transport.
    ///
    /// # Errors
    /// I/O errors if `/proc` is not mounted.
    pub fn with_transport(transport: P) -> Result<Self> {
        Ok(Self {
            transport,
            host: Namespace::current()?,
            undo_log: Mutex::default(),
            running: Mutex::default(),
        })
    }

    /// Returns the packet transport.
    #[must_use]
    pub const fn transport(&self) -> &P {
        &self.transport
    }

    /// Returns the router's namespace. Servers for attached containers listen there, on 169.254.1.1.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] before the launch.
    pub async fn router_namespace(&self) -> Result<Namespace> {
        let transport = self
            .running_transport("open the router's namespace")
            .await?;
        Ok(transport.router().namespace().clone())
    }

    /// Replaces the networks of the cluster and the DNS servers of the host.
    ///
    /// Without this call, the overlay knows the networks that have containers, and the DNS servers of its configuration.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] before the launch, and netlink errors.
    pub async fn set_networks_and_resolvers(
        &self,
        networks: Vec<AppNet>,
        resolvers: Vec<IpAddr>,
    ) -> Result<()> {
        self.run_operation("claim networks", async |transport| {
            transport
                .router()
                .set_networks_and_resolvers(networks, resolvers)
                .await
        })
        .await
    }

    /// Returns the addresses, routes and DNS servers of the host that networks must not overlap.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] before the launch.
    pub async fn host_prefixes(&self) -> Result<Vec<HostPrefix>> {
        let transport = self.running_transport("list the host's routes").await?;
        Ok(transport.router().host_prefixes().await)
    }

    /// Returns the problems of the host's network, each with a hint. Their kinds are:
    ///
    /// - [`ErrorKind::Conflict`]: an address, route or DNS server of the host overlaps addresses that the cluster uses. The
    ///   host's own routes win.
    /// - [`ErrorKind::Unavailable`]: a routing rule of another program precedes those of the overlay, and diverts its packets.
    /// - [`ErrorKind::Unsupported`]: packets for the overlay cannot be dropped on other links.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] before the launch, and netlink errors.
    pub async fn host_problems(&self) -> Result<Vec<Error>> {
        self.run_operation("check the host", async |transport| {
            transport.router().host_problems().await
        })
        .await
    }

    /// Returns the prober for health checks of attached containers.
    #[must_use]
    pub fn prober(self: &Arc<Self>) -> RouterProber {
        let overlay = Arc::clone(self);
        RouterProber::new(move || {
            let overlay = Arc::clone(&overlay);
            async move { overlay.router_namespace().await }
        })
    }

    async fn running_transport(&self, operation: &'static str) -> Result<Arc<P::RunningTransport>> {
        let slot = self.running.lock().await;
        let transport = slot.as_ref().map(|running| Arc::clone(&running.transport));
        transport.ok_or_else(|| {
            Error::new(ErrorKind::Unavailable, "the overlay has not been launched")
                .operation(operation)
                .backend(P::NAME)
        })
    }

    /// Runs an operation on the running transport, and adds its name to errors.
    async fn run_operation<T>(
        &self,
        operation: &'static str,
        call: impl AsyncFnOnce(&P::RunningTransport) -> Result<T>,
    ) -> Result<T> {
        let transport = self.running_transport(operation).await?;
        call(&transport)
            .await
            .map_err(with_operation::<P>(operation))
    }

    async fn open_undo_log(&self) -> Result<Arc<UndoLog>> {
        let mut slot = self.undo_log.lock().await;
        if let Some(undo_log) = slot.upgrade() {
            return Ok(undo_log);
        }
        let (file, host) = (
            self.transport.router_config().undo_log.clone(),
            self.host.netlink()?,
        );
        let undo_log = Arc::new(run_blocking(move || UndoLog::open(file, host)).await?);
        *slot = Arc::downgrade(&undo_log);
        Ok(undo_log)
    }

    async fn launch_transport(&self, membership: &Membership) -> Result<P::RunningTransport> {
        let host = self.host.netlink()?;
        let mtu = self.transport.mtu(&host, membership).await?;
        let undo_log = self.open_undo_log().await?;
        let savepoint = undo_log.savepoint().await;
        let is_first_launch = undo_log.active_changes().await.is_empty();
        let context = LaunchContext {
            membership: membership.clone(),
            host: host.clone(),
            undo_log: Arc::clone(&undo_log),
            mtu,
            router_config: self.transport.router_config().clone(),
        };
        let result = self.transport.launch(context).await;
        if result.is_err() {
            let undone = match is_first_launch {
                true => undo_host_changes(&undo_log, &host).await,
                false => undo_log.roll_back(savepoint).await,
            };
            if let Err(error) = undone {
                tracing::error!(%error, "changes to the host could not be undone");
            }
        }
        result
    }

    async fn launch_or_reconcile(&self, membership: &Membership) -> Result<Announcement> {
        let mut slot = self.running.lock().await;
        if let Some(running) = &mut *slot {
            let current = running.transport.membership();
            let is_same = current.local_node.node == membership.local_node.node
                && current.cluster == membership.cluster;
            if is_same && !running.is_stopping {
                let mtu = self
                    .transport
                    .mtu(&self.host.netlink()?, membership)
                    .await?;
                running.transport.reconcile(membership, mtu).await?;
                return Ok(running.transport.announcement());
            }
            running.stop_transport().await?;
            *slot = None;
        }
        let transport = Arc::new(self.launch_transport(membership).await?);
        let announcement = transport.announcement();
        *slot = Some(RunningOverlay {
            tasks: background_tasks::spawn(&transport),
            transport,
            is_stopping: false,
        });
        Ok(announcement)
    }

    async fn tear_down(&self) -> Result<()> {
        let transport = self.running_transport("reset").await.ok();
        // Running tasks would restore what is removed below.
        let stopped = self.stop().await;
        *self.running.lock().await = None;
        let external = match transport {
            Some(transport) => transport.remove_external_state().await,
            None => Ok(()),
        };
        let (undo_log, host) = (self.open_undo_log().await?, self.host.netlink()?);
        let undone = undo_host_changes(&undo_log, &host).await;
        let removed = self.transport.remove(&host).await;
        stopped.and(undone).and(removed).and(external)
    }
}

/// Returns a function that adds the operation and the backend to errors.
fn with_operation<P: PacketTransport>(operation: &'static str) -> impl Fn(Error) -> Error {
    move |error| error.operation(operation).backend(P::NAME)
}

#[async_impl]
impl<P: PacketTransport> Overlay for RoutedOverlay<P> {
    fn name(&self) -> &'static str {
        P::NAME
    }

    fn capabilities(&self) -> OverlayCapabilities {
        self.transport
            .capabilities()
            .with_published_ports()
            .with_redirects()
    }

    async fn preflight(&self, node: NodeAddr) -> Result<()> {
        let add_context = with_operation::<P>("preflight");
        let is_running = self.running.lock().await.is_some();
        let config = self.transport.router_config();
        let mut own_links = self.transport.host_links();
        own_links.push(HOST_LINK);
        let host = self.host.netlink().map_err(&add_context)?;
        let mut resolvers = config.resolvers.clone();
        resolvers.retain(|ip| *ip != node.discovery());
        let snapshot = host.snapshot().await.map_err(&add_context)?;
        let conflicts = arpanet_netlink::find_conflicts_of(
            Some(node),
            &snapshot,
            &config.networks,
            &resolvers,
            &own_links,
        );
        if let Some(conflict) = conflicts.into_iter().find(|_| !config.accepts_conflicts) {
            return Err(add_context(Error::from(conflict)));
        }
        let result = self.transport.preflight(&self.host, is_running).await;
        result.map_err(add_context)
    }

    async fn launch(&self, membership: &Membership) -> Result<Announcement> {
        self.launch_or_reconcile(membership)
            .await
            .map_err(with_operation::<P>("launch"))
    }

    async fn connect(&self, peer: PeerSpec) -> Result<()> {
        self.run_operation("connect", async |transport| {
            transport.router().describe_peer(&peer).await;
            transport.connect(peer).await
        })
        .await
    }

    async fn reconnect(&self, node: NodeAddr) -> Result<()> {
        self.run_operation("reconnect", async |transport| {
            transport.reconnect(node).await
        })
        .await
    }

    async fn remove_peer(&self, node: NodeAddr) -> Result<()> {
        self.run_operation("remove a peer", async |transport| {
            transport.remove_peer(node).await
        })
        .await
    }

    async fn enable_address(&self, subnet: SystemSubnet) -> Result<()> {
        self.run_operation("enable an address", async |transport| {
            transport.router().set_address_enabled(subnet, true).await
        })
        .await
    }

    async fn disable_address(&self, subnet: SystemSubnet) -> Result<()> {
        self.run_operation("disable an address", async |transport| {
            transport.router().set_address_enabled(subnet, false).await
        })
        .await
    }

    async fn attach(&self, attachment: &Attachment) -> Result<()> {
        self.run_operation("attach", async |transport| {
            let router = transport.router();
            router.attach(attachment).await?;
            router
                .refresh_instance(attachment.addr.ip(router.node))
                .await;
            Ok(())
        })
        .await
    }

    async fn detach(&self, container: &ContainerName, addr: AttachAddr) -> Result<()> {
        self.run_operation("detach", async |transport| {
            transport.router().detach(container, addr).await
        })
        .await
    }

    async fn reattach(&self, earlier: &ContainerName, attachment: &Attachment) -> Result<()> {
        let is_renamed = self.run_operation("attach", async |transport| {
            transport
                .router()
                .rename_attached(earlier, attachment)
                .await
        });
        if is_renamed.await? {
            return Ok(());
        }
        self.detach(earlier, attachment.addr).await?;
        self.attach(attachment).await
    }

    async fn set_redirects(&self, redirects: &BTreeMap<Ipv4Addr, AppAddr>) -> Result<()> {
        self.run_operation("redirect addresses", async |transport| {
            transport.router().set_redirects(redirects).await;
            Ok(())
        })
        .await
    }

    async fn set_lost_addresses(&self, losses: &BTreeMap<AppAddr, AddressLoss>) -> Result<()> {
        self.run_operation("reset lost connections", async |transport| {
            transport.router().set_lost_addresses(losses).await;
            Ok(())
        })
        .await
    }

    async fn reset_connections(
        &self,
        servers: &BTreeSet<AppAddr>,
        spared: &BTreeSet<AppAddr>,
    ) -> Result<()> {
        self.run_operation("reset connections", async |transport| {
            transport.router().reset_connections(servers, spared).await
        })
        .await
    }

    async fn refuse_connections(&self, namespace: &NetNamespace, refuses: bool) -> Result<()> {
        self.run_operation("refuse connections", async |transport| {
            let router = transport.router();
            router.refuse_connections(namespace, refuses).await
        })
        .await
    }

    async fn attached(&self) -> Result<Vec<(ContainerName, AttachAddr)>> {
        self.run_operation("list attached containers", async |transport| {
            transport.router().attached().await
        })
        .await
    }

    async fn create_endpoint(&self, endpoint: &ContainerEndpoint) -> Result<EndpointLink> {
        self.run_operation("create an endpoint", async |transport| {
            transport.router().create_endpoint(endpoint).await
        })
        .await
    }

    async fn delete_endpoint(&self, endpoint: &EndpointId) -> Result<()> {
        self.run_operation("delete an endpoint", async |transport| {
            transport.router().delete_endpoint(endpoint).await
        })
        .await
    }

    async fn container_endpoints(&self) -> Result<Vec<(EndpointId, AppAddr)>> {
        self.run_operation("list endpoints", async |transport| {
            transport.router().container_endpoints().await
        })
        .await
    }

    async fn allow_flat(&self, addrs: &[AppAddr]) -> Result<()> {
        self.run_operation("allow flat addresses", async |transport| {
            transport.router().allow_flat(addrs).await
        })
        .await
    }

    async fn set_ingress(&self, plan: &IngressPlan) -> Result<()> {
        self.run_operation("set the public ports", async |transport| {
            transport.router().set_ingress(plan).await
        })
        .await
    }

    async fn ingress_problems(&self) -> Result<BTreeMap<PublicPort, Error>> {
        let transport = self.running_transport("check the public ports").await?;
        Ok(transport.router().ingress_problems().await)
    }

    fn reserved_ports(&self) -> BTreeSet<PublicPort> {
        crate::ingress::reserved_ports(self.transport.router_config())
            .into_keys()
            .collect()
    }

    async fn ingress_connections(&self) -> Result<BTreeMap<PublicPort, u64>> {
        self.run_operation("count connections", async |transport| {
            transport.router().ingress_connections().await
        })
        .await
    }

    async fn peers(&self) -> Result<Vec<PeerStatus>> {
        self.run_operation("list peers", async |transport| {
            let mut peers = transport.peers().await;
            let state = transport.router().state.lock().await;
            for peer in &mut peers {
                peer.path_mtu = state.path_mtus.get(&peer.node).copied();
            }
            Ok(peers)
        })
        .await
    }

    async fn wait_reachable(&self, node: NodeAddr, timeout: Duration) -> Result<()> {
        self.run_operation("wait for a peer", async |transport| {
            transport.wait_reachable(node, timeout).await
        })
        .await
    }

    async fn stop(&self) -> Result<()> {
        let mut slot = self.running.lock().await;
        if let Some(running) = &mut *slot {
            // `running` stays set until the stop is complete, so that the next call can continue a cancelled one.
            running
                .stop_transport()
                .await
                .map_err(with_operation::<P>("stop"))?;
            *slot = None;
        }
        Ok(())
    }

    async fn reset(&self) -> Result<()> {
        self.tear_down().await.map_err(with_operation::<P>("reset"))
    }
}
