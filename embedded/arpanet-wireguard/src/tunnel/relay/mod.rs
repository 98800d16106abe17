//! Carries the sealed datagrams of gossip and WireGuard through another member, and forwards those of others.
//!
//! `frame` has the format, `route` chooses the relay of a peer, and `loopback` connects the tunnel. Gossip and `crate::paths` decide when they
//! need a relay. Frames are handled by the threads that receive them, so they never wait in the queue of gossip.

mod frame;
mod loopback;
mod members;
mod route;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use arpanet_core::admission::Secret;
use arpanet_core::discovery::Member;
use arpanet_core::overlay::RelayedPath;
use arpanet_core::transport::relayed_address;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_netlink::Namespace;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc};

use self::frame::{Ends, HEADER_BYTES, PROBE, PROBE_REPLY};
use self::loopback::Loopback;
pub(crate) use self::loopback::is_loopback_endpoint;
use self::members::{Hop, Members};
use self::route::Route;
use super::DEMUX_MAGIC;
use super::socket::TunnelSocket;

type GossipQueue = mpsc::Sender<(Bytes, SocketAddr)>;

/// The relay of a node, in both roles: as an end of relayed paths, and as the member between others.
///
/// It does nothing until it gets the [members](Self::set_member). The node's [transport](crate::WireGuardTransport::datagram_transport) then
/// accepts [relayed addresses](relayed_address), and the tunnel follows [`Member::is_relayed`].
#[derive(Debug, Default)]
pub struct Relay {
    refuses_others: bool,
    members: RwLock<Members>,
    routes: Mutex<BTreeMap<NodeAddr, Route>>,
    /// `None` while no tunnel runs.
    running: RwLock<Option<Arc<Running>>>,
    /// The peers whose frames do not reach the tunnel.
    muted: Mutex<BTreeSet<NodeAddr>>,
    forwarded_bytes: AtomicU64,
    /// Wakes the task that chooses the paths of the tunnel.
    pub(crate) paths_changed: Notify,
    silent_peers: Mutex<BTreeSet<NodeAddr>>,
    silence: Notify,
}

/// Lets the threads of the node's UDP port find the relay.
#[derive(Debug, Clone, Default)]
pub(super) struct RelaySlot(Arc<OnceLock<Weak<Relay>>>);

impl RelaySlot {
    /// Handles the frames of one pair at the start of a batch of datagrams. Returns their length, which is 0 if there is none.
    pub(super) fn receive(
        &self,
        batch: &mut [u8],
        segment_size: usize,
        from: SocketAddr,
        gossip: &GossipQueue,
    ) -> usize {
        let mut all = batch.chunks(segment_size).map(Ends::of);
        let Some(ends) = all.next().flatten() else {
            return 0;
        };
        let length = batch
            .len()
            .min(segment_size * (1 + all.take_while(|next| *next == Some(ends)).count()));
        if let Some(relay) = self.0.get().and_then(Weak::upgrade) {
            relay.receive(ends, batch[..length].chunks_mut(segment_size), from, gossip);
        }
        length
    }
}

/// The node's UDP port, as the relay uses it.
#[derive(Debug)]
pub(crate) struct RelayPort {
    socket: TunnelSocket,
    slot: RelaySlot,
}

impl RelayPort {
    pub(super) fn new(socket: &TunnelSocket, slot: &RelaySlot) -> Result<Self> {
        let failed = |error| {
            Error::new(
                ErrorKind::Exhausted,
                "can't share the UDP port with the relay",
            )
            .with_source(error)
        };
        Ok(Self {
            socket: socket.try_clone().map_err(failed)?,
            slot: slot.clone(),
        })
    }
}

#[derive(Debug)]
struct Running {
    node: NodeAddr,
    port: Arc<RelayPort>,
    host: Namespace,
    /// The UDP ports of the node. The last one is that of the tunnel.
    ports: Vec<u16>,
    /// Opened for the first relayed peer.
    loopback: Mutex<Option<Arc<Loopback>>>,
}

