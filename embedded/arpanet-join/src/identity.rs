//! A node's long-lived Ed25519 key (RFC 8032).

use arpanet_core::admission::Secret;
use arpanet_core::roster::NodePublicKey;
use arpanet_core::{Error, ErrorKind, Result};
use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use rand::TryRng;
use zeroize::Zeroizing;

/// An Ed25519 signature.
pub type Signature = [u8; 64];

/// A node's long-lived key pair. The public key identifies the node to others.
///
/// Anyone with the [`secret`](Self::secret) can impersonate the node, so only root should be able to read it.
#[derive(Clone, derive_more::Debug)]
#[debug("NodeIdentity({})", self.public())]
pub struct NodeIdentity(SigningKey);

impl NodeIdentity {
    /// Generates a new key pair.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if the system's random number generator fails.
    pub fn generate() -> Result<Self> {
        Ok(Self::from_secret(&Secret::from_bytes(*random_bytes()?)))
    }

    /// Restores a key pair from its [`secret`](Self::secret).
    #[must_use]
    pub fn from_secret(seed: &Secret<32>) -> Self {
        Self(SigningKey::from_bytes(seed.expose()))
    }

    /// Returns the private key's seed, for storage.
    #[must_use]
    pub fn secret(&self) -> Secret<32> {
        Secret::from_bytes(self.0.to_bytes())
    }

    /// Returns the public key.
    #[must_use]
    pub fn public(&self) -> NodePublicKey {
        NodePublicKey::from_bytes(self.0.verifying_key().to_bytes())
    }

    /// Signs a message. A signature is valid for this `purpose` only, so it can't be reused in another protocol.
    #[must_use]
    pub fn sign(&self, purpose: &str, message: &[u8]) -> Signature {
        self.0.sign(&signed_bytes(purpose, message)).to_bytes()
    }
}

/// Whether the signature is valid for this public key, purpose and message. Weak keys and malleable signatures are
/// rejected.
///
/// ```
/// use arpanet_join::{NodeIdentity, verify};
/// let node = NodeIdentity::generate()?;
/// let signature = node.sign("greeting", b"hello");
/// assert!(verify(&node.public(), "greeting", b"hello", &signature));
/// assert!(!verify(&node.public(), "farewell", b"hello", &signature));
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[must_use]
pub fn verify(
    identity: &NodePublicKey,
    purpose: &str,
    message: &[u8],
    signature: &Signature,
) -> bool {
    VerifyingKey::from_bytes(identity.as_bytes()).is_ok_and(|key| {
        let signature = ed25519_dalek::Signature::from_bytes(signature);
        key.verify_strict(&signed_bytes(purpose, message), &signature)
            .is_ok()
    })
}

fn signed_bytes(purpose: &str, message: &[u8]) -> Vec<u8> {
    [purpose.as_bytes(), &[0], message].concat()
}

/// Returns random bytes of the operating system.
pub(crate) fn random_bytes<const N: usize>() -> Result<Zeroizing<[u8; N]>> {
    let mut bytes = Zeroizing::new([0; N]);
    rand::rngs::SysRng
        .try_fill_bytes(bytes.as_mut())
        .map_err(|source| {
            Error::new(
                ErrorKind::Internal,
                "the system's random number generator failed",
            )
            .with_source(source)
        })?;
    Ok(bytes)
}
