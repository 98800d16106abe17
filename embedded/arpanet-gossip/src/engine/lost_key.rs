//! Replaces a cluster key that this node has created and then lost, by a restore or a power failure.
//!
//! Clients do not grant keys. So without another server, this node could never get the key back. It rotates to a key
//! with a higher id instead.

use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;

use super::GossipEngine;
use super::keys::{creator_index, rotation_count};
use crate::key_messages::KeyPrecedence;
use crate::wire;

/// Time in which another server can grant the key.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the rotations that a malicious member can use up by reporting a high id.
const MAX_LOST_ROTATIONS: u32 = 1024;

/// The state of the replacement.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum LostKey {
    #[default]
    Unknown,
    /// A member that is down uses this key.
    Reported {
        member: NodeAddr,
        precedence: KeyPrecedence,
        at: Duration,
    },
    /// Keys are lost only between processes, so further reports are ignored.
    Replaced,
}

impl GossipEngine {
    /// Whether only a key that this node has lost can explain why a member with this key is down.
    ///
    /// An equal precedence counts, because this node can have used the id of the lost key again.
    fn is_lost_key(&self, member: NodeAddr, precedence: KeyPrecedence) -> bool {
        let ((removal_count, id), own) = (precedence, self.keys().key);
        precedence >= own.precedence()
            && removal_count <= self.roster.removal_count()
            && creator_index(id) == self.local_node.index()
            && rotation_count(id).saturating_sub(rotation_count(own.id)) <= MAX_LOST_ROTATIONS
            && !self.is_alive(member)
    }

    /// Answers a datagram that is not authentic while the creator of the key is down. That node may have used the key's id again.
    pub(super) fn request_key_with_same_id(&mut self, from: SocketAddr, now: Duration) {
        let creator = wire::node_addr(creator_index(self.keys().key.id));
        if creator.is_some_and(|creator| creator != self.local_node && !self.is_alive(creator)) {
            self.request_key(from, now);
        }
    }

    /// Records the key of a member that cannot decrypt the datagrams of this node.
    pub(super) fn report_key(&mut self, member: NodeAddr, precedence: KeyPrecedence, at: Duration) {
        if matches!(self.keyring.lost, LostKey::Unknown) && self.is_lost_key(member, precedence) {
            self.keyring.lost = LostKey::Reported {
                member,
                precedence,
                at,
            };
        }
    }

    /// Rotates the key if a reported one is still lost after [`GRANT_TIMEOUT`].
    pub(super) fn replace_lost_key(&mut self, now: Duration) {
        let LostKey::Reported {
            member,
            precedence,
            at,
        } = self.keyring.lost
        else {
            return;
        };
        if now < at + GRANT_TIMEOUT {
            return;
        }
        self.keyring.lost = LostKey::Unknown;
        if self.is_lost_key(member, precedence) && self.can_grant_key() {
            tracing::warn!(%member, "a member uses a cluster key that this node has lost; rotating the key");
            self.keyring.lost = LostKey::Replaced;
            self.keyring.highest_id = self.keyring.highest_id.max(precedence.1);
            if let Err(error) = self.rotate_key(now, None) {
                tracing::error!(%error, "failed to replace the lost cluster key");
            }
        }
    }
}
