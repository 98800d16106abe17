//! Links to all peers: authentication and replay protection of datagrams.
//!
//! Decryption does not detect replayed datagrams. A datagram is therefore accepted only over a *link*: the receiver
//! has sent a random [token](LinkToken) to the sender, and the datagram has a valid MAC under the key that follows
//! from the token. Each datagram of a link has its own counter, and a window detects repetitions. This prevents
//! replays at any node, also after restarts.
//!
//! ```text
//! A                                        B
//! | Hello { token a }                      |   no MAC: changes nothing at B
//! | -------------------------------------> |
//! |        MAC under a: Welcome { b }      |   A has authenticated B and can send to it
//! | <------------------------------------- |
//! | MAC under b: Confirm, packets          |   B has authenticated A and verified its address
//! | -------------------------------------> |
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::admission::Secret;
use arpanet_core::roster::{ClusterId, NodePublicKey};
use ed25519_dalek::SigningKey;
use zeroize::Zeroizing;

use crate::keyed_hash::derive_key;
use crate::link::{LinkKey, LinkToken, MAC_LENGTH, NodeId, diffie_hellman};
use crate::replay::ReplayWindow;

/// Unanswered tokens of one peer. The oldest one for an unknown address is dropped first.
const MAX_PENDING_TOKENS: usize = 8;
/// Peers that are not in the roster. The one with the longest silence is dropped first.
const MAX_NON_MEMBERS: usize = 64;
/// Time in which a token can be answered.
const TOKEN_LIFETIME: Duration = Duration::from_secs(5);
/// Minimum interval between two [`Hello`](crate::wire::Packet::Hello) packets to one address.
const HELLO_INTERVAL: Duration = Duration::from_millis(50);
/// Time in which a replaced link still accepts datagrams that are under way.
const PREVIOUS_LINK_LIFETIME: Duration = Duration::from_secs(5);

/// The claimed sender of a datagram: its address, and the start of its public key, which distinguishes successive
/// holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SenderId {
    pub(crate) node: NodeAddr,
    pub(crate) key_prefix: u32,
}

impl SenderId {
    pub(crate) fn new(node: NodeAddr, public_key: &NodePublicKey) -> Self {
        let [a, b, c, d, ..] = *public_key.as_bytes();
        Self {
            node,
            key_prefix: u32::from_be_bytes([a, b, c, d]),
        }
    }
}

impl From<&NodeId> for SenderId {
    fn from(peer_id: &NodeId) -> Self {
        Self::new(peer_id.node, &peer_id.public_key)
    }
}

/// The counter and the MAC before the packets of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkHeader {
    pub(crate) counter: u64,
    pub(crate) mac: [u8; MAC_LENGTH],
}

impl LinkHeader {
    /// The header of a `Hello`, which belongs to no link.
    pub(crate) const UNLINKED: Self = Self {
        counter: 0,
        mac: [0; MAC_LENGTH],
    };
}

/// The result of replay protection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplayCheck {
    /// The datagram is new and belongs to a known link.
    Accepted,
    /// The datagram is the first one of a new link. Its sender has received the token at `verified_address`.
    NewLink {
        verified_address: SocketAddr,
        /// Whether this node sends over a new link from now on.
        replaces_outbound: bool,
    },
    /// The datagram was received before.
    Replayed,
    /// The datagram belongs to no link: it is a replay, or its sender uses a link from before a restart.
    UnknownLink,
}

/// The state of a link for received datagrams.
#[derive(Debug, Clone)]
struct InboundLink {
    key: LinkKey,
    replay_window: ReplayWindow,
}

/// The state of a link for sent datagrams.
#[derive(Debug, Clone)]
struct OutboundLink {
    token: LinkToken,
    key: LinkKey,
    last_counter: u64,
    created_at: Duration,
}

impl OutboundLink {
    fn next_header(&mut self, content: &[u8]) -> LinkHeader {
        self.last_counter += 1;
        LinkHeader {
            counter: self.last_counter,
            mac: self.key.compute_mac(self.last_counter, content),
        }
    }
}

