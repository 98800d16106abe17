//! The interface between [`RoutedOverlay`](crate::RoutedOverlay) and the technology that connects hosts, such as WireGuard.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::overlay::{Announcement, OverlayCapabilities, PeerSpec, PeerStatus};
use arpanet_core::{NodeAddr, Result};
use arpanet_netlink::{Namespace, Netlink, UndoLog};
use async_trait::async_trait;

use crate::{Router, RouterConfig, Uplink};

/// Carries packets between the routers of different hosts. [`RoutedOverlay`](crate::RoutedOverlay) turns it into an overlay.
#[async_trait]
pub trait PacketTransport: fmt::Debug + Send + Sync + 'static {
    /// Name of the overlay, for errors and configuration.
    const NAME: &'static str;
    /// Configuration of the transport.
    type Config;
    /// The transport between launch and stop.
    type RunningTransport: RunningTransport;

    /// Creates a transport on `host`, the namespace that the caller is in. Changes nothing on the host.
    ///
    /// # Errors
    /// [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) for an invalid configuration.
    fn new(config: Self::Config, host: &Namespace) -> Result<Self>
    where
        Self: Sized;

    /// Returns the configuration of the router.
    fn router_config(&self) -> &RouterConfig;

    /// Returns the features that this transport supports.
    fn capabilities(&self) -> OverlayCapabilities;

    /// Returns the names of the transport's own links on the host. Preflight ignores their addresses.
    fn host_links(&self) -> Vec<&str> {
        Vec::new()
    }

    /// Checks for problems that would make a launch fail, except address conflicts. Changes nothing.
    ///
    /// # Errors
    /// The first problem.
    async fn preflight(&self, host: &Namespace, is_running: bool) -> Result<()>;

    /// Returns the MTU inside the overlay, in bytes.
    ///
    /// # Errors
    /// Netlink errors.
    async fn mtu(&self, host: &Netlink, membership: &Membership) -> Result<u16>;

    /// Starts the transport. If it fails, the caller rolls back the undo log; the transport has to undo all other changes.
    ///
    /// # Errors
    /// See [`Overlay::launch`](arpanet_core::Overlay::launch).
    async fn launch(&self, context: LaunchContext) -> Result<Self::RunningTransport>;

    /// Removes changes to the host that are not in the undo log, including those of a killed process.
    ///
    /// # Errors
    /// The first error, after everything was tried.
    async fn remove(&self, _host: &Netlink) -> Result<()> {
        Ok(())
    }
}

/// Input for the launch of a transport.
#[derive(Debug)]
#[non_exhaustive]
pub struct LaunchContext {
    /// The local node and its cluster.
    pub membership: Membership,
    /// The host's network.
    pub host: Netlink,
    /// Records changes to the host.
    pub undo_log: Arc<UndoLog>,
    /// MTU inside the overlay, in bytes.
    pub mtu: u16,
    pub(crate) router_config: RouterConfig,
}

impl LaunchContext {
    /// Creates the router with this uplink, or adopts the one of a previous process.
    ///
    /// # Errors
    /// See [`Router::launch`].
    pub async fn launch_router(&self, uplink: Uplink) -> Result<Router> {
        let (host, undo_log) = (self.host.clone(), Arc::clone(&self.undo_log));
        Router::launch(
            &self.router_config,
            uplink,
            host,
            undo_log,
            self.membership.local_node.node,
            self.mtu,
        )
        .await
    }
}

/// A transport between launch and stop. Unless stated otherwise, its methods have the contract of their counterparts in
/// [`Overlay`](arpanet_core::Overlay).
#[async_trait]
pub trait RunningTransport: fmt::Debug + Send + Sync + 'static {
    /// Returns the local node and its cluster.
    fn membership(&self) -> &Membership;

    /// Returns the router of this host.
    fn router(&self) -> &Router;

    /// Returns the data that other nodes need to connect.
    fn announcement(&self) -> Announcement;

    /// Restores missing parts and applies a new MTU, in bytes. Called when a running overlay is launched again.
    ///
    /// # Errors
    /// See [`PacketTransport::launch`].
    async fn reconcile(&self, membership: &Membership, mtu: u16) -> Result<()>;

    /// Restores parts of the host's network that other programs removed. Called after each change of that network.
    ///
    /// # Errors
    /// See [`Router::repair`].
    async fn repair(&self) -> Result<()> {
        self.router().repair().await.map(drop)
    }

    /// Adds or updates a peer.
    ///
    /// # Errors
    /// See [`Overlay::connect`](arpanet_core::Overlay::connect).
    async fn connect(&self, peer: PeerSpec) -> Result<()>;

    /// Tries to connect to a peer at once.
    ///
    /// # Errors
    /// See [`Overlay::reconnect`](arpanet_core::Overlay::reconnect).
    async fn reconnect(&self, node: NodeAddr) -> Result<()>;

    /// Removes a peer.
    ///
    /// # Errors
    /// See [`Overlay::remove_peer`](arpanet_core::Overlay::remove_peer).
    async fn remove_peer(&self, node: NodeAddr) -> Result<()>;

    /// Returns the status of all peers.
    async fn peers(&self) -> Vec<PeerStatus>;

    /// Waits until a peer is reachable.
    ///
    /// # Errors
    /// See [`Overlay::wait_reachable`](arpanet_core::Overlay::wait_reachable).
    async fn wait_reachable(&self, node: NodeAddr, timeout: Duration) -> Result<()>;

    /// Performs periodic work, such as pinging peers. Called every 2 s.
    async fn run_maintenance(&self);

    /// Stops the parts that do not outlive the process. If a call is cancelled, the next one completes it.
    ///
    /// # Errors
    /// The first part that could not be stopped.
    async fn stop(&self) -> Result<()>;

    /// Removes this node's data from programs that keep running after a reset, such as an external Weave router.
    ///
    /// # Errors
    /// Errors of those programs.
    async fn remove_external_state(&self) -> Result<()> {
        Ok(())
    }
}