impl Running {
    /// Sends payloads to a peer. `buffer` is for their frames.
    fn send<'a>(
        &self,
        relay: &Hop,
        to: NodeAddr,
        payloads: impl IntoIterator<Item = &'a [u8]>,
        buffer: &mut Vec<u8>,
    ) {
        let (ends, mut size) = (
            Ends {
                from: self.node,
                to,
            },
            None,
        );
        buffer.clear();
        for payload in payloads {
            ends.append_frame(buffer, payload, &relay.key);
            size.get_or_insert(buffer.len());
        }
        relay.send(
            &self.port.socket,
            &Vec::from_iter(buffer.chunks(size.unwrap_or(1)).map(IoSlice::new)),
        );
    }
}

impl Relay {
    pub(crate) fn new(forwards: bool) -> Self {
        Self {
            refuses_others: !forwards,
            ..Self::default()
        }
    }

    /// Adds or updates another member. `key` must be a secret of this pair of nodes. A member without a key or an endpoint is no relay.
    pub fn set_member(&self, member: Member, key: Option<Secret<32>>) {
        let mut members = self.members.write();
        if member.is_relayed != members.relayed.contains(&member.node) {
            self.paths_changed.notify_one();
        }
        members.insert(member, key);
    }

    /// Removes a member, whose frames are dropped from then on. A second call does nothing.
    pub fn remove_member(&self, node: NodeAddr) {
        self.members.write().remove(node);
        self.routes.lock().remove(&node);
    }

    /// Returns the bytes that this node has forwarded for others, without the headers of UDP and IP.
    pub fn forwarded_bytes(&self) -> u64 {
        self.forwarded_bytes.load(Ordering::Relaxed)
    }

    /// Waits for peers that have left a ping through the tunnel unanswered. Cancellation loses none.
    pub async fn silent_peers(&self) -> BTreeSet<NodeAddr> {
        self.silence.notified().await;
        std::mem::take(&mut self.silent_peers.lock())
    }

    /// Reports the peers with unanswered pings. Those that gossip misses too need no other path.
    pub(crate) fn report_silence(&self, peers: impl Iterator<Item = NodeAddr>) {
        let silent = Vec::from_iter(peers.filter(|peer| self.is_reachable(*peer)));
        if !silent.is_empty() || self.is_in_use() {
            self.paths_changed.notify_one();
        }
        if !silent.is_empty() {
            self.silent_peers.lock().extend(silent);
            self.silence.notify_one();
        }
    }

    pub(crate) fn start(
        self: &Arc<Self>,
        node: NodeAddr,
        port: Arc<RelayPort>,
        host: Namespace,
        ports: Vec<u16>,
    ) {
        let _ = port.slot.0.set(Arc::downgrade(self));
        self.replace(Some(Running {
            node,
            port,
            host,
            ports,
            loopback: Mutex::default(),
        }));
    }

    pub(crate) fn stop(&self) {
        self.replace(None);
    }

    /// The earlier value waits for its thread, which needs the lock.
    fn replace(&self, running: Option<Running>) {
        let earlier = std::mem::replace(&mut *self.running.write(), running.map(Arc::new));
        drop(earlier);
    }

    fn running(&self) -> Option<Arc<Running>> {
        self.running.read().clone()
    }

    pub(crate) fn is_reachable(&self, node: NodeAddr) -> bool {
        self.members.read().reachable.contains(&node)
    }

    /// Whether gossip reaches a member only through a relay.
    pub(crate) fn is_relayed(&self, node: NodeAddr) -> bool {
        self.members.read().relayed.contains(&node)
    }

