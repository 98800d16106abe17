//! A running weave overlay: its peers, both in the router namespace and in weave, and their state.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::overlay::{Announcement, PeerSpec, PeerState, PeerStatus};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_macros::async_impl;
use arpanet_netlink::Netlink;
use arpanet_router::{LaunchContext, PeerMonitor, PingStatus, Router, RunningTransport, Uplink};
use tokio::time::Instant;

use crate::PeerName;
use crate::announcement::RouterAnnouncement;
use crate::bridge_port::{self, UPLINK};
use crate::diagnosis::{ConnectionHistory, diagnose, diff_targets};
use crate::error::backend_error;
use crate::launcher::{Launcher, WeaveRouter};

/// How often `wait_reachable` reads the router's report.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// How often `wait_reachable` makes weave retry the connection. Weave itself waits from 2 s up to 6 minutes.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A running weave overlay.
#[derive(Debug)]
pub struct RunningWeave {
    membership: Membership,
    weave_router: WeaveRouter,
    router: Router,
    host: Netlink,
    launcher: Arc<Launcher>,
    /// The overlay's MTU, in bytes.
    mtu: AtomicU16,
    peers: PeerMonitor<WeavePeer>,
    /// Whether a request to update weave's targets has failed.
    needs_sync: AtomicBool,
}

#[derive(Debug, Clone)]
pub(crate) struct WeavePeer {
    name: PeerName,
    /// The endpoint of the peer's weave router.
    endpoint: Option<SocketAddr>,
}

impl RunningWeave {
    /// Launches the router namespace, and connects it to a running weave router.
    pub(crate) async fn start(
        launcher: Arc<Launcher>,
        context: LaunchContext,
        weave_router: WeaveRouter,
    ) -> Result<Self> {
        let router = context.launch_router(Uplink::ethernet(UPLINK)).await?;
        let running = Self {
            weave_router,
            router,
            launcher,
            peers: PeerMonitor::new(context.host.namespace())?,
            membership: context.membership,
            host: context.host,
            mtu: AtomicU16::new(context.mtu),
            needs_sync: AtomicBool::new(false),
        };
        running.attach_namespace().await?;
        Ok(running)
    }

    /// Adds and removes targets of weave. If this fails, it is repeated later.
    async fn update_targets(&self, new: Option<SocketAddr>, old: Option<SocketAddr>) -> Result<()> {
        let client = &self.launcher.client;
        let old = old.filter(|endpoint| !self.desired_targets().contains(endpoint));
        let removed = client.forget(old.as_slice()).await;
        let result = removed.and(client.connect(new.as_slice()).await);
        self.needs_sync.fetch_or(result.is_err(), Ordering::Relaxed);
        result
    }

    /// Connects the router namespace to weave's bridge, or repairs the connection.
    async fn attach_namespace(&self) -> Result<()> {
        let namespace = self.router.namespace().netlink()?;
        let mtu = self.mtu.load(Ordering::Relaxed);
        let node = self.membership.local_node.node;
        let bridge = (!self.has_router_exited()).then_some(&*self.launcher.config.bridge);
        bridge_port::attach_namespace(&self.host, &namespace, bridge, node, mtu).await?;
        self.router.enable_uplink().await
    }

    fn desired_targets(&self) -> BTreeSet<SocketAddr> {
        let peers = self.peers.all().into_values();
        peers.filter_map(|(peer, _)| peer.endpoint).collect()
    }

    /// Repairs the overlay if peers did not respond to the last pings.
    async fn repair_connections(&self, unresponsive: &[(WeavePeer, PingStatus)]) -> Result<()> {
        let is_healthy = !self.needs_sync.load(Ordering::Relaxed) && !self.has_router_exited();
        if unresponsive.is_empty() && is_healthy {
            return Ok(());
        }
        let result = self.restore().await;
        self.needs_sync.fetch_or(result.is_err(), Ordering::Relaxed);
        result?;
        for (peer, ping_status) in unresponsive {
            // Peers that have been unreachable for longer are retried when the cluster reports them.
            if ping_status.should_reconnect() {
                self.update_targets(peer.endpoint, None).await?;
            }
        }
        Ok(())
    }

    fn has_router_exited(&self) -> bool {
        self.weave_router.is_managed && self.launcher.has_exited()
    }

    /// Restarts the router if it has exited, and repairs its bridge and its targets.
    async fn restore(&self) -> Result<()> {
        if self.has_router_exited() {
            tracing::warn!("the weave router is not running; starting it");
            self.launcher.ensure_running(&self.membership).await?;
        }
        self.attach_namespace().await?;
        self.sync_targets().await
    }

    /// Makes weave's targets equal to the desired ones.
    async fn sync_targets(&self) -> Result<()> {
        let client = &self.launcher.client;
        self.needs_sync.store(false, Ordering::Relaxed);
        let router = client.report().await?.router;
        let (new, old) = diff_targets(&router.targets, &self.desired_targets(), router.port);
        client.connect(&new).await?;
        // An unmanaged router can have targets of its own.
        if self.weave_router.is_managed {
            client.forget(&old).await?;
        }
        Ok(())
    }

