//! Simulated key rotation. It follows the rules of `arpanet-gossip`, without cryptography.

use tokio::time::Instant;

use super::discovery_process::DiscoveryProcess;
use super::state::WorldState;
use super::underlay_state::HostIndex;
use arpanet_core::admission::{ClusterKey, ClusterKeys, PasswordVerifier, Secret};
use arpanet_core::roster::NodePublicKey;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

/// The result of receiving keys from another node.
#[derive(Debug, PartialEq, Eq)]
enum KeyUpdate {
    Ignored,
    Accepted,
    /// The key was accepted, but this node has a newer password.
    AcceptedWithOldPassword(PasswordVerifier),
}

impl DiscoveryProcess {
    /// Accepts keys with a higher precedence.
    fn accept_keys(&mut self, keys: &ClusterKeys) -> KeyUpdate {
        let admits = self.membership.local_node.role.admits();
        let current = self.keys.borrow().clone();
        if keys.key.precedence() <= current.key.precedence() {
            return KeyUpdate::Ignored;
        }
        let has_newer_password = current.key.password_key_id > keys.key.password_key_id;
        let verifier = if keys.key.password_key_id > current.key.password_key_id {
            keys.password_verifier.clone().filter(|_| admits)
        } else {
            current.password_verifier
        };
        self.keys
            .send_replace(ClusterKeys::new(keys.key.clone(), verifier.clone()));
        match verifier {
            Some(verifier) if has_newer_password => KeyUpdate::AcceptedWithOldPassword(verifier),
            _ => KeyUpdate::Accepted,
        }
    }

    /// Returns the keys for a member. Returns `None` for removed nodes, and while this node does not know all removals
    /// that the key covers.
    fn keys_for(&self, public_key: NodePublicKey, node: NodeAddr) -> Option<ClusterKeys> {
        let mut keys = self.keys.borrow().clone();
        let me = &self.membership.local_node;
        let entry = self.roster.holder(node)?;
        let may_grant = me.role.admits()
            && self.check_membership().is_ok()
            && self.roster.removal_count() >= keys.key.removal_count
            && entry.public_key == public_key;
        keys.password_verifier = keys.password_verifier.filter(|_| entry.role.admits());
        may_grant.then_some(keys)
    }

    fn next_keys(
        &self,
        secret: Secret<32>,
        verifier: Option<PasswordVerifier>,
    ) -> Result<ClusterKeys> {
        let current = self.keys.borrow();
        let rotation = (current.key.id.max(current.key.password_key_id) >> 16) + 1;
        if rotation > u32::from(u16::MAX) {
            let message = "the cluster's key was rotated 65,535 times";
            return Err(Error::new(ErrorKind::Exhausted, message));
        }
        let id = rotation << 16 | u32::from(self.membership.local_node.node.index());
        let (password, verifier) = match verifier {
            Some(verifier) => (id, Some(verifier)),
            None => (
                current.key.password_key_id,
                current.password_verifier.clone(),
            ),
        };
        let key = ClusterKey::new(id, secret)
            .with_removal_count(self.roster.removal_count())
            .with_password_key_id(password);
        Ok(ClusterKeys::new(key, verifier))
    }
}

impl WorldState {
    /// Creates a new key and sends it to all reachable nodes. Returns the time of the last acknowledgement.
    pub(super) fn rotate_key(
        &mut self,
        host: HostIndex,
        verifier: Option<PasswordVerifier>,
        now: Instant,
    ) -> Result<Instant> {
        let secret = Secret::from_bytes(self.random.bytes());
        let process = super::discovery::process(self, host)?;
        process.check_membership()?;
        let me = &process.membership.local_node;
        if !me.role.admits() {
            let message = format!("{} is a client and cannot rotate the key", me.node);
            return Err(Error::new(ErrorKind::PermissionDenied, message)
                .with_hint("rotate it on a boot or server node"));
        }
        let keys = process.next_keys(secret, verifier)?;
        process.keys.send_replace(keys);
        self.activity += 1;
        Ok(self.send_to_peers(host, now, move |world, to, now| {
            world.deliver_keys(host, to, now);
        }))
    }

    /// Delivers a node's keys to others.
    fn deliver_keys(&mut self, from: HostIndex, to: &[HostIndex], now: Instant) {
        for to in to {
            if self.can_exchange(from, *to) && self.same_cluster(from, *to) {
                self.send_keys(from, *to, now);
            }
        }
    }

    pub(super) fn send_keys(&mut self, from: HostIndex, to: HostIndex, now: Instant) {
        let Some(receiver) = self.discovery(to) else {
            return;
        };
        let (public_key, node) = receiver.identity();
        let keys = self
            .discovery(from)
            .and_then(|sender| sender.keys_for(public_key, node));
        let (Some(keys), Some(receiver)) = (keys, self.hosts[to].discovery.as_mut()) else {
            return;
        };
        match receiver.accept_keys(&keys) {
            KeyUpdate::Ignored => {}
            KeyUpdate::Accepted => {
                self.activity += 1;
                self.rotate_after_removal(to, now);
            }
            KeyUpdate::AcceptedWithOldPassword(verifier) => {
                // Cannot fail, because only nodes that admit others have a verifier.
                let _ = self.rotate_key(to, Some(verifier), now);
            }
        }
    }

    /// Rotates the key after a removal that it does not cover. The first alive node that admits others does this.
    pub(super) fn rotate_after_removal(&mut self, host: HostIndex, now: Instant) {
        let Some(process) = self.discovery(host) else {
            return;
        };
        let me = process.membership.local_node.node;
        let admits = |node| {
            let entry = process.roster.holder(node);
            entry.is_some_and(|entry| entry.role.admits())
        };
        let is_stale = process.keys.borrow().key.removal_count < process.roster.removal_count();
        let is_first = process
            .alive_peers(now)
            .all(|(_, node)| node > me || !admits(node));
        if is_stale && is_first && admits(me) {
            // Fails if this node was removed. Another node rotates the key then.
            let _ = self.rotate_key(host, None, now);
        }
    }
}
