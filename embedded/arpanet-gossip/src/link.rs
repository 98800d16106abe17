//! Authentication between two members.
//!
//! All members share the cluster key, so it does not distinguish them. The key of a *link* does: it is derived from
//! the identities of both ends (static Diffie-Hellman) and a random token of the receiver. A valid MAC proves the
//! sender, and that the datagram was made for this receiver after it had sent the token.

use arpanet_core::NodeAddr;
use arpanet_core::roster::{ClusterId, NodePublicKey, RosterEntry};
use ed25519_dalek::{SigningKey, VerifyingKey};
use hkdf::hmac::{Hmac, Mac};
use sha2::Sha256;
use zeroize::Zeroizing;

use crate::keyed_hash::{derive_key, new_hmac};

/// HMAC-SHA256, truncated to 64 bits.
pub(crate) const MAC_LENGTH: usize = 8;

/// A random number that the receiver chooses for each link. It is not secret.
pub(crate) type LinkToken = [u8; 16];

/// Runs X25519 with one private and one public Ed25519 key. Returns `None` for an invalid point, or one of low order,
/// which would make the result predictable.
pub(crate) fn diffie_hellman(
    own_key: &SigningKey,
    other_key: &[u8; 32],
) -> Option<Zeroizing<[u8; 32]>> {
    let other_key = VerifyingKey::from_bytes(other_key).ok()?;
    if other_key.is_weak() {
        return None;
    }
    let scalar = Zeroizing::new(own_key.to_scalar_bytes());
    let shared = other_key.to_montgomery().mul_clamped(*scalar).to_bytes();
    Some(Zeroizing::new(shared))
}

/// The address and the public key of a node. The public key distinguishes successive holders of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeId {
    pub(crate) node: NodeAddr,
    pub(crate) public_key: NodePublicKey,
}

impl From<&RosterEntry> for NodeId {
    fn from(entry: &RosterEntry) -> Self {
        Self {
            node: entry.node,
            public_key: entry.public_key,
        }
    }
}

/// The key of one direction of a link.
#[derive(derive_more::Debug, Clone)]
#[debug("LinkKey(..)")]
pub(crate) struct LinkKey(Zeroizing<[u8; 32]>);

impl LinkKey {
    /// Derives the key for datagrams from `from` to `to`, which has chosen the token. `shared` is the result of
    /// [`diffie_hellman`].
    pub(crate) fn derive(
        cluster: &ClusterId,
        shared: &[u8; 32],
        from: &NodeId,
        to: &NodeId,
        token: &LinkToken,
    ) -> Self {
        let info: [&[u8]; 6] = [
            b"arpanet2 gossip link v1",
            &from.node.index().to_be_bytes(),
            from.public_key.as_bytes(),
            &to.node.index().to_be_bytes(),
            to.public_key.as_bytes(),
            token,
        ];
        Self(derive_key(cluster.as_bytes(), shared, &info))
    }

    pub(crate) fn compute_mac(&self, counter: u64, content: &[u8]) -> [u8; MAC_LENGTH] {
        let mut mac = [0; MAC_LENGTH];
        mac.copy_from_slice(&self.hmac(counter, content).finalize().into_bytes()[..MAC_LENGTH]);
        mac
    }

    /// Verifies a MAC in constant time.
    pub(crate) fn verify_mac(&self, counter: u64, content: &[u8], mac: &[u8; MAC_LENGTH]) -> bool {
        let expected = self.hmac(counter, content);
        expected.verify_truncated_left(mac).is_ok()
    }

    fn hmac(&self, counter: u64, content: &[u8]) -> Hmac<Sha256> {
        let mut mac = new_hmac(&self.0);
        mac.update(&counter.to_be_bytes());
        mac.update(content);
        mac
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::test_support::{CLUSTER, node_id, signing_key};

    fn link(holder: u16, other: u16, from: u16, to: u16, token: LinkToken) -> LinkKey {
        let shared =
            diffie_hellman(&signing_key(holder), node_id(other).public_key.as_bytes()).unwrap();
        LinkKey::derive(&CLUSTER, &shared, &node_id(from), &node_id(to), &token)
    }

    #[test]
    fn only_the_two_ends_derive_the_link_key() {
        let mac = link(1, 2, 1, 2, [5; 16]).compute_mac(7, b"hello");
        assert!(link(2, 1, 1, 2, [5; 16]).verify_mac(7, b"hello", &mac));
        for (other, counter, content) in [
            // The opposite direction, another token, and a third member.
            (link(2, 1, 2, 1, [5; 16]), 7, b"hello"),
            (link(2, 1, 1, 2, [6; 16]), 7, b"hello"),
            (link(3, 1, 1, 2, [5; 16]), 7, b"hello"),
            (link(3, 2, 1, 2, [5; 16]), 7, b"hello"),
            // Another counter, and other content.
            (link(2, 1, 1, 2, [5; 16]), 8, b"hello"),
            (link(2, 1, 1, 2, [5; 16]), 7, b"hallo"),
        ] {
            assert!(!other.verify_mac(counter, content, &mac));
        }
    }

    #[test]
    fn rejects_public_keys_of_low_order() {
        let mut weak = [0; 32];
        weak[0] = 1;
        assert!(diffie_hellman(&signing_key(1), &weak).is_none());
        assert!(diffie_hellman(&signing_key(1), &[0; 32]).is_none());
    }
}
