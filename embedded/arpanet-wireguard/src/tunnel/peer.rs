//! The state of a peer: sessions, endpoint, waiting packets and timers.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};

use super::clock::BootInstant;
use super::protocol::{
    CookieGenerator, INITIATION_INTERVAL, INITIATION_LIFETIME, Initiation, KEEPALIVE_TIMEOUT,
    Keypair, REKEY_ATTEMPT_TIME, REKEY_TIMEOUT, Timestamp,
};
use super::socket::GsoFallback;
use super::{PublicKey, TunnelPeerStatus};

/// Maximum number of packets that wait for a session. It suffices to open connections without retransmissions, and limits
/// the memory for a thousand unreachable peers.
const MAX_STAGED_PACKETS: usize = 32;
/// The same limit after a restart, whose packets arrive at once. It is the length of the device's queue.
const MAX_STAGED_PACKETS_AFTER_RESTART: usize = 1000;
/// Time after an initiation in which no further one is sent on request.
const REPEATED_INITIATION_DELAY: Duration = Duration::from_millis(300);
/// Maximum number of own initiations that can be answered. Both sides may have sent two before they receive one.
const MAX_PENDING_INITIATIONS: usize = 2;
/// Maximum number of sessions that can receive packets. The peer may not know the latest one yet.
const MAX_KEYPAIRS: usize = 4;

pub(super) struct TunnelPeer {
    pub(super) key: PublicKey,
    pub(super) gso_fallback: GsoFallback,
    pub(super) traffic: PeerTraffic,
    send_path: RwLock<SendPath>,
    state: Mutex<PeerHandshakes>,
}

/// The data that is needed to send packets. It changes only while [`PeerHandshakes`] is locked.
#[derive(Debug, Clone, Default)]
pub(super) struct SendPath {
    pub(super) keypair: Option<Arc<Keypair>>,
    pub(super) endpoint: Option<SocketAddr>,
}

impl SendPath {
    /// Returns the session to send with, unless it has expired.
    pub(super) fn usable_keypair(&self, now: BootInstant) -> Option<&Arc<Keypair>> {
        self.keypair
            .as_ref()
            .filter(|keypair| keypair.is_usable(now))
    }
}

