//! The members that can be the next hop of a frame.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;

use arpanet_core::NodeAddr;
use arpanet_core::admission::Secret;
use arpanet_core::discovery::Member;
use nix::sys::socket::MsgFlags;

use crate::tunnel::socket::{Delivery, GsoFallback, TunnelSocket};

/// A member with a verified address.
#[derive(Debug)]
pub(super) struct Hop {
    pub(super) member: Member,
    pub(super) key: Secret<32>,
    address: SocketAddr,
    gso_fallback: GsoFallback,
}

impl Hop {
    /// Drops the frames if the socket's buffer is full, because the caller also receives gossip.
    pub(super) fn send(&self, socket: &TunnelSocket, frames: &[IoSlice<'_>]) {
        socket.send_all(
            frames,
            Delivery {
                to: self.address,
                source: None,
                flags: MsgFlags::MSG_DONTWAIT,
                gso_fallback: &self.gso_fallback,
            },
        );
    }
}

#[derive(Debug, Default)]
pub(super) struct Members {
    hops: BTreeMap<NodeAddr, Arc<Hop>>,
    by_address: HashMap<SocketAddr, NodeAddr>,
    /// Those that gossip reaches in any way, and those that it reaches only through a relay.
    pub(super) reachable: BTreeSet<NodeAddr>,
    pub(super) relayed: BTreeSet<NodeAddr>,
}

impl Members {
    pub(super) fn insert(&mut self, member: Member, key: Option<Secret<32>>) {
        let node = member.node;
        self.remove(node);
        self.reachable.extend(member.reachable.then_some(node));
        self.relayed.extend(member.is_relayed.then_some(node));
        if let Some((address, key)) = member.endpoint.zip(key) {
            // A member that is gone can have had the address of a new one.
            if member.reachable || !self.by_address.contains_key(&address) {
                self.by_address.insert(address, node);
            }
            self.hops.insert(
                node,
                Arc::new(Hop {
                    member,
                    key,
                    address,
                    gso_fallback: GsoFallback::default(),
                }),
            );
        }
    }

    pub(super) fn remove(&mut self, node: NodeAddr) {
        self.reachable.remove(&node);
        self.relayed.remove(&node);
        if let Some(hop) = self
            .hops
            .remove(&node)
            .filter(|hop| self.by_address.get(&hop.address) == Some(&node))
        {
            self.by_address.remove(&hop.address);
        }
    }

    pub(super) fn hop(&self, node: NodeAddr) -> Option<Arc<Hop>> {
        self.hops.get(&node).cloned()
    }

    pub(super) fn hop_at(&self, address: SocketAddr) -> Option<Arc<Hop>> {
        self.hop(*self.by_address.get(&address)?)
    }

    /// Returns the possible relays for a pair: the servers, the clients, and those whose own path is bad.
    ///
    /// Both ends get the same order, which differs between pairs.
    pub(super) fn candidates(&self, local: NodeAddr, peer: NodeAddr) -> Vec<Vec<NodeAddr>> {
        let mut tiers = vec![Vec::new(); 3];
        for Hop { member, .. } in self.hops.values().map(Arc::as_ref) {
            let tier = if member.is_relayed {
                2
            } else {
                usize::from(!member.role.admits())
            };
            tiers[tier].extend((member.reachable && member.node != peer).then_some(member.node));
        }
        let pair = u32::from(local.index()) + u32::from(peer.index());
        for tier in &mut tiers {
            let first = pair as usize % tier.len().max(1);
            tier.rotate_left(first);
        }
        tiers
    }
}
