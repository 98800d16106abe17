//! The running overlay: keeps the peers of the router and the tunnel in sync, and reports their status.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::overlay::{Announcement, PeerSpec, PeerState, PeerStatus};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_macros::async_impl;
use arpanet_router::{PeerMonitor, Router, RunningTransport, client_prefix};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::announcement::TunnelAnnouncement;
use crate::descriptor_store::DescriptorStore;
use crate::paths::{ConnectedPeer, Paths};
use crate::shared_port::SharedUdpPort;
use crate::transport::TUNNEL_LINK;
use crate::tunnel::relay::is_loopback_endpoint;
use crate::tunnel::{PeerConfig, PublicKey, is_kernel_device, remove_kernel_device};
use crate::tunnel_factory::LaunchedTunnel;

/// Time after a launch until the peers of a previous process are removed, unless they have been configured again.
const STALE_PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// WireGuard between launch and stop.
#[derive(Debug)]
pub struct RunningWireGuard {
    membership: Membership,
    announcement: Announcement,
    router: Router,
    paths: Arc<Paths>,
    path_task: JoinHandle<()>,
    shared_port: Arc<SharedUdpPort>,
    /// Whether the tunnel has another port than gossip.
    has_own_port: bool,
    /// When the peers of a previous process are removed.
    stale_peer_deadline: Instant,
    has_removed_stale_peers: AtomicBool,
    store: Arc<dyn DescriptorStore>,
}

impl Drop for RunningWireGuard {
    fn drop(&mut self) {
        self.path_task.abort();
    }
}

impl RunningWireGuard {
    pub(crate) fn new(
        membership: Membership,
        router: Router,
        tunnel: LaunchedTunnel,
        shared_port: Arc<SharedUdpPort>,
        peers: PeerMonitor<ConnectedPeer>,
        store: Arc<dyn DescriptorStore>,
    ) -> Self {
        shared_port.set(tunnel.datagram_transport);
        let announced = TunnelAnnouncement {
            key: tunnel.public_key,
            port: tunnel.port,
        };
        let paths = Arc::new(Paths::new(
            tunnel.tunnel,
            peers,
            Arc::clone(&shared_port.relay),
        ));
        Self {
            membership,
            announcement: announced.encode(),
            router,
            path_task: spawn_boxed(Arc::clone(&paths).run()),
            paths,
            shared_port,
            has_own_port: tunnel.port.is_some(),
            stale_peer_deadline: Instant::now() + STALE_PEER_TIMEOUT,
            has_removed_stale_peers: AtomicBool::new(false),
            store,
        }
    }

    /// A tunnel has one peer for each key. A second node with that key would replace the addresses and the endpoint of the first.
    fn check_key_is_free(&self, node: NodeAddr, key: PublicKey) -> Result<()> {
        let local = self.membership.local_node.node;
        let is_own = TunnelAnnouncement::decode(local, &self.announcement)?.key == key;
        let mut peers = self.paths.peers.all().into_iter();
        let holder = peers
            .find_map(|(other, (peer, _))| (other != node && peer.key == key).then_some(other));
        match holder.or(is_own.then_some(local)) {
            None => Ok(()),
            Some(holder) => {
                let message = format!("node {node} announces the WireGuard key of node {holder}");
                let hint = format!(
                    "if one host is a copy of the other, reset it; otherwise, run arpanet2 forget {node}"
                );
                Err(Error::new(ErrorKind::Conflict, message).with_hint(hint))
            }
        }
    }

    /// Removes peers that only a previous process configured. The kernel's WireGuard and a saved tunnel keep them.
    async fn remove_stale_peers(&self) {
        if Instant::now() < self.stale_peer_deadline
            || self.has_removed_stale_peers.swap(true, Ordering::Relaxed)
        {
            return;
        }
        let _guard = self.paths.peer_changes.lock().await;
        let configured_keys = self.paths.peers.all().into_values();
        let configured_keys: BTreeSet<PublicKey> =
            configured_keys.map(|(peer, _)| peer.key).collect();
        let mut stale_peers = self.paths.tunnel.peers();
        stale_peers.retain(|status| !configured_keys.contains(&status.public_key));
        for stale_peer in stale_peers {
            if let Err(error) = self.paths.tunnel.remove_peer(&stale_peer.public_key) {
                tracing::warn!(%error, "a peer of a previous process could not be removed");
            }
        }
    }
}

#[async_impl]
impl RunningTransport for RunningWireGuard {
    fn membership(&self) -> &Membership {
        &self.membership
    }

    fn router(&self) -> &Router {
        &self.router
    }

    fn announcement(&self) -> Announcement {
        self.announcement.clone()
    }

    async fn reconcile(&self, _: &Membership, mtu: u16) -> Result<()> {
        self.router.reconcile(mtu).await
    }

