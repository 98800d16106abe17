//! Curve25519 keys.

use std::fmt;

use rand::TryRng;
use rand::rngs::SysRng;
use x25519_dalek::StaticSecret;
use zeroize::Zeroizing;

use arpanet_core::{Error, ErrorKind, Result};

/// The public key of a peer, which identifies it.
#[derive(derive_more::Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[debug("PublicKey({self})")]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    /// Creates a key from its bytes. All values are valid.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the key.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The private key of the local node. It is not printed, and wiped when dropped.
#[derive(derive_more::Debug, Clone)]
#[debug("PrivateKey(secret)")]
pub struct PrivateKey(StaticSecret);

impl PrivateKey {
    /// Generates a key with the kernel's random number generator.
    ///
    /// # Errors
    /// [`ErrorKind::Internal`] if no random numbers are available.
    pub fn generate() -> Result<Self> {
        let mut bytes = Zeroizing::new([0; 32]);
        SysRng.try_fill_bytes(bytes.as_mut()).map_err(|error| {
            Error::new(ErrorKind::Internal, "no random numbers are available").with_source(error)
        })?;
        Ok(Self::from_bytes(&bytes))
    }

    /// Creates a key from its bytes. The caller has to wipe them.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        Self(StaticSecret::from(*bytes))
    }

    /// Returns the corresponding public key.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        PublicKey(x25519_dalek::PublicKey::from(&self.0).to_bytes())
    }

    pub(super) fn to_bytes(&self) -> Zeroizing<[u8; 32]> {
        self.0.to_bytes().into()
    }

    /// Returns the shared secret with another key. `None` if it is all zeros (RFC 7748, section 6.1).
    pub(super) fn diffie_hellman(&self, public: &PublicKey) -> Option<Zeroizing<[u8; 32]>> {
        let shared = self.0.diffie_hellman(&(*public.as_bytes()).into());
        let is_valid = shared.was_contributory();
        is_valid.then(|| shared.to_bytes().into())
    }
}
