//! Signed roster entries, encrypted like a grant for a node that lacks the cluster key.

use arpanet_core::roster::{ClusterId, NodePublicKey};
use ed25519_dalek::SigningKey;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::SealedBox;
use crate::roster::SignedEntry;
use crate::wire::{decode, encode};

/// Roster entries that only their recipient can read. The sender is not authenticated, because each entry is signed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SealedEntries(SealedBox);

impl SealedEntries {
    /// Encrypts entries. Returns `None` if the recipient's public key is invalid.
    pub(crate) fn seal(
        cluster: &ClusterId,
        recipient: &NodePublicKey,
        entries: &[SignedEntry],
        key: &SigningKey,
        rng: &mut StdRng,
    ) -> Option<Self> {
        let aad = associated_data(cluster, recipient);
        SealedBox::seal(&encode(&entries), &aad, recipient, key, rng).map(Self)
    }

    /// Decrypts the entries with the recipient's key.
    pub(crate) fn open(&self, cluster: &ClusterId, key: &SigningKey) -> Option<Vec<SignedEntry>> {
        let recipient = NodePublicKey::from_bytes(key.verifying_key().to_bytes());
        let plaintext = self.0.open(&associated_data(cluster, &recipient), key)?;
        decode(&plaintext)
    }
}

fn associated_data(cluster: &ClusterId, recipient: &NodePublicKey) -> Vec<u8> {
    let purpose = b"arpanet2 gossip entries v1\0".as_slice();
    [purpose, cluster.as_bytes(), recipient.as_bytes()].concat()
}