/// A token that has not been answered.
#[derive(Debug)]
struct PendingToken {
    token: LinkToken,
    key: LinkKey,
    sent_to: SocketAddr,
    /// Whether the peer was already expected at `sent_to`. Anybody can cause tokens for other addresses by a replay.
    is_known_address: bool,
    created_at: Duration,
    /// The link over which a `Welcome` with this token is sent; `None` for a `Hello`.
    reply_link: Option<OutboundLink>,
}

#[derive(Debug)]
struct PeerLinks {
    public_key: NodePublicKey,
    /// The result of [`diffie_hellman`], computed when it is first needed.
    shared_secret: Option<Zeroizing<[u8; 32]>>,
    inbound: Option<InboundLink>,
    previous_inbound: Option<Box<(InboundLink, Duration)>>,
    outbound: Option<OutboundLink>,
    pending_tokens: Vec<PendingToken>,
    /// Addresses to which a `Hello` was sent within [`HELLO_INTERVAL`]. They outlive the tokens: two nodes that
    /// reject each other's links at the same moment would otherwise send `Hello` packets without end.
    recent_hellos: Vec<(SocketAddr, Duration)>,
    /// The incarnation that the peer has reported itself, over the current link.
    incarnation: Option<u64>,
    /// Set if the peer is not in the roster: its address, and when it was last active.
    non_member: Option<(SocketAddr, Duration)>,
}

/// The links to all peers.
#[derive(Debug)]
pub(crate) struct LinkTable {
    cluster: ClusterId,
    local_id: NodeId,
    signing_key: SigningKey,
    peers: BTreeMap<SenderId, PeerLinks>,
    /// Peers of a simulated cluster whose links exist from the start.
    #[cfg(feature = "simulation")]
    pub(crate) preset_links: std::sync::Arc<BTreeMap<SenderId, NodePublicKey>>,
}

impl LinkTable {
    pub(crate) fn new(cluster: ClusterId, local_id: NodeId, key: SigningKey) -> Self {
        Self {
            cluster,
            local_id,
            signing_key: key,
            peers: BTreeMap::new(),
            #[cfg(feature = "simulation")]
            preset_links: std::sync::Arc::default(),
        }
    }

    /// Returns the peer and the shared secret. Returns `None` if the public key is invalid, or if it differs from the
    /// known one with the same prefix.
    fn get_or_insert(&mut self, peer_id: &NodeId) -> Option<(&mut PeerLinks, Zeroizing<[u8; 32]>)> {
        let sender = SenderId::from(peer_id);
        self.restore_preset_link(sender);
        let known = self.peers.get(&sender);
        if known.is_some_and(|peer| peer.public_key != peer_id.public_key) {
            return None;
        }
        let shared_secret = match known.and_then(|peer| peer.shared_secret.clone()) {
            Some(shared_secret) => shared_secret,
            None => diffie_hellman(&self.signing_key, peer_id.public_key.as_bytes())?,
        };
        let peer = self
            .peers
            .entry(sender)
            .or_insert_with(|| PeerLinks::new(peer_id.public_key));
        peer.shared_secret = Some(shared_secret.clone());
        Some((peer, shared_secret))
    }

    /// Derives the key for the frames between this node and a relay. Both get the same one.
    pub(crate) fn relay_key(&mut self, peer_id: &NodeId) -> Option<Secret<32>> {
        let (_, shared_secret) = self.get_or_insert(peer_id)?;
        let salt = self.cluster.as_bytes();
        let key = derive_key(salt, shared_secret.as_slice(), &[b"arpanet2 relay v1"]);
        Some(Secret::from_bytes(*key))
    }

    /// Returns when the link to this peer was made, if there is one.
    pub(crate) fn outbound_created_at(&mut self, to: &NodeId) -> Option<Duration> {
        self.restore_preset_link(to.into());
        let outbound = self.peers.get(&to.into())?.outbound.as_ref()?;
        Some(outbound.created_at)
    }

