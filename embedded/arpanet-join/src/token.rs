//! The key pair and the id that are derived from a join token.

use arpanet_core::admission::{JoinToken, Secret, TokenVerifier};
use arpanet_core::roster::NodePublicKey;
use sha2::{Digest, Sha256};

use crate::identity::{NodeIdentity, verify};
use crate::session::SessionKeys;

const SIGNATURE_PURPOSE: &str = "arpanet2 join: token";

/// The Ed25519 key pair of a token. A token has 128 random bits, so a fast hash is enough to derive it.
#[derive(Debug)]
pub(crate) struct TokenKey(NodeIdentity);

impl TokenKey {
    pub(crate) fn new(token: &JoinToken) -> Self {
        let seed = hash("arpanet2 token key", token.secret().expose());
        Self(NodeIdentity::from_secret(&Secret::from_bytes(seed)))
    }

    pub(crate) fn verifier(&self) -> TokenVerifier {
        let public_key = self.0.public();
        let [a, b, c, d, e, f, ..] = hash("arpanet2 token id", public_key.as_bytes());
        TokenVerifier::new([a, b, c, d, e, f], public_key)
    }

    /// Proves the token on one connection. The PAKE alone does not, because all members know its secret.
    pub(crate) fn sign(&self, keys: &SessionKeys) -> Vec<u8> {
        self.0.sign(SIGNATURE_PURPOSE, keys.transcript()).to_vec()
    }
}

/// Returns the secret that takes the place of the password hash in the PAKE.
pub(crate) const fn pake_secret(public_key: &NodePublicKey) -> Secret<32> {
    Secret::from_bytes(*public_key.as_bytes())
}

/// Whether the holder of a token has signed the transcript of this connection.
pub(crate) fn is_signed(public_key: &NodePublicKey, keys: &SessionKeys, signature: &[u8]) -> bool {
    let is_valid = |signature| verify(public_key, SIGNATURE_PURPOSE, keys.transcript(), signature);
    signature.try_into().is_ok_and(is_valid)
}

fn hash(purpose: &str, bytes: &[u8]) -> [u8; 32] {
    let hash = Sha256::new_with_prefix(purpose).chain_update(bytes);
    hash.finalize().into()
}
