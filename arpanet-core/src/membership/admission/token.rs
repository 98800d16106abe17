//! Join tokens: random secrets that take the place of the password, for a limited time and number of nodes.

use derive_more::{Constructor, Display};
use derive_setters::Setters;
use serde::{Deserialize, Serialize};

use super::{Password, Secret};
use crate::roster::{NodePublicKey, Role};
use crate::{Error, ErrorKind, Result};

/// A join token: 128 random bits, and the role for which it was created. `Debug` output hides the bits.
///
/// Its text is `arpanet2-client-` or `arpanet2-server-`, followed by 32 hexadecimal digits. A joining node passes that text as its
/// [`Password`].
#[derive(Debug, Clone, Constructor)]
pub struct JoinToken {
    role: Role,
    secret: Secret<16>,
}

/// Returns the role and the remainder of a text that begins like a token.
fn split_token(password: &Password) -> Option<(Role, &str)> {
    let is_invisible = |letter: char| {
        letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{200b}' | '\u{2060}')
    };
    let text = password.expose().trim_matches(is_invisible);
    match text.strip_prefix("arpanet2-")?.split_once('-')? {
        ("client", digits) => Some((Role::Client, digits)),
        ("server", digits) => Some((Role::Server, digits)),
        _ => None,
    }
}

impl JoinToken {
    /// Parses a token, ignoring white space around it. Returns `None` for any other password.
    #[must_use]
    pub fn from_password(password: &Password) -> Option<Self> {
        let (role, digits) = split_token(password)?;
        let mut secret = Secret::from_bytes([0; 16]);
        hex::decode_to_slice(digits, &mut secret.0).ok()?;
        Some(Self { role, secret })
    }

    /// Rejects a text that begins like a token, but is truncated or otherwise damaged.
    ///
    /// # Errors
    /// [`Unauthenticated`](ErrorKind::Unauthenticated) for such a text.
    pub fn check_not_damaged(password: &Password) -> Result<()> {
        let (Some((role, _)), None) = (split_token(password), Self::from_password(password)) else {
            return Ok(());
        };
        let message = format!(
            "the token is incomplete or damaged: 32 hexadecimal digits must follow arpanet2-{role}-"
        );
        Err(Error::new(ErrorKind::Unauthenticated, message)
            .with_hint("copy the whole line that arpanet2 token create has printed"))
    }

    /// Returns the random bits.
    #[must_use]
    pub const fn secret(&self) -> &Secret<16> {
        &self.secret
    }

    /// Returns the text of the token. It must not be logged.
    #[must_use]
    pub fn expose(&self) -> String {
        let digits = hex::encode(self.secret.expose());
        format!("arpanet2-{}-{digits}", self.role)
    }
}

impl Password {
    /// Returns the role in the text of a [`JoinToken`], or `None` if this is no token.
    ///
    /// ```
    /// use arpanet_core::admission::Password;
    /// use arpanet_core::roster::Role;
    /// let token = Password::new("arpanet2-client-000102030405060708090a0b0c0d0e0f\r\n")?;
    /// assert_eq!(token.token_role(), Some(Role::Client));
    /// assert_eq!(Password::new("Apples")?.token_role(), None);
    /// # Ok::<(), arpanet_core::Error>(())
    /// ```
    #[must_use]
    pub fn token_role(&self) -> Option<Role> {
        JoinToken::from_password(self).map(|token| token.role)
    }

    /// Rejects a token as the new password of a cluster, because joining nodes would present it as a token.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput) for a token.
    pub fn check_not_token(&self) -> Result<()> {
        if self.token_role().is_none() {
            return Ok(());
        }
        let message = "a join token cannot be the password of a cluster";
        Err(Error::new(ErrorKind::InvalidInput, message).with_hint(
            "choose a password; to join with the token, use arpanet2 server or arpanet2 client",
        ))
    }
}

/// The data by which servers recognize a token. All members can read it, and none can join with it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenVerifier {
    /// Identifies the token: 12 hexadecimal digits. Not secret.
    pub id: String,
    /// The public key that verifies the signatures of the token's holder.
    pub public_key: NodePublicKey,
}

impl TokenVerifier {
    /// Creates a verifier from values that are derived from a token.
    #[must_use]
    pub fn new(id: [u8; 6], public_key: NodePublicKey) -> Self {
        let id = hex::encode(id);
        Self { id, public_key }
    }

    pub(crate) fn is_id(text: &str) -> bool {
        text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// The limits of a new token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TokenRequest {
    /// The role of joining nodes: client or server. A server token also admits clients. Default: client.
    pub role: Role,
    /// The lifetime in seconds, from 1 to 31,536,000 (365 days). Default: 3,600.
    pub ttl_s: u64,
    /// The number of nodes that can join, from 1 to 65,534. Default: 1.
    pub uses: u32,
}

impl Default for TokenRequest {
    fn default() -> Self {
        Self {
            role: Role::Client,
            ttl_s: 3_600,
            uses: 1,
        }
    }
}

impl TokenRequest {
    pub(crate) fn check(&self) -> Result<()> {
        let message = if self.role == Role::Boot {
            "the role of a token must be client or server"
        } else if !(1..=365 * 86_400).contains(&self.ttl_s) {
            "the lifetime of a token must be between 1 second and 365 days"
        } else if !(1..=65_534).contains(&self.uses) {
            "a token must have 1 to 65,534 uses"
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::InvalidInput, message))
    }
}

/// A new token. The cluster does not store its text, so it cannot be shown again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CreatedToken {
    /// The secret text, which a joining node uses as its password.
    #[debug(skip)]
    pub token: String,
    /// Identifies the token in lists. Not secret.
    pub id: String,
}

/// Whether a token admits nodes, or why it does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TokenState {
    /// The token admits nodes.
    Active,
    /// The token has no uses left.
    Used,
    /// The token's lifetime has ended.
    Expired,
    /// The token was revoked, or the node that created it is no longer a server.
    Revoked,
}

/// A token of the cluster, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct TokenStatus {
    /// Identifies the token.
    pub id: String,
    /// The role of joining nodes. A server token also admits clients.
    pub role: Role,
    /// The number of nodes that have joined. After a partition, it can exceed `max_uses`.
    pub uses: u32,
    /// The number of nodes that can join.
    pub max_uses: u32,
    /// The end of the lifetime, in seconds since 1970.
    pub expires: u64,
    /// Whether the token admits nodes.
    pub state: TokenState,
}