    /// Returns the header for the next datagram to this peer; `None` without a link.
    pub(crate) fn next_header(&mut self, to: &NodeId, content: &[u8]) -> Option<LinkHeader> {
        let sender = SenderId::from(to);
        self.restore_preset_link(sender);
        let outbound = self.peers.get_mut(&sender)?.outbound.as_mut()?;
        Some(outbound.next_header(content))
    }

    /// Returns the token for a `Hello` to this address; `None` if one was sent there a moment ago.
    pub(crate) fn create_hello_token(
        &mut self,
        to: &NodeId,
        at: SocketAddr,
        now: Duration,
        random_token: LinkToken,
    ) -> Option<LinkToken> {
        let (cluster, local_id) = (self.cluster, self.local_id);
        let (peer, shared_secret) = self.get_or_insert(to)?;
        peer.expire_tokens(now);
        if !peer.may_send_hello(at, now) {
            return None;
        }
        let is_unanswered =
            |pending: &&PendingToken| pending.sent_to == at && pending.reply_link.is_none();
        if let Some(pending) = peer.pending_tokens.iter().find(is_unanswered) {
            return Some(pending.token);
        }
        let key = LinkKey::derive(&cluster, &shared_secret, to, &local_id, &random_token);
        peer.add_token(PendingToken {
            token: random_token,
            key,
            sent_to: at,
            is_known_address: false,
            created_at: now,
            reply_link: None,
        });
        Some(random_token)
    }

    /// Answers a `Hello` with a new token, from which `content` makes the packet. Returns its header and content, or
    /// `None` if the token is in use, which means that the `Hello` is a replay.
    pub(crate) fn answer_hello(
        &mut self,
        (peer_id, their_token): (&NodeId, LinkToken),
        from: SocketAddr,
        now: Duration,
        random_token: LinkToken,
        content: impl FnOnce(LinkToken) -> Vec<u8>,
    ) -> Option<(LinkHeader, Vec<u8>)> {
        let (cluster, local_id) = (self.cluster, self.local_id);
        let (peer, shared_secret) = self.get_or_insert(peer_id)?;
        let current = peer.outbound.as_ref();
        if current.is_some_and(|current| current.token == their_token) {
            return None;
        }
        peer.expire_tokens(now);
        let is_same = |pending: &PendingToken| {
            let reply_link = pending.reply_link.as_ref();
            pending.sent_to == from
                && reply_link.is_some_and(|outbound| outbound.token == their_token)
        };
        if !peer.pending_tokens.iter().any(is_same) {
            let outbound = OutboundLink {
                token: their_token,
                key: LinkKey::derive(&cluster, &shared_secret, &local_id, peer_id, &their_token),
                last_counter: 0,
                created_at: now,
            };
            let key = LinkKey::derive(&cluster, &shared_secret, peer_id, &local_id, &random_token);
            peer.add_token(PendingToken {
                token: random_token,
                key,
                sent_to: from,
                is_known_address: false,
                created_at: now,
                reply_link: Some(outbound),
            });
        }
        let pending = peer
            .pending_tokens
            .iter_mut()
            .find(|pending| is_same(pending))?;
        let content = content(pending.token);
        let header = pending.reply_link.as_mut()?.next_header(&content);
        Some((header, content))
    }

    /// Marks the unanswered tokens that were sent to this address, so that they are evicted last.
    pub(crate) fn protect_tokens(&mut self, peer_id: &NodeId, at: SocketAddr) {
        let peer = self.peers.get_mut(&peer_id.into());
        for pending in peer.into_iter().flat_map(|peer| &mut peer.pending_tokens) {
            pending.is_known_address |= pending.sent_to == at;
        }
    }

