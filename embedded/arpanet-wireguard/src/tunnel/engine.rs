//! The state that a tunnel's threads share, and the sending side of the protocol.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use arpanet_core::{Error, ErrorKind, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::socket::MsgFlags;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::allowed_ips::AllowedIps;
use super::clock::BootInstant;
use super::index_table::IndexTable;
use super::interruption::InterruptionMonitor;
use super::peer::{HandshakeTimer, PeerHandshakes, TunnelPeer};
use super::protocol::{
    CookieChecker, DATA_HEADER_LEN, DATA_OVERHEAD, Initiation, Keypair, ReceivedInitiation,
    TimestampSource,
};
use super::relay::RelaySlot;
use super::socket::TunnelSocket;
use super::{PeerConfig, PrivateKey, PublicKey, TunnelPeerStatus};

/// Interval at which retries, rekeying and keepalives are checked.
const TIMER_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum random delay that is added to the time between two initiations, in milliseconds.
const MAX_JITTER_MILLIS: u64 = 333;

pub(super) fn stopped_error() -> Error {
    Error::new(ErrorKind::Unavailable, "the tunnel has been stopped").backend("wireguard")
}

/// Numbers of dropped packets, by reason.
#[derive(Debug, Default)]
pub(super) struct DropCounters {
    pub(super) no_peer: AtomicU64,
    pub(super) no_session: AtomicU64,
    pub(super) send_failed: AtomicU64,
    pub(super) disallowed_source: AtomicU64,
    pub(super) rejected: AtomicU64,
    pub(super) demux_queue_full: AtomicU64,
}

pub(super) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

#[derive(Default)]
pub(super) struct PeerMap {
    by_key: BTreeMap<PublicKey, Arc<TunnelPeer>>,
    pub(super) allowed_ips: AllowedIps<Arc<TunnelPeer>>,
}

pub(super) struct TunnelEngine {
    /// One socket per device queue, all on the same port. The first one also sends handshakes.
    pub(super) sockets: Vec<TunnelSocket>,
    pub(super) relay: RelaySlot,
    pub(super) counters: DropCounters,
    pub(super) mtu: u16,
    pub(super) index_table: IndexTable,
    pub(super) key: PrivateKey,
    pub(super) cookie_checker: Mutex<CookieChecker>,
    pub(super) timestamps: Mutex<TimestampSource>,
    peer_map: RwLock<PeerMap>,
    is_stopping: AtomicBool,
    /// Becomes readable when the tunnel stops, and stays so.
    stop_event: EventFd,
}

impl TunnelEngine {
    pub(super) fn new(key: &PrivateKey, sockets: Vec<TunnelSocket>, mtu: u16) -> Result<Self> {
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        Ok(Self {
            sockets,
            relay: RelaySlot::default(),
            counters: DropCounters::default(),
            mtu,
            index_table: IndexTable::default(),
            cookie_checker: Mutex::new(CookieChecker::new(&key.public_key())),
            key: key.clone(),
            timestamps: Mutex::default(),
            peer_map: RwLock::default(),
            is_stopping: AtomicBool::new(false),
            stop_event: EventFd::from_flags(flags).map_err(|error| {
                Error::new(ErrorKind::Exhausted, "can't create an event descriptor")
                    .with_source(error)
            })?,
        })
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
        // This can only fail if the counter is full, and then it is readable as well.
        let _ = self.stop_event.write(1);
    }

