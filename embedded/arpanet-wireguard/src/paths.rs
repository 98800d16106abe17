//! Moves the tunnel of each peer between the direct path and a relay.
//!
//! WireGuard follows the last valid packet, so a change at one end also moves the other. The tunnel's own endpoint is therefore the state.
//! It follows gossip, except that the kernel's WireGuard has another port, which a firewall or a NAT can treat differently.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::{Error, NodeAddr};
use arpanet_router::{PeerMonitor, PingStatus};
use futures_util::stream::{FuturesUnordered, StreamExt};
use ipnet::Ipv4Net;
use parking_lot::Mutex;
use tokio::time::{Instant, interval_at, sleep};

use crate::tunnel::relay::Relay;
use crate::tunnel::{PeerConfig, PublicKey, Tunnel};

/// Interval of handshakes while a caller waits for a peer.
const HANDSHAKE_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);
/// The limit for finding a relay, and for the first reply through it.
const RELAY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the direct path is tried, in addition to a round trip. Packets are lost for this time if it does not work.
const TRIAL_TIME: Duration = Duration::from_millis(500);
/// The pause between trials doubles up to the maximum.
const MIN_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(320);

/// Configuration of a peer.
#[derive(Debug, Clone)]
pub(crate) struct ConnectedPeer {
    pub(crate) node: NodeAddr,
    pub(crate) key: PublicKey,
    /// The direct one.
    pub(crate) endpoint: Option<SocketAddr>,
    pub(crate) allowed_ips: Arc<[Ipv4Net]>,
    /// Whether the tunnel of either end has another port than gossip.
    pub(crate) has_own_port: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Path {
    Direct,
    Relayed,
}

/// What gossip and the peer's announcement say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Advice {
    path: Path,
    key: PublicKey,
    endpoint: Option<SocketAddr>,
}

#[derive(Debug, Default)]
struct PeerPath {
    advice: Option<Advice>,
    /// When the direct path is tried next, and the pause before that. `None` while the tunnel is direct.
    trial: Option<(Instant, Duration)>,
    is_changing: bool,
}

impl PeerPath {
    /// Returns the path to which the tunnel must change. `is_blocked` means that only the tunnel's pings are lost.
    fn next(
        &mut self,
        advice: Advice,
        current: Path,
        ping: PingStatus,
        is_blocked: bool,
        now: Instant,
    ) -> Option<Path> {
        let is_new = self.advice.replace(advice) != Some(advice);
        let was_relayed = self.trial.is_some();
        if is_new || current == Path::Direct {
            self.trial = None;
        }
        let has_loss = ping.should_reconnect() || ping.is_unreachable();
        match (advice.path, current) {
            (Path::Relayed, Path::Direct) => (is_new || has_loss).then_some(Path::Relayed),
            (Path::Direct, Path::Direct) => is_blocked.then_some(Path::Relayed),
            (path, Path::Relayed) => {
                // If the peer has moved the tunnel, it can know more than gossip does here.
                let (due, pause) = *self.trial.get_or_insert((now + MIN_PAUSE, MIN_PAUSE));
                let is_due = (is_new && was_relayed) || ping.is_unreachable() || now >= due;
                if path == Path::Direct && now >= due {
                    let pause = MAX_PAUSE.min(pause * 2);
                    self.trial = Some((now + pause, pause));
                }
                (path == Path::Direct && is_due && advice.endpoint.is_some())
                    .then_some(Path::Direct)
            }
        }
    }
}

/// The peers of a running tunnel.
#[derive(Debug)]
pub(crate) struct Paths {
    pub(crate) tunnel: Arc<dyn Tunnel>,
    pub(crate) peers: PeerMonitor<ConnectedPeer>,
    /// Serializes changes to the peers.
    pub(crate) peer_changes: tokio::sync::Mutex<()>,
    pub(crate) relay: Arc<Relay>,
    states: Mutex<BTreeMap<NodeAddr, PeerPath>>,
}

impl Paths {
    pub(crate) fn new(
        tunnel: Arc<dyn Tunnel>,
        peers: PeerMonitor<ConnectedPeer>,
        relay: Arc<Relay>,
    ) -> Self {
        Self {
            tunnel,
            peers,
            peer_changes: tokio::sync::Mutex::default(),
            relay,
            states: Mutex::default(),
        }
    }

    /// Whether a peer's direct endpoint must not be set, because that would end its relayed path.
    pub(crate) fn keeps_endpoint(&self, node: NodeAddr, key: PublicKey) -> bool {
        let is_relayed = |own: &PeerPath| {
            own.trial.is_some() && own.advice.is_some_and(|advice| advice.key == key)
        };
        self.states.lock().get(&node).is_some_and(is_relayed)
    }

    /// Starts handshakes with a peer until the tunnel fails.
    pub(crate) async fn repeat_handshakes(&self, key: PublicKey) -> Error {
        let mut ticks = interval_at(
            Instant::now() + HANDSHAKE_RETRY_INTERVAL,
            HANDSHAKE_RETRY_INTERVAL,
        );
        loop {
            ticks.tick().await;
            if let Err(error) = self.tunnel.start_handshake(&key) {
                return error;
            }
        }
    }