    /// Checks the counter and the MAC of a decrypted datagram.
    pub(crate) fn check_replay(
        &mut self,
        sender: SenderId,
        header: &LinkHeader,
        content: &[u8],
        now: Duration,
    ) -> ReplayCheck {
        self.restore_preset_link(sender);
        let Some(peer) = self.peers.get_mut(&sender) else {
            return ReplayCheck::UnknownLink;
        };
        if let Some((_, last)) = &mut peer.non_member {
            *last = now;
        }
        peer.previous_inbound.take_if(|previous| now >= previous.1);
        let previous = peer
            .previous_inbound
            .as_mut()
            .map(|previous| &mut previous.0);
        for link in peer.inbound.iter_mut().chain(previous) {
            if link.key.verify_mac(header.counter, content, &header.mac) {
                return if link.replay_window.accept(header.counter) {
                    ReplayCheck::Accepted
                } else {
                    ReplayCheck::Replayed
                };
            }
        }
        peer.expire_tokens(now);
        let answered =
            |pending: &PendingToken| pending.key.verify_mac(header.counter, content, &header.mac);
        let Some(answered) = peer.pending_tokens.iter().position(answered) else {
            return ReplayCheck::UnknownLink;
        };
        let pending = peer.pending_tokens.swap_remove(answered);
        let mut window = ReplayWindow::default();
        window.accept(header.counter);
        let key = pending.key;
        let previous = peer.inbound.replace(InboundLink {
            key,
            replay_window: window,
        });
        peer.previous_inbound =
            previous.map(|previous| Box::new((previous, now + PREVIOUS_LINK_LIFETIME)));
        peer.incarnation = None;
        // If both sides sent a `Hello` at once, each one keeps its newer link.
        let is_newer = |outbound: &OutboundLink| {
            let current = peer.outbound.as_ref();
            current.is_none_or(|current| current.created_at < outbound.created_at)
        };
        let outbound = pending.reply_link.filter(is_newer);
        let replaces_outbound = outbound.is_some();
        peer.outbound = outbound.or_else(|| peer.outbound.take());
        ReplayCheck::NewLink {
            verified_address: pending.sent_to,
            replaces_outbound,
        }
    }

    /// Handles a token that a peer has sent over its link. Returns whether this node sends over a new link from now
    /// on.
    pub(crate) fn handle_welcome(
        &mut self,
        sender: SenderId,
        token: LinkToken,
        now: Duration,
    ) -> bool {
        let Some(peer_id) = self.node_id(sender) else {
            return false;
        };
        let (cluster, local_id) = (self.cluster, self.local_id);
        let Some((peer, shared_secret)) = self.get_or_insert(&peer_id) else {
            return false;
        };
        let current = peer.outbound.as_ref();
        if current.is_some_and(|current| current.token == token) {
            return false;
        }
        peer.outbound = Some(OutboundLink {
            token,
            key: LinkKey::derive(&cluster, &shared_secret, &local_id, &peer_id, &token),
            last_counter: 0,
            created_at: now,
        });
        true
    }

    /// Returns the full id of a known peer.
    pub(crate) fn node_id(&self, sender: SenderId) -> Option<NodeId> {
        let public_key = self.peers.get(&sender)?.public_key;
        let node = sender.node;
        Some(NodeId { node, public_key })
    }

    /// Returns the incarnation that a peer has reported itself, over its current link.
    pub(crate) fn confirmed_incarnation(&self, node_id: &NodeId) -> Option<u64> {
        self.peers.get(&node_id.into())?.incarnation
    }

    pub(crate) fn confirm_incarnation(&mut self, sender: SenderId, incarnation: u64) {
        if let Some(peer) = self.peers.get_mut(&sender) {
            peer.incarnation = Some(incarnation);
        }
    }

    /// Records the address of a peer that is not in the roster. Drops the least active one beyond
    /// [`MAX_NON_MEMBERS`].
    pub(crate) fn record_non_member(&mut self, sender: SenderId, at: SocketAddr, now: Duration) {
        let Some(peer) = self.peers.get_mut(&sender) else {
            return;
        };
        if peer.non_member.replace((at, now)).is_some() {
            return;
        }
        let non_members = self.peers.iter();
        let non_members =
            non_members.filter_map(|(other, peer)| Some((peer.non_member?.1, *other)));
        if non_members.clone().count() > MAX_NON_MEMBERS
            && let Some((_, oldest)) = non_members.min()
        {
            self.peers.remove(&oldest);
        }
    }