impl TunnelPeer {
    pub(super) fn new(key: PublicKey, now: BootInstant) -> Self {
        Self {
            key,
            gso_fallback: GsoFallback::default(),
            traffic: PeerTraffic::new(now),
            send_path: RwLock::default(),
            state: Mutex::new(PeerHandshakes {
                cookie_generator: CookieGenerator::new(&key),
                initiations: VecDeque::new(),
                attempt: None,
                last_initiation_sent: None,
                last_accepted: None,
                keypairs: VecDeque::new(),
                staged_packets: VecDeque::new(),
                max_staged_packets: MAX_STAGED_PACKETS,
            }),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PeerHandshakes> {
        self.state.lock()
    }

    pub(super) fn send_path(&self) -> SendPath {
        self.send_path.read().clone()
    }

    /// Updates the endpoint or the session. The unused parameter proves that the caller holds the lock.
    pub(super) fn update_send_path(
        &self,
        _: &mut PeerHandshakes,
        change: impl FnOnce(&mut SendPath),
    ) {
        change(&mut self.send_path.write());
    }

    pub(super) fn status(&self, now: BootInstant) -> TunnelPeerStatus {
        let send_path = self.send_path();
        TunnelPeerStatus {
            public_key: self.key,
            endpoint: send_path.endpoint,
            last_handshake: send_path
                .keypair
                .map(|keypair| now.saturating_duration_since(keypair.created_at)),
            rx_bytes: self.traffic.received.load(Ordering::Relaxed),
            tx_bytes: self.traffic.sent.load(Ordering::Relaxed),
        }
    }
}

/// Counters and keepalive timers. The threads that carry packets update them without a lock.
#[derive(Debug)]
pub(super) struct PeerTraffic {
    start: BootInstant,
    pub(super) sent: AtomicU64,
    pub(super) received: AtomicU64,
    /// When data was sent without a reply since then, in milliseconds after `start`, plus one. Zero if there was a reply.
    reply_awaited_since: AtomicU64,
    /// When data was received without sending anything since then, in the same format.
    reply_owed_since: AtomicU64,
}

impl PeerTraffic {
    const fn new(start: BootInstant) -> Self {
        Self {
            start,
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
            reply_awaited_since: AtomicU64::new(0),
            reply_owed_since: AtomicU64::new(0),
        }
    }

    fn encode_time(&self, now: BootInstant) -> u64 {
        let millis = now.saturating_duration_since(self.start).as_millis();
        u64::try_from(millis).map_or(u64::MAX, |millis| millis.saturating_add(1))
    }

    /// Records sent packets. `data` is `false` if all of them were keepalives.
    pub(super) fn sent(&self, bytes: u64, data: bool, now: BootInstant) {
        self.sent.fetch_add(bytes, Ordering::Relaxed);
        clear(&self.reply_owed_since);
        if data && self.reply_awaited_since.load(Ordering::Relaxed) == 0 {
            self.reply_awaited_since
                .store(self.encode_time(now), Ordering::Relaxed);
        }
    }

    /// Records received packets. `data` is `false` if all of them were keepalives.
    pub(super) fn received(&self, bytes: u64, data: bool, now: BootInstant) {
        self.received.fetch_add(bytes, Ordering::Relaxed);
        clear(&self.reply_awaited_since);
        if data && self.reply_owed_since.load(Ordering::Relaxed) == 0 {
            self.reply_owed_since
                .store(self.encode_time(now), Ordering::Relaxed);
        }
    }

    fn has_elapsed(&self, since: &AtomicU64, limit: Duration, now: BootInstant) -> bool {
        let since = since.load(Ordering::Relaxed);
        since != 0 && Duration::from_millis(self.encode_time(now).saturating_sub(since)) >= limit
    }

    /// Whether a keepalive has to be sent, because the peer waits for a reply.
    pub(super) fn needs_keepalive(&self, now: BootInstant) -> bool {
        self.has_elapsed(&self.reply_owed_since, KEEPALIVE_TIMEOUT, now)
    }

    /// Whether the peer has not replied for so long that a new handshake is necessary. Returns `true` once.
    pub(super) fn take_reply_timeout(&self, now: BootInstant) -> bool {
        let has_timed_out = self.has_elapsed(
            &self.reply_awaited_since,
            KEEPALIVE_TIMEOUT + REKEY_TIMEOUT,
            now,
        );
        if has_timed_out {
            clear(&self.reply_awaited_since);
        }
        has_timed_out
    }
}

/// Resets a timer. Does not write to the shared memory if there is nothing to reset.
fn clear(timer: &AtomicU64) {
    if timer.load(Ordering::Relaxed) != 0 {
        timer.store(0, Ordering::Relaxed);
    }
}

/// A handshake whose initiation is repeated until there is a response.
#[derive(Debug)]
struct HandshakeAttempt {
    started_at: BootInstant,
    next_retry: BootInstant,
}

/// The result of checking a handshake's timer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HandshakeTimer {
    Idle,
    Retry,
    /// The handshake has timed out, and the waiting packets were dropped. The next packet starts another one.
    GivenUp,
}

/// Handshakes, sessions and waiting packets.
pub(super) struct PeerHandshakes {
    pub(super) cookie_generator: CookieGenerator,
    /// Own initiations that can still be answered, with the times at which they were sent. The latest is the last.
    initiations: VecDeque<(Initiation, BootInstant)>,
    attempt: Option<HandshakeAttempt>,
    /// When the last initiation was sent.
    last_initiation_sent: Option<BootInstant>,
    /// Timestamp and arrival of the peer's last accepted initiation.
    pub(super) last_accepted: Option<(Timestamp, BootInstant)>,
    /// Sessions by age. The latest is the last.
    pub(super) keypairs: VecDeque<Arc<Keypair>>,
    staged_packets: VecDeque<Box<[u8]>>,
    max_staged_packets: usize,
}

/// Session indices that are no longer in use.
type FreedIndices = Vec<u32>;

impl PeerHandshakes {
    /// Whether a handshake is in progress. Its initiation is repeated until there is a response.
    pub(super) const fn is_initiating(&self) -> bool {
        self.attempt.is_some()
    }

    /// Whether an initiation was sent a moment ago, so that another one would only collide with the response.
    pub(super) fn has_recent_initiation(&self, now: BootInstant) -> bool {
        self.last_initiation_sent
            .is_some_and(|at| now.saturating_duration_since(at) < REPEATED_INITIATION_DELAY)
    }

    /// Records an initiation that is sent now. `jitter` is added to the time until the next retry. A retry keeps the time
    /// limit of the first initiation.
    pub(super) fn record_initiation_sent(
        &mut self,
        initiation: Initiation,
        jitter: Duration,
        is_retry: bool,
        now: BootInstant,
    ) -> FreedIndices {
        self.last_initiation_sent = Some(now);
        let since = self.attempt.as_ref().filter(|_| is_retry);
        self.attempt = Some(HandshakeAttempt {
            started_at: since.map_or(now, |attempt| attempt.started_at),
            next_retry: now + REKEY_TIMEOUT + jitter,
        });
        self.initiations.push_back((initiation, now));
        let excess = self
            .initiations
            .len()
            .saturating_sub(MAX_PENDING_INITIATIONS);
        initiation_indices(self.initiations.drain(..excess))
    }

    /// Whether an initiation of the peer may be answered: it is not a replay, and respects the rate limit.
    pub(super) fn accepts_initiation(&self, timestamp: Timestamp, now: BootInstant) -> bool {
        self.last_accepted.is_none_or(|(last_timestamp, at)| {
            timestamp > last_timestamp && now.saturating_duration_since(at) >= INITIATION_INTERVAL
        })
    }