    /// Applies the changes of paths, for ever.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut changes = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.relay.paths_changed.notified() => {}
                Some(has_worked) = changes.next() => {
                    // The next round of pings repeats a change that has failed.
                    let has_worked: bool = has_worked;
                    if !has_worked {
                        continue;
                    }
                }
            }
            changes.extend(
                self.due_changes()
                    .into_iter()
                    .map(|(peer, path)| self.change(peer, path)),
            );
        }
    }

    fn due_changes(&self) -> Vec<(ConnectedPeer, Path)> {
        let endpoints = BTreeMap::from_iter(
            self.tunnel
                .peers()
                .into_iter()
                .map(|own| (own.public_key, own.endpoint)),
        );
        let (peers, mut states) = (self.peers.all(), self.states.lock());
        states.retain(|node, _| peers.contains_key(node));
        let path = |is_relayed| {
            if is_relayed {
                Path::Relayed
            } else {
                Path::Direct
            }
        };
        let due = peers.into_iter().filter_map(|(node, (peer, ping))| {
            let state = Some(states.entry(node).or_default()).filter(|state| !state.is_changing)?;
            let advice = Advice {
                path: path(self.relay.is_relayed(node)),
                key: peer.key,
                endpoint: peer.endpoint,
            };
            let current = path(
                endpoints
                    .get(&peer.key)?
                    .is_some_and(|at| self.relay.serves(node, at)),
            );
            let is_blocked =
                peer.has_own_port && ping.is_unreachable() && self.relay.is_reachable(node);
            let next = state.next(advice, current, ping, is_blocked, Instant::now())?;
            state.is_changing = true;
            Some((peer, next))
        });
        due.collect()
    }

    /// Returns whether the peer replies afterwards.
    async fn change(&self, peer: ConnectedPeer, path: Path) -> bool {
        let node = peer.node;
        let is_direct = path == Path::Direct && self.try_direct(&peer).await;
        let has_worked = is_direct || self.use_relay(&peer).await;
        if has_worked && is_direct == (path == Path::Direct) {
            let relay = self
                .relay
                .path_to(node)
                .filter(|_| !is_direct)
                .map(|path| tracing::field::display(path.relay));
            tracing::info!(%node, relay, "the tunnel has taken {}", if is_direct { "the direct path" } else { "a relay" });
        }
        self.states.lock().entry(node).or_default().is_changing = false;
        has_worked
    }

    /// Relayed packets that are still under way would move the endpoint back, and the two ends would alternate. So they are dropped.
    async fn try_direct(&self, peer: &ConnectedPeer) -> bool {
        let round_trip = self
            .peers
            .all()
            .get(&peer.node)
            .and_then(|(_, ping)| ping.round_trip());
        let deadline = Instant::now() + TRIAL_TIME + round_trip.unwrap_or_default();
        self.relay.set_muted(peer.node, true);
        self.set_endpoint(peer, peer.endpoint).await;
        let mut has_replied = false;
        while let Some(time) = deadline.checked_duration_since(Instant::now()) {
            has_replied |= matches!(
                self.peers.wait_for_reply(peer.node, time, pending()).await,
                Ok(true)
            );
            sleep(SEARCH_INTERVAL).await;
        }
        self.relay.set_muted(peer.node, false);
        has_replied
    }

    /// Changes nothing if no member reaches the peer.
    async fn use_relay(&self, peer: &ConnectedPeer) -> bool {
        let deadline = Instant::now() + RELAY_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(endpoint) = self.relay.tunnel_endpoint(peer.node) {
                self.set_endpoint(peer, Some(endpoint)).await;
                let reply = self.peers.wait_for_reply(
                    peer.node,
                    RELAY_TIMEOUT,
                    self.repeat_handshakes(peer.key),
                );
                return matches!(reply.await, Ok(true));
            }
            sleep(SEARCH_INTERVAL).await;
        }
        false
    }

    async fn set_endpoint(&self, peer: &ConnectedPeer, endpoint: Option<SocketAddr>) {
        let _guard = self.peer_changes.lock().await;
        let Some(ConnectedPeer {
            key, allowed_ips, ..
        }) = self.peers.get(peer.node).filter(|own| own.key == peer.key)
        else {
            return;
        };
        // The kernel's tunnel skips an endpoint that it has configured last, also if the peer has moved since.
        let current = self
            .tunnel
            .peers()
            .into_iter()
            .find(|own| own.public_key == key)
            .and_then(|own| own.endpoint);
        for endpoint in [current, endpoint] {
            if let Err(error) =
                self.tunnel
                    .set_peer(PeerConfig::new(key, endpoint, allowed_ips.to_vec()))
            {
                tracing::debug!(%error, node = %peer.node, "could not change the path of the tunnel");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Path::{Direct, Relayed};
    use super::*;

    #[test]
    fn follows_gossip_and_tries_a_blocked_port_with_growing_pauses() {
        let (start, mut state) = (Instant::now(), PeerPath::default());
        let mut next = |seconds, path, current, is_blocked| {
            let advice = Advice {
                path,
                key: PublicKey::from_bytes([1; 32]),
                endpoint: Some(([192, 0, 2, 1], 1).into()),
            };
            state.next(
                advice,
                current,
                PingStatus::default(),
                is_blocked,
                start + Duration::from_secs(seconds),
            )
        };
        assert_eq!(
            next(0, Direct, Relayed, false),
            None,
            "the peer has noticed a cut first"
        );
        assert_eq!(next(1, Relayed, Relayed, false), None);
        assert_eq!(next(99, Relayed, Relayed, false), None);
        assert_eq!(next(100, Direct, Relayed, false), Some(Direct));
        assert_eq!(next(101, Direct, Direct, false), None);
        assert_eq!(next(102, Relayed, Direct, false), Some(Relayed));
        assert_eq!(
            next(103, Relayed, Direct, false),
            None,
            "the peer has noticed a repair first"
        );
        assert_eq!(next(200, Direct, Direct, true), Some(Relayed));
        let trials =
            (200..1_200).filter(|seconds| next(*seconds, Direct, Relayed, false).is_some());
        assert_eq!(
            Vec::from_iter(trials),
            [210, 230, 270, 350, 510, 830, 1_150]
        );
    }
}
