//! Signed roster entries, encrypted like a grant for a node that lacks the cluster key.

use arpanet_core::roster::{ClusterId, NodePublicKey};
use bytes::Bytes;
use chacha20poly1305::Nonce;
use chacha20poly1305::aead::{Aead, Payload};
use ed25519_dalek::SigningKey;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::{derive_cipher, derive_ephemeral_key};
use crate::roster::SignedEntry;
use crate::wire::{decode, encode};

/// Roster entries that only their recipient can read. The sender is not authenticated, because each entry is signed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SealedEntries {
    ephemeral_key: [u8; 32],
    ciphertext: Bytes,
}

impl SealedEntries {
    /// Encrypts entries. Returns `None` if the recipient's public key is invalid.
    pub(crate) fn seal(
        cluster: &ClusterId,
        recipient: &NodePublicKey,
        entries: &[SignedEntry],
        key: &SigningKey,
        rng: &mut StdRng,
    ) -> Option<Self> {
        let (aad, msg) = (&associated_data(cluster, recipient), &encode(&entries));
        let private = derive_ephemeral_key(key, aad, msg, rng)?;
        let ephemeral_key = private.verifying_key().to_bytes();
        let cipher = derive_cipher(&private, recipient.as_bytes(), &ephemeral_key, recipient)?;
        // The key encrypts only one message, so a constant nonce is safe.
        let ciphertext = cipher.encrypt(&Nonce::default(), Payload { msg, aad });
        Some(Self {
            ephemeral_key,
            ciphertext: ciphertext.ok()?.into(),
        })
    }

    /// Decrypts the entries with the recipient's key.
    pub(crate) fn open(&self, cluster: &ClusterId, key: &SigningKey) -> Option<Vec<SignedEntry>> {
        let recipient = NodePublicKey::from_bytes(key.verifying_key().to_bytes());
        let cipher = derive_cipher(key, &self.ephemeral_key, &self.ephemeral_key, &recipient)?;
        let (aad, msg) = (&associated_data(cluster, &recipient), &self.ciphertext);
        let plaintext = cipher.decrypt(&Nonce::default(), Payload { msg, aad });
        decode(&plaintext.ok()?)
    }
}

fn associated_data(cluster: &ClusterId, recipient: &NodePublicKey) -> Vec<u8> {
    let purpose = b"arpanet2 gossip entries v1\0".as_slice();
    [purpose, cluster.as_bytes(), recipient.as_bytes()].concat()
}