    /// Records why a peer is unreachable, and makes weave retry the connection. Returns only after a permanent failure.
    async fn watch_connection(
        &self,
        node: NodeAddr,
        peer: &WeavePeer,
        history: &mut ConnectionHistory,
        report_error: &mut Option<Error>,
    ) -> Error {
        let mut last_retry = Instant::now();
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let report = async {
                if last_retry.elapsed() >= RETRY_INTERVAL {
                    last_retry = Instant::now();
                    self.reconnect(node).await?;
                }
                Ok(self.launcher.client.report().await?.router)
            };
            match report.await {
                Ok(router) => {
                    history.add(&router, peer.name, peer.endpoint);
                    *report_error = None;
                    if let Some(error) = history.permanent_error(node, peer.endpoint) {
                        return error;
                    }
                }
                Err(error) => *report_error = Some(error),
            }
        }
    }
}

#[async_impl]
impl RunningTransport for RunningWeave {
    fn membership(&self) -> &Membership {
        &self.membership
    }

    fn router(&self) -> &Router {
        &self.router
    }

    fn announcement(&self) -> Announcement {
        RouterAnnouncement {
            name: self.weave_router.name,
            port: self.launcher.config.port,
        }
        .encode()
    }

    async fn reconcile(&self, membership: &Membership, mtu: u16) -> Result<()> {
        self.launcher.ensure_running(membership).await?;
        self.mtu.store(mtu, Ordering::Relaxed);
        self.attach_namespace().await?;
        self.router.reconcile(mtu).await?;
        self.sync_targets().await
    }

    async fn connect(&self, spec: PeerSpec) -> Result<()> {
        let announcement =
            RouterAnnouncement::decode(spec.node, &spec.announcement, self.launcher.config.port)?;
        if spec.node == self.membership.local_node.node {
            return Ok(());
        }
        let endpoint = spec
            .endpoint
            .map(|endpoint| SocketAddr::new(endpoint.ip(), announcement.port));
        self.router.set_peer(spec.node, &spec.allowed_ips).await?;
        let name = announcement.name;
        match self.peers.set(spec.node, WeavePeer { name, endpoint }) {
            Some(previous) if previous.endpoint == endpoint => Ok(()),
            previous => {
                let old = previous.and_then(|previous| previous.endpoint);
                self.update_targets(endpoint, old).await
            }
        }
    }

    async fn reconnect(&self, node: NodeAddr) -> Result<()> {
        let endpoint = self.peers.get(node).and_then(|peer| peer.endpoint);
        self.update_targets(endpoint, None).await
    }

    async fn remove_peer(&self, node: NodeAddr) -> Result<()> {
        let peer = self.peers.remove(node);
        // Weave keeps the connection, and would reach the peer through other routers without it. Deleting the route is what
        // disconnects the peer.
        self.router.remove_peer(node).await?;
        self.update_targets(None, peer.and_then(|peer| peer.endpoint))
            .await
    }

    async fn peers(&self) -> Vec<PeerStatus> {
        let peers = self.peers.all();
        // The report is needed only for unreachable peers. Without it, they are reported as connecting.
        let report = match peers.values().all(|(_, ping_status)| ping_status.is_up()) {
            true => None,
            false => self.launcher.client.report().await.ok(),
        };
        peers
            .into_iter()
            .map(|(node, (peer, ping_status))| {
                let failure = report
                    .as_ref()
                    .and_then(|report| diagnose(&report.router, peer.name, peer.endpoint).err());
                let state = if ping_status.is_up() {
                    PeerState::Up
                } else if failure.is_some_and(|failure| failure.is_permanent()) {
                    PeerState::Down
                } else {
                    PeerState::Connecting
                };
                let mut status = PeerStatus::new(node, state);
                status.endpoint = peer.endpoint;
                status.loss_percent = ping_status.loss_percent();
                status.round_trip = ping_status.round_trip().filter(|_| state == PeerState::Up);
                status
            })
            .collect()
    }

    async fn wait_reachable(&self, node: NodeAddr, limit: Duration) -> Result<()> {
        let peer = self.peers.require(node)?;
        let mut history = ConnectionHistory::default();
        let mut report_error = None;
        let watch = self.watch_connection(node, &peer, &mut history, &mut report_error);
        if self.peers.wait_for_reply(node, limit, watch).await? {
            return Ok(());
        }
        Err(match report_error {
            Some(error) => {
                let message = format!("node {node} did not respond within {limit:?}");
                backend_error(ErrorKind::Timeout, message).with_source(error)
            }
            None => history.timeout_error(node, peer.endpoint, limit),
        })
    }

    async fn run_maintenance(&self) {
        let unresponsive = self.peers.ping_all().await;
        if let Err(error) = self.repair_connections(&unresponsive).await {
            tracing::warn!(%error, "can't repair the weave overlay");
        }
        if let Err(error) = self.launcher.truncate_log() {
            tracing::warn!(%error, "can't truncate the log of weave");
        }
    }

    /// Disconnects the node from weave's network. The weave router continues, so that the next launch is fast.
    async fn stop(&self) -> Result<()> {
        bridge_port::disable(&self.host).await
    }

    /// Removes this node's targets from an unmanaged router, which continues to run.
    async fn remove_external_state(&self) -> Result<()> {
        if self.weave_router.is_managed {
            return Ok(());
        }
        let targets: Vec<SocketAddr> = self.desired_targets().into_iter().collect();
        self.launcher.client.forget(&targets).await
    }
}