    /// Records an initiation of the peer that is answered.
    pub(super) const fn record_initiation_accepted(
        &mut self,
        timestamp: Timestamp,
        now: BootInstant,
    ) {
        self.last_accepted = Some((timestamp, now));
    }

    /// Returns the own initiation with this index, if it can still be answered.
    pub(super) fn initiation(&self, index: u32) -> Option<&Initiation> {
        let mut all = self.initiations.iter().map(|(initiation, _)| initiation);
        all.find(|initiation| initiation.index() == index)
    }

    /// Ends the handshake after a response. Earlier initiations are deleted; a response to a later one is still accepted.
    pub(super) fn complete_initiation(&mut self, index: u32) -> FreedIndices {
        self.attempt = None;
        let is_answered = |(one, _): &(Initiation, _)| one.index() == index;
        let position = self.initiations.iter().position(is_answered);
        let mut freed = initiation_indices(
            self.initiations
                .drain(..position.map_or(0, |position| position + 1)),
        );
        // The new session uses this index.
        freed.retain(|old| *old != index);
        freed
    }

    /// Adds a session. If there are too many, the oldest one is deleted, except for `current`, which is used for sending.
    pub(super) fn add_keypair(
        &mut self,
        keypair: Arc<Keypair>,
        current: Option<&Arc<Keypair>>,
    ) -> FreedIndices {
        let is_current =
            |old: &Arc<Keypair>| current.is_some_and(|current| Arc::ptr_eq(current, old));
        self.keypairs.push_back(keypair);
        let mut freed = FreedIndices::new();
        while self.keypairs.len() > MAX_KEYPAIRS {
            let Some(at) = self.keypairs.iter().position(|old| !is_current(old)) else {
                break;
            };
            freed.extend(self.keypairs.remove(at).map(|old| old.local_index));
        }
        freed
    }

    /// Makes room for the packets that have waited during a restart, until the next session or the end of its handshake.
    pub(super) const fn expect_waiting_packets(&mut self) {
        self.max_staged_packets = MAX_STAGED_PACKETS_AFTER_RESTART;
    }

    /// Stores a packet until there is a session. Returns `false` if the queue is full.
    pub(super) fn stage_packet(&mut self, packet: &[u8]) -> bool {
        let has_space = self.staged_packets.len() < self.max_staged_packets;
        if has_space {
            self.staged_packets.push_back(packet.into());
        }
        has_space
    }

    pub(super) fn take_staged_packets(&mut self) -> VecDeque<Box<[u8]>> {
        self.max_staged_packets = MAX_STAGED_PACKETS;
        std::mem::take(&mut self.staged_packets)
    }

    /// Checks whether the initiation has to be repeated, or the handshake has timed out.
    pub(super) fn check_timer(&mut self, now: BootInstant) -> (HandshakeTimer, FreedIndices) {
        match &self.attempt {
            Some(attempt) if now >= attempt.next_retry => {
                if now.saturating_duration_since(attempt.started_at) < REKEY_ATTEMPT_TIME {
                    return (HandshakeTimer::Retry, FreedIndices::new());
                }
                self.attempt = None;
                self.take_staged_packets();
                (
                    HandshakeTimer::GivenUp,
                    initiation_indices(self.initiations.drain(..)),
                )
            }
            _ => (HandshakeTimer::Idle, FreedIndices::new()),
        }
    }

    /// Deletes expired sessions and initiations.
    pub(super) fn expire(&mut self, now: BootInstant) -> FreedIndices {
        let is_old = |(_, sent): &(Initiation, BootInstant)| {
            now.saturating_duration_since(*sent) >= INITIATION_LIFETIME
        };
        let old = self.initiations.iter().take_while(|one| is_old(one));
        let old = old.count();
        let mut freed = initiation_indices(self.initiations.drain(..old));
        self.keypairs.retain(|keypair| {
            let usable = keypair.is_usable(now);
            if !usable {
                freed.push(keypair.local_index);
            }
            usable
        });
        freed
    }

    /// Deletes all sessions and handshakes. Threads that still use a session can't encrypt with it any more. Waiting packets
    /// are kept.
    pub(super) fn reset(&mut self) -> FreedIndices {
        let mut freed = initiation_indices(self.initiations.drain(..));
        for keypair in self.keypairs.drain(..) {
            keypair.revoke();
            freed.push(keypair.local_index);
        }
        self.attempt = None;
        freed
    }
}

fn initiation_indices(
    initiations: impl Iterator<Item = (Initiation, BootInstant)>,
) -> FreedIndices {
    initiations.map(|(old, _)| old.index()).collect()
}

#[cfg(test)]
#[path = "peer_tests.rs"]
mod tests;