    async fn connect(&self, spec: PeerSpec) -> Result<()> {
        let announced = TunnelAnnouncement::decode(spec.node, &spec.announcement)?;
        if spec.node == self.membership.local_node.node {
            return Ok(());
        }
        let key = announced.key;
        let endpoint = spec.endpoint.map(|node| announced.tunnel_endpoint(node));
        let _guard = self.paths.peer_changes.lock().await;
        self.check_key_is_free(spec.node, key)?;
        let addresses: BTreeSet<Ipv4Addr> =
            self.router.set_peer(spec.node, &spec.allowed_ips).await?;
        let previous = self.paths.peers.get(spec.node);
        if let Some(previous_peer) = previous
            .as_ref()
            .filter(|previous_peer| previous_peer.key != key)
        {
            self.paths.tunnel.remove_peer(&previous_peer.key)?;
        }
        let allowed = addresses.into_iter().map(Into::into);
        let allowed = Vec::from_iter(allowed.chain(client_prefix(spec.node)));
        let peer = ConnectedPeer {
            node: spec.node,
            key,
            endpoint,
            allowed_ips: allowed.as_slice().into(),
            has_own_port: self.has_own_port || announced.port.is_some(),
        };
        let new_endpoint = endpoint.filter(|_| !self.paths.keeps_endpoint(spec.node, key));
        self.paths
            .tunnel
            .set_peer(PeerConfig::new(key, new_endpoint, allowed))?;
        let is_new = previous.as_ref().is_none_or(|previous_peer| {
            previous_peer.key != key || previous_peer.endpoint != endpoint
        });
        self.paths.peers.set(spec.node, peer);
        if is_new && self.paths.relay.is_in_use() {
            self.paths.relay.paths_changed.notify_one();
        }
        if is_new {
            // The peer may not know this node's key yet. In that case, the handshake that it starts later will succeed.
            self.paths.tunnel.start_handshake(&key)?;
        }
        Ok(())
    }

    async fn reconnect(&self, node: NodeAddr) -> Result<()> {
        match self.paths.peers.get(node) {
            Some(peer) => self.paths.tunnel.start_handshake(&peer.key),
            None => Ok(()),
        }
    }

    async fn remove_peer(&self, node: NodeAddr) -> Result<()> {
        let _guard = self.paths.peer_changes.lock().await;
        if let Some(peer) = self.paths.peers.remove(node) {
            self.paths.tunnel.remove_peer(&peer.key)?;
        }
        self.router.remove_peer(node).await
    }

    async fn peers(&self) -> Vec<PeerStatus> {
        let tunnel_peers: BTreeMap<PublicKey, _> = self
            .paths
            .tunnel
            .peers()
            .into_iter()
            .map(|status| (status.public_key, status))
            .collect();
        let peers = self.paths.peers.all().into_iter();
        peers
            .map(|(node, (peer, ping_status))| {
                let tunnel_status = tunnel_peers.get(&peer.key);
                let last_handshake = tunnel_status.and_then(|status| status.last_handshake);
                let is_up = last_handshake.is_some() && !ping_status.is_unreachable();
                let state = if is_up {
                    PeerState::Up
                } else {
                    PeerState::Connecting
                };
                let mut status = PeerStatus::new(node, state);
                let current = tunnel_status.and_then(|status| status.endpoint);
                status.endpoint = current
                    .filter(|at| !is_loopback_endpoint(*at))
                    .or(peer.endpoint);
                if !is_up || current.is_some_and(is_loopback_endpoint) {
                    status.relayed = self.paths.relay.path_to(node);
                }
                status.last_handshake = last_handshake;
                status.loss_percent = ping_status.loss_percent();
                status.round_trip = ping_status.round_trip().filter(|_| is_up);
                status
            })
            .collect()
    }

    async fn wait_reachable(&self, node: NodeAddr, timeout: Duration) -> Result<()> {
        let key = self.paths.peers.require(node)?.key;
        let handshakes = self.paths.repeat_handshakes(key);
        if self
            .paths
            .peers
            .wait_for_reply(node, timeout, handshakes)
            .await?
        {
            return Ok(());
        }
        let status = self
            .paths
            .tunnel
            .peers()
            .into_iter()
            .find(|status| status.public_key == key);
        let endpoint = status
            .as_ref()
            .and_then(|status| status.endpoint)
            .filter(|at| !is_loopback_endpoint(*at))
            .map_or_else(
                || "an unknown endpoint".to_owned(),
                |endpoint| endpoint.to_string(),
            );
        let error = match status.and_then(|status| status.last_handshake) {
            None => Error::new(
                ErrorKind::Timeout,
                format!("no WireGuard handshake with node {node} at {endpoint} within {timeout:?}"),
            )
            .with_hint(format!(
                "check that UDP packets can pass between this host and {endpoint} in both directions"
            )),
            Some(_) => Error::new(
                ErrorKind::Timeout,
                format!(
                    "node {node} at {endpoint} completed a handshake, but {} did not answer pings within {timeout:?}",
                    node.overlay()
                ),
            )
            .with_hint("check whether a firewall on that host blocks ICMP on arpanet0"),
        };
        Err(error)
    }

    async fn run_maintenance(&self) {
        let silent = self.paths.peers.ping_all().await;
        self.paths
            .relay
            .report_silence(silent.iter().map(|(peer, _)| peer.node));
        for (peer, ping_status) in silent {
            if ping_status.should_reconnect() {
                // The peer may have lost the session. Without a new handshake, this would be detected only after 15 s.
                let _ = self.paths.tunnel.start_handshake(&peer.key);
            }
        }
        self.remove_stale_peers().await;
    }

    async fn stop(&self) -> Result<()> {
        self.path_task.abort();
        self.paths.relay.stop();
        self.shared_port.set(None);
        if self.store.is_kept() && is_kernel_device(self.router.namespace(), TUNNEL_LINK).await? {
            return Ok(());
        }
        let tunnel = Arc::clone(&self.paths.tunnel);
        // It waits for threads.
        let stopped = tokio::task::spawn_blocking(move || tunnel.stop())
            .await
            .map_err(|error| {
                Error::new(
                    ErrorKind::Internal,
                    "the thread that stops the tunnel failed",
                )
                .with_source(error)
            })?;
        // The kernel's device would keep its UDP port.
        remove_kernel_device(self.router.namespace(), TUNNEL_LINK)
            .await
            .and(stopped)
    }
}