    /// Whether any peer of the tunnel can be relayed.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.members.read().relayed.is_empty()
            || self
                .running()
                .is_some_and(|own| own.loopback.lock().is_some())
    }

    pub(crate) fn path_to(&self, node: NodeAddr) -> Option<RelayedPath> {
        let relay = self.routes.lock().get(&node)?.last_relay?;
        let name = self.members.read().hop(relay)?.member.name.clone();
        Some(RelayedPath::new(relay, name, self.running()?.ports.clone()))
    }

    /// Returns the endpoint at which the tunnel reaches a peer through a relay. Searches for one, and returns `None` until it is found.
    pub(crate) fn tunnel_endpoint(self: &Arc<Self>, node: NodeAddr) -> Option<SocketAddr> {
        let running = self.running()?;
        self.relay_for(&running, node)?;
        Some(self.loopback(&running)?.endpoint_of(node))
    }

    /// Whether an endpoint of the tunnel leads to this process.
    pub(crate) fn serves(&self, node: NodeAddr, endpoint: SocketAddr) -> bool {
        let loopback = self.running().and_then(|own| own.loopback.lock().clone());
        loopback.is_some_and(|own| {
            own.endpoint_of(node) == arpanet_util::dual_stack::canonical(endpoint)
        })
    }

    pub(crate) fn set_muted(&self, node: NodeAddr, is_muted: bool) {
        match is_muted {
            true => self.muted.lock().insert(node),
            false => self.muted.lock().remove(&node),
        };
    }

    /// Sends payloads of one size to a peer. They are lost while it has no relay.
    pub(crate) fn send<'a>(
        &self,
        to: NodeAddr,
        payloads: impl IntoIterator<Item = &'a [u8]>,
        buffer: &mut Vec<u8>,
    ) {
        if let Some(running) = self.running()
            && let Some(relay) = self.relay_for(&running, to)
        {
            running.send(&relay, to, payloads, buffer);
        }
    }

    /// Returns the relay for a packet, and sends the probes that are due.
    fn relay_for(&self, running: &Running, peer: NodeAddr) -> Option<Arc<Hop>> {
        let (members, mut routes) = (self.members.read(), self.routes.lock());
        let route = routes.entry(peer).or_default();
        let probed = route.note_packet(Instant::now(), || members.candidates(running.node, peer));
        for relay in probed.into_iter().filter_map(|node| members.hop(node)) {
            running.send(&relay, peer, [&[PROBE][..]], &mut Vec::new());
        }
        members.hop(route.relay?)
    }

    fn loopback(self: &Arc<Self>, running: &Running) -> Option<Arc<Loopback>> {
        let mut loopback = running.loopback.lock();
        if loopback.is_none() {
            let (relay, mut buffer) = (Arc::downgrade(self), Vec::new());
            let opened = Loopback::open(
                &running.host,
                *running.ports.last()?,
                move |peer, datagrams, size| {
                    if let Some(relay) = relay.upgrade() {
                        relay.send(peer, datagrams.chunks(size), &mut buffer);
                    }
                },
            );
            *loopback = opened
                .inspect_err(
                    |error| tracing::debug!(%error, "can't connect the tunnel to the relays"),
                )
                .ok()
                .map(Arc::new);
        }
        loopback.clone()
    }

    /// Accepts frames only from the verified address of a member, with the MAC of that member.
    fn receive<'a>(
        self: &Arc<Self>,
        ends: Ends,
        frames: impl Iterator<Item = &'a mut [u8]>,
        from: SocketAddr,
        gossip: &GossipQueue,
    ) -> Option<()> {
        let (running, sender) = (self.running()?, self.members.read().hop_at(from)?);
        let is_first_hop = sender.member.node == ends.from;
        let mut frames = frames
            .filter(|frame| frame::is_authentic(frame, &sender.key))
            .peekable();
        if is_first_hop == (ends.to == running.node)
            || ends.from == running.node
            || (is_first_hop && self.refuses_others)
        {
            return None;
        }
        frames.peek()?;
        if is_first_hop {
            let receiver = self.members.read().hop(ends.to)?;
            let signed = Vec::from_iter(frames.map(|frame| {
                frame::sign(frame, &receiver.key);
                IoSlice::new(frame)
            }));
            let bytes: usize = signed.iter().map(|frame| frame.len()).sum();
            self.forwarded_bytes
                .fetch_add(bytes as u64, Ordering::Relaxed);
            receiver.send(&running.port.socket, &signed);
            return Some(());
        }
        self.routes
            .lock()
            .entry(ends.from)
            .or_default()
            .note_frame(sender.member.node);
        let mut for_tunnel = Vec::new();
        for payload in frames.map(|frame| &frame[HEADER_BYTES..]) {
            match payload[0] {
                PROBE => running.send(&sender, ends.from, [&[PROBE_REPLY][..]], &mut Vec::new()),
                DEMUX_MAGIC => drop(
                    gossip.try_send((Bytes::copy_from_slice(payload), relayed_address(ends.from))),
                ),
                1..PROBE => for_tunnel.push(IoSlice::new(payload)),
                _ => {}
            }
        }
        if !for_tunnel.is_empty() && !self.muted.lock().contains(&ends.from) {
            self.loopback(&running)?.deliver(ends.from, &for_tunnel);
        }
        Some(())
    }
}
