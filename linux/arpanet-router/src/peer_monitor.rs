//! Reachability of peers, independent of the packet transport.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_netlink::Namespace;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::Pinger;

/// Interval of pings to each peer. They measure the round trip, keep NAT mappings open and detect broken sessions.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Consecutive unanswered pings after which a peer is unreachable.
const MAX_UNANSWERED_PINGS: u32 = 3;
/// Interval of pings while a caller waits for a peer.
const WAIT_PING_INTERVAL: Duration = Duration::from_millis(50);

/// Pings the peers of a node, and stores the transport's data (`P`) about each.
#[derive(Debug)]
pub struct PeerMonitor<P> {
    pinger: Pinger,
    peers: Mutex<BTreeMap<NodeAddr, (P, PingStatus)>>,
}

/// The results of a peer's pings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PingStatus {
    round_trip: Option<Duration>,
    unanswered: u32,
}

impl PingStatus {
    /// Returns the round trip of the last answered ping. `None` if there was none yet.
    #[must_use]
    pub const fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// Whether the last three pings were unanswered.
    #[must_use]
    pub const fn is_unreachable(&self) -> bool {
        self.unanswered >= MAX_UNANSWERED_PINGS
    }

    /// Whether a ping has been answered, and the peer is not unreachable since then.
    #[must_use]
    pub const fn is_up(&self) -> bool {
        self.round_trip.is_some() && !self.is_unreachable()
    }

    /// Whether a new connection attempt makes sense: one to three pings are unanswered. Later, the transport's own retries
    /// suffice.
    #[must_use]
    pub const fn should_reconnect(&self) -> bool {
        1 <= self.unanswered && self.unanswered <= MAX_UNANSWERED_PINGS
    }

    const fn with_result(self, round_trip: Option<Duration>) -> Self {
        match round_trip {
            Some(_) => Self {
                round_trip,
                unanswered: 0,
            },
            None => Self {
                unanswered: self.unanswered.saturating_add(1),
                ..self
            },
        }
    }
}

impl<P: Clone> PeerMonitor<P> {
    /// Creates a monitor without peers that pings from this namespace. Requires a Tokio runtime.
    ///
    /// # Errors
    /// See [`Pinger::new`].
    pub fn new(host: &Namespace) -> Result<Self> {
        Ok(Self {
            pinger: Pinger::new(host)?,
            peers: Mutex::default(),
        })
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeAddr, (P, PingStatus)>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the data of a peer.
    #[must_use]
    pub fn get(&self, node: NodeAddr) -> Option<P> {
        self.peers().get(&node).map(|(peer, _)| peer.clone())
    }

    /// Returns the data of a peer, or an error if it is unknown.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the peer is unknown.
    pub fn require(&self, node: NodeAddr) -> Result<P> {
        let not_found = || {
            Error::new(
                ErrorKind::NotFound,
                format!("node {node} is not a peer of this node"),
            )
        };
        self.get(node).ok_or_else(not_found)
    }

    /// Adds or updates a peer and returns its previous data. Ping results are kept.
    pub fn set(&self, node: NodeAddr, peer: P) -> Option<P> {
        let mut peers = self.peers();
        let (previous, status) = peers.remove(&node).unzip();
        peers.insert(node, (peer, status.unwrap_or_default()));
        previous
    }

    /// Removes a peer and returns its data.
    pub fn remove(&self, node: NodeAddr) -> Option<P> {
        self.peers().remove(&node).map(|(peer, _)| peer)
    }

    /// Returns the data and ping results of all peers.
    #[must_use]
    pub fn all(&self) -> BTreeMap<NodeAddr, (P, PingStatus)> {
        self.peers().clone()
    }

    /// Pings all peers once, for at most 2 s, and returns those that did not reply.
    pub async fn ping_all(&self) -> Vec<(P, PingStatus)> {
        let nodes: Vec<NodeAddr> = self.peers().keys().copied().collect();
        let mut pings: FuturesUnordered<_> = nodes
            .into_iter()
            .map(
                |node| async move { (node, self.pinger.ping(node.overlay(), PING_INTERVAL).await) },
            )
            .collect();
        let mut unanswered = Vec::new();
        while let Some((node, round_trip)) = pings.next().await {
            let recorded = self.record_ping(node, round_trip);
            unanswered.extend(recorded.filter(|_| round_trip.is_none()));
        }
        unanswered
    }

    fn record_ping(&self, node: NodeAddr, round_trip: Option<Duration>) -> Option<(P, PingStatus)> {
        let mut known = self.peers();
        let (peer, status) = known.get_mut(&node)?;
        *status = status.with_result(round_trip);
        Some((peer.clone(), *status))
    }

    /// Pings a peer until it replies (`true`) or the time is up (`false`). Polls `meanwhile` at the same time.
    ///
    /// # Errors
    /// The result of `meanwhile`, if it ends first.
    pub async fn wait_for_reply(
        &self,
        node: NodeAddr,
        timeout: Duration,
        meanwhile: impl Future<Output = Error>,
    ) -> Result<bool> {
        let deadline = Instant::now() + timeout;
        let mut ticks = interval(WAIT_PING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pings = FuturesUnordered::new();
        let mut meanwhile = std::pin::pin!(meanwhile);
        loop {
            tokio::select! {
                _ = ticks.tick() => pings.push(self.pinger.ping(node.overlay(), timeout)),
                Some(Some(round_trip)) = pings.next() => {
                    self.record_ping(node, Some(round_trip));
                    return Ok(true);
                }
                error = &mut meanwhile => return Err(error),
                () = tokio::time::sleep_until(deadline) => return Ok(false),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_up_until_three_pings_are_unanswered() {
        let reply_time = Some(Duration::from_millis(1));
        let unknown = PingStatus::default();
        assert!(!unknown.is_up() && !unknown.is_unreachable() && !unknown.should_reconnect());
        let unanswered =
            |status: PingStatus, times| (0..times).fold(status, |now, _| now.with_result(None));
        let up = unknown.with_result(reply_time);
        for (status, is_up, is_unreachable, should_reconnect) in [
            (up, true, false, false),
            (unanswered(up, 1), true, false, true),
            (unanswered(up, 2), true, false, true),
            (unanswered(up, 3), false, true, true),
            (unanswered(up, 4), false, true, false),
            (unanswered(unknown, 1), false, false, true),
            (
                unanswered(up, 4).with_result(reply_time),
                true,
                false,
                false,
            ),
        ] {
            assert_eq!(status.is_up(), is_up, "{status:?}");
            assert_eq!(status.is_unreachable(), is_unreachable, "{status:?}");
            assert_eq!(status.should_reconnect(), should_reconnect, "{status:?}");
            assert_eq!(
                status.round_trip(),
                (status != unknown && status.round_trip.is_some())
                    .then_some(Duration::from_millis(1))
            );
        }
    }
}