    /// Waits until a descriptor is readable, the tunnel stops, or the timeout expires.
    pub(super) fn wait(&self, fd: Option<BorrowedFd<'_>>, timeout: Option<Duration>) {
        let wake = PollFd::new(self.stop_event.as_fd(), PollFlags::POLLIN);
        let timeout = timeout.map_or(PollTimeout::NONE, |timeout| {
            PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)
        });
        let result = match fd {
            Some(fd) => poll(&mut [wake, PollFd::new(fd, PollFlags::POLLIN)], timeout),
            None => poll(&mut [wake], timeout),
        };
        if let Err(error) = result
            && error != Errno::EINTR
        {
            tracing::error!(%error, "the tunnel can't wait for packets");
        }
    }

    pub(super) fn peer_map(&self) -> RwLockReadGuard<'_, PeerMap> {
        self.peer_map.read()
    }

    pub(super) fn peer(&self, key: &PublicKey) -> Option<Arc<TunnelPeer>> {
        self.peer_map().by_key.get(key).cloned()
    }

    pub(super) fn set_peer(&self, config: PeerConfig) {
        let now = BootInstant::now();
        let peer = {
            let mut peer_map = self.peer_map.write();
            let key = config.public_key;
            let new = || Arc::new(TunnelPeer::new(key, now));
            let peer = Arc::clone(peer_map.by_key.entry(key).or_insert_with(new));
            peer_map.allowed_ips.remove_owners(|owner| owner.key == key);
            for net in config.allowed_ips {
                peer_map.allowed_ips.insert(net, Arc::clone(&peer));
            }
            peer
        };
        let mut state = peer.lock();
        let send_path = peer.send_path();
        if config.endpoint.is_some() && config.endpoint != send_path.endpoint {
            peer.update_send_path(&mut state, |send_path| send_path.endpoint = config.endpoint);
            // Packets may be waiting for a handshake that was sent to the old endpoint.
            if send_path.usable_keypair(now).is_none() {
                self.start_handshake(&peer, &mut state, now);
            }
        }
    }

    pub(super) fn remove_peer(&self, key: &PublicKey) {
        let mut peer_map = self.peer_map.write();
        let removed_peer = peer_map.by_key.remove(key);
        peer_map
            .allowed_ips
            .remove_owners(|owner| owner.key == *key);
        drop(peer_map);
        if let Some(peer) = removed_peer {
            self.index_table.remove_peer(&peer);
        }
    }

    pub(super) fn peers(&self) -> Vec<TunnelPeerStatus> {
        let (peer_map, now) = (self.peer_map(), BootInstant::now());
        peer_map
            .by_key
            .values()
            .map(|peer| peer.status(now))
            .collect()
    }

    /// Sends an initiation, unless the last one was sent a moment ago.
    pub(super) fn start_handshake(
        &self,
        peer: &Arc<TunnelPeer>,
        state: &mut PeerHandshakes,
        now: BootInstant,
    ) {
        if !state.has_recent_initiation(now) {
            self.send_initiation(peer, state, false, now);
        }
    }

    /// Sends an initiation, unless a handshake is in progress.
    fn ensure_handshake(
        &self,
        peer: &Arc<TunnelPeer>,
        state: &mut PeerHandshakes,
        now: BootInstant,
    ) {
        if !state.is_initiating() {
            self.send_initiation(peer, state, false, now);
        }
    }

    fn send_initiation(
        &self,
        peer: &Arc<TunnelPeer>,
        state: &mut PeerHandshakes,
        is_retry: bool,
        now: BootInstant,
    ) {
        let index = self.index_table.allocate(peer);
        let timestamp = self.timestamps.lock().next(SystemTime::now(), now);
        match Initiation::create(&self.key, &peer.key, index, timestamp) {
            Ok((pending_initiation, mut message)) => {
                state.cookie_generator.add_macs(&mut message, now);
                let jitter = Duration::from_millis(rand::random_range(0..=MAX_JITTER_MILLIS));
                let freed = state.record_initiation_sent(pending_initiation, jitter, is_retry, now);
                self.index_table.remove(&freed);
                self.send_to_peer(peer, &message);
            }
            Err(error) => {
                tracing::error!(%error, "can't start a handshake");
                self.index_table.remove(&[index]);
            }
        }
    }

    /// Stores packets until there is a session, and starts a handshake if necessary.
    pub(super) fn stage_packets<'a>(
        &self,
        peer: &Arc<TunnelPeer>,
        packets: impl Iterator<Item = &'a [u8]>,
        now: BootInstant,
    ) {
        let mut state = peer.lock();
        // The session may have been established since the caller checked.
        if peer.send_path().usable_keypair(now).is_some() {
            self.send_staged_packets(peer, &mut state, now);
            return packets.for_each(|packet| self.send_packet(peer, packet, now));
        }
        for packet in packets {
            if !state.stage_packet(packet) {
                increment(&self.counters.no_session);
            }
        }
        self.ensure_handshake(peer, &mut state, now);
    }

    /// Starts a handshake if the session has to be renewed after packets were sent.
    pub(super) fn rekey_after_send(
        &self,
        peer: &Arc<TunnelPeer>,
        keypair: &Keypair,
        now: BootInstant,
    ) {
        if keypair.needs_rekey_after_send(now) {
            self.ensure_handshake(peer, &mut peer.lock(), now);
        }
    }

    /// Updates the endpoint and the session to send with, after authenticated packets were received.
    pub(super) fn update_peer_after_receive(
        &self,
        peer: &Arc<TunnelPeer>,
        keypair: &Arc<Keypair>,
        from: SocketAddr,
        now: BootInstant,
    ) {
        let is_newer_than = |current: Option<&Arc<Keypair>>| {
            keypair.can_send()
                && current.is_none_or(|current| current.created_at < keypair.created_at)
        };
        let send_path = peer.send_path();
        let is_newer = is_newer_than(send_path.keypair.as_ref());
        let needs_rekey = keypair.needs_rekey_after_receive(now)
            && send_path
                .keypair
                .is_some_and(|current| Arc::ptr_eq(&current, keypair));
        if !is_newer && send_path.endpoint == Some(from) && !needs_rekey {
            return;
        }
        let mut state = peer.lock();
        peer.update_send_path(&mut state, |send_path| {
            send_path.endpoint = Some(from);
            if is_newer_than(send_path.keypair.as_ref()) {
                send_path.keypair = Some(Arc::clone(keypair));
            }
        });
        if is_newer {
            self.send_staged_packets(peer, &mut state, now);
        }
        if needs_rekey {
            self.ensure_handshake(peer, &mut state, now);
        }
    }

    /// Processes an initiation and sends the response.
    pub(super) fn consume_initiation(
        &self,
        message: &[u8],
        from: SocketAddr,
        now: BootInstant,
    ) -> Option<()> {
        let initiation = ReceivedInitiation::consume(&self.key, message).ok()?;
        let peer = self.peer(&initiation.peer_key)?;
        let mut state = peer.lock();
        let timestamp = initiation.timestamp;
        if !state.accepts_initiation(timestamp, now) {
            return None;
        }
        let index = self.index_table.allocate(&peer);
        let result = initiation.create_response(index).ok();
        let session = result.and_then(|(response, keys)| {
            Some((response, Arc::new(Keypair::new(&keys, false, now)?)))
        });
        let Some((mut response, keypair)) = session else {
            self.index_table.remove(&[index]);
            return None;
        };
        state.record_initiation_accepted(timestamp, now);
        self.add_keypair(&peer, &mut state, &keypair);
        peer.update_send_path(&mut state, |send_path| send_path.endpoint = Some(from));
        state.cookie_generator.add_macs(&mut response, now);
        self.send_to_peer(&peer, &response);
        Some(())
    }

    /// Processes the response to an initiation.
    pub(super) fn consume_response(
        &self,
        index: u32,
        message: &[u8],
        from: SocketAddr,
        now: BootInstant,
    ) -> Option<()> {
        let peer = self.index_table.get(index)?.peer;
        let mut state = peer.lock();
        let keys = state.initiation(index)?.consume_response(message).ok()?;
        let keypair = Arc::new(Keypair::new(&keys, true, now)?);
        self.index_table.remove(&state.complete_initiation(index));
        self.add_keypair(&peer, &mut state, &keypair);
        peer.update_send_path(&mut state, |send_path| {
            send_path.endpoint = Some(from);
            send_path.keypair = Some(keypair);
        });
        // The responder must not send data before it has received some.
        if !self.send_staged_packets(&peer, &mut state, now) {
            self.send_packet(&peer, &[], now);
        }
        Some(())
    }

    /// Stores a cookie for the next initiation or response.
    pub(super) fn consume_cookie_reply(
        &self,
        index: u32,
        message: &[u8],
        now: BootInstant,
    ) -> Option<()> {
        let peer = self.index_table.get(index)?.peer;
        peer.lock()
            .cookie_generator
            .consume_reply(message, now)
            .then_some(())
    }

    pub(super) fn add_keypair(
        &self,
        peer: &Arc<TunnelPeer>,
        state: &mut PeerHandshakes,
        keypair: &Arc<Keypair>,
    ) {
        self.index_table.set_keypair(peer, keypair);
        let send_path = peer.send_path();
        self.index_table
            .remove(&state.add_keypair(Arc::clone(keypair), send_path.keypair.as_ref()));
    }

    pub(super) fn send(&self, message: &[u8], to: SocketAddr) {
        if self
            .send_with_flags(message, to, MsgFlags::empty())
            .is_err()
        {
            increment(&self.counters.send_failed);
        }
    }

    pub(super) fn send_with_flags(
        &self,
        message: &[u8],
        to: SocketAddr,
        flags: MsgFlags,
    ) -> io::Result<()> {
        match self.sockets.first() {
            Some(socket) => socket.send(message, to, flags),
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn send_to_peer(&self, peer: &TunnelPeer, message: &[u8]) {
        match peer.send_path().endpoint {
            Some(to) => self.send(message, to),
            None => increment(&self.counters.send_failed),
        }
    }

    /// Sends the packets that waited for the session. Returns `false` if there were none.
    fn send_staged_packets(
        &self,
        peer: &Arc<TunnelPeer>,
        state: &mut PeerHandshakes,
        now: BootInstant,
    ) -> bool {
        let staged_packets = state.take_staged_packets();
        for packet in &staged_packets {
            self.send_packet(peer, packet, now);
        }
        !staged_packets.is_empty()
    }

    /// Sends a single packet. An empty packet is a keepalive.
    fn send_packet(&self, peer: &TunnelPeer, packet: &[u8], now: BootInstant) {
        let send_path = peer.send_path();
        let Some((keypair, counters)) = send_path
            .usable_keypair(now)
            .and_then(|keypair| Some((keypair, keypair.reserve_counters(1)?)))
        else {
            increment(&self.counters.no_session);
            return;
        };
        let padded = self.padded_len(packet.len());
        let mut message = vec![0; DATA_OVERHEAD + padded];
        message[DATA_HEADER_LEN..][..packet.len()].copy_from_slice(packet);
        match keypair.seal(counters.start, &mut message) {
            Ok(()) => {
                peer.traffic
                    .sent(message.len() as u64, !packet.is_empty(), now);
                self.send_to_peer(peer, &message);
            }
            Err(_) => increment(&self.counters.send_failed),
        }
    }

    /// Returns the length with padding, which hides a packet's exact length. It does not exceed the MTU.
    pub(super) fn padded_len(&self, length: usize) -> usize {
        length.next_multiple_of(16).min(self.mtu.into()).max(length)
    }

    /// Runs the thread for retries, rekeying and keepalives. It also detects suspends and clones of the machine.
    pub(super) fn run_timers(&self, mut interruptions: InterruptionMonitor) {
        let mut next = BootInstant::now();
        while !self.is_stopped() {
            if let Some(interruption) = interruptions.check() {
                tracing::info!("{interruption}; restarting all sessions of the tunnel");
                self.restart_sessions(BootInstant::now());
            }
            let now = BootInstant::now();
            if now >= next {
                next = now + TIMER_INTERVAL;
                for peer in self.all_peers() {
                    self.run_peer_timers(&peer, now);
                }
            }
            let remaining = next.saturating_duration_since(now);
            self.wait(interruptions.as_fd(), Some(remaining));
        }
    }

    pub(super) fn all_peers(&self) -> Vec<Arc<TunnelPeer>> {
        self.peer_map().by_key.values().cloned().collect()
    }

    /// Deletes all sessions and handshakes, and starts a handshake with each peer that had one.
    ///
    /// After a clone of this virtual machine, two machines have the same keys and counters. A packet encrypted with them
    /// would reuse a nonce. After a suspend, peers may have deleted their sessions and would ignore packets for 15 s.
    pub(super) fn restart_sessions(&self, now: BootInstant) {
        for peer in self.all_peers() {
            let mut state = peer.lock();
            let is_active = state.is_initiating() || peer.send_path().keypair.is_some();
            peer.update_send_path(&mut state, |send_path| send_path.keypair = None);
            self.index_table.remove(&state.reset());
            if is_active {
                self.send_initiation(&peer, &mut state, false, now);
            }
        }
    }

    fn run_peer_timers(&self, peer: &Arc<TunnelPeer>, now: BootInstant) {
        let mut state = peer.lock();
        let (due, freed) = state.check_timer(now);
        self.index_table.remove(&freed);
        if due == HandshakeTimer::Retry {
            self.send_initiation(peer, &mut state, true, now);
        }
        if peer.traffic.take_reply_timeout(now) {
            self.ensure_handshake(peer, &mut state, now);
        }
        let freed = state.expire(now);
        self.index_table.remove(&freed);
        let send_path = peer.send_path();
        if send_path.usable_keypair(now).is_none() {
            if send_path.keypair.is_some() {
                peer.update_send_path(&mut state, |send_path| send_path.keypair = None);
            }
        } else if peer.traffic.needs_keepalive(now) {
            self.send_packet(peer, &[], now);
        }
    }
}

#[cfg(test)]
#[path = "engine_tests.rs"]
mod tests;