    /// Finds a peer with this node address that is not in the roster.
    pub(crate) fn find_non_member(&self, node: NodeAddr) -> Option<(NodeId, SocketAddr)> {
        let sender = |key_prefix| SenderId { node, key_prefix };
        let all = sender(0)..=sender(u32::MAX);
        self.peers.range(all).find_map(|(_, peer)| {
            let public_key = peer.public_key;
            Some((NodeId { node, public_key }, peer.non_member?.0))
        })
    }

    /// Handles a peer that is in the roster now. Removes earlier holders of its address.
    pub(crate) fn promote_to_member(&mut self, holder: &NodeId) {
        let sender = SenderId::from(holder);
        self.peers.retain(|other, peer| {
            other.node != sender.node || peer.public_key == holder.public_key
        });
        if let Some(peer) = self.peers.get_mut(&sender) {
            peer.non_member = None;
        }
    }

    pub(crate) fn remove(&mut self, sender: SenderId) {
        self.peers.remove(&sender);
    }

    /// Creates a preset link when it is first used.
    #[cfg(feature = "simulation")]
    fn restore_preset_link(&mut self, sender: SenderId) {
        let Some(public_key) = self.preset_links.get(&sender).copied() else {
            return;
        };
        if self.peers.contains_key(&sender) {
            return;
        }
        let other = NodeId {
            node: sender.node,
            public_key,
        };
        // Simulations need no real key agreement, which is slow for thousands of nodes.
        let key = |from, to| LinkKey::derive(&self.cluster, &[0; 32], from, to, &[0; 16]);
        let mut peer = PeerLinks::new(public_key);
        peer.inbound = Some(InboundLink {
            key: key(&other, &self.local_id),
            replay_window: ReplayWindow::default(),
        });
        peer.outbound = Some(OutboundLink {
            token: [0; 16],
            key: key(&self.local_id, &other),
            last_counter: 0,
            created_at: Duration::ZERO,
        });
        self.peers.insert(sender, peer);
    }

    #[cfg(not(feature = "simulation"))]
    const fn restore_preset_link(&self, _: SenderId) {}
}

impl PeerLinks {
    const fn new(public_key: NodePublicKey) -> Self {
        Self {
            public_key,
            shared_secret: None,
            inbound: None,
            previous_inbound: None,
            outbound: None,
            pending_tokens: Vec::new(),
            recent_hellos: Vec::new(),
            incarnation: None,
            non_member: None,
        }
    }

    fn expire_tokens(&mut self, now: Duration) {
        self.pending_tokens
            .retain(|pending| now < pending.created_at + TOKEN_LIFETIME);
    }

    /// Whether [`HELLO_INTERVAL`] has passed since the last `Hello` to this address. If so, records one that is sent
    /// now.
    fn may_send_hello(&mut self, to: SocketAddr, now: Duration) -> bool {
        self.recent_hellos
            .retain(|(_, sent_at)| now < *sent_at + HELLO_INTERVAL);
        if self.recent_hellos.iter().any(|(address, _)| *address == to) {
            return false;
        }
        if self.recent_hellos.len() >= MAX_PENDING_TOKENS {
            self.recent_hellos.remove(0);
        }
        self.recent_hellos.push((to, now));
        true
    }

    fn add_token(&mut self, pending: PendingToken) {
        if self.pending_tokens.len() >= MAX_PENDING_TOKENS {
            let mut tokens = self.pending_tokens.iter();
            let evicted = tokens.position(|token| !token.is_known_address);
            self.pending_tokens.remove(evicted.unwrap_or(0));
        }
        self.pending_tokens.push(pending);
    }
}

#[cfg(test)]
#[path = "link_table_tests.rs"]
mod tests;
