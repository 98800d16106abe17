//! Encrypted messages of a join: the request and the response.

use arpanet_core::admission::{ClusterKey, NodeInfo};
use arpanet_core::roster::{NodePublicKey, Roster};
use arpanet_core::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

use crate::PasswordHash;
use crate::error::JoinError;
use crate::identity::{NodeIdentity, verify};
use crate::session::{JoinSide, SessionKeys};

/// Maximum size of a request.
pub(crate) const MAX_REQUEST_BYTES: usize = 16 * 1024;
/// Maximum size of a response. A roster of 65,534 nodes with 300 bytes each fits.
pub(crate) const MAX_RESPONSE_BYTES: usize = 32 * 1024 * 1024;

/// Version of this release, which both sides compare.
pub(crate) const SOFTWARE_VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SealedRequest {
    pub(crate) info: NodeInfo,
    pub(crate) identity: SignedIdentity,
    /// Port of the node's tunnel. The seed adds the IP address that it sees.
    pub(crate) udp_port: u16,
    pub(crate) replace: bool,
    /// Whether to withdraw an earlier admission.
    #[serde(default)]
    pub(crate) withdraw: bool,
    pub(crate) software_version: String,
    /// The signature of the transcript by the token's key. Empty in a join with the password.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) token_signature: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SealedResponse {
    Admitted(Box<AdmissionGrant>),
    Withdrawn {
        /// Whether the seed has received anything from the node over discovery.
        seen_by_discovery: bool,
    },
    Rejected {
        kind: ErrorKind,
        message: String,
        hint: Option<String>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AdmissionGrant {
    pub(crate) key: ClusterKey,
    pub(crate) roster: Roster,
    pub(crate) identity: SignedIdentity,
    /// Only for a server that has joined with a token, so that it can admit others by password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) password_hash: Option<PasswordHash>,
}

impl SealedResponse {
    pub(crate) fn rejected(error: &Error) -> Self {
        Self::Rejected {
            kind: error.kind(),
            message: error.to_string(),
            hint: error.hint().map(str::to_owned),
        }
    }

    /// Returns the response to a withdrawal: whether the seed has received anything from the node over discovery.
    pub(crate) fn into_withdrawn(self) -> Result<bool, JoinError> {
        match self {
            Self::Withdrawn { seen_by_discovery } => Ok(seen_by_discovery),
            response => Err(response.into_error()),
        }
    }

    pub(crate) fn into_admitted(self) -> Result<AdmissionGrant, JoinError> {
        match self {
            Self::Admitted(admitted) => Ok(*admitted),
            response => Err(response.into_error()),
        }
    }

    fn into_error(self) -> JoinError {
        match self {
            Self::Rejected {
                kind,
                message,
                hint,
            } => {
                let error = Error::new(kind, message);
                JoinError::Rejected(match hint {
                    Some(hint) => error.with_hint(hint),
                    None => error,
                })
            }
            Self::Admitted(_) | Self::Withdrawn { .. } => JoinError::Rejected(Error::new(
                ErrorKind::Incompatible,
                "the seed sent an unexpected response",
            )),
        }
    }
}

/// A public key, with a signature that binds it to this connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SignedIdentity {
    identity: NodePublicKey,
    signature: Vec<u8>,
}

impl SignedIdentity {
    pub(crate) fn new(identity: &NodeIdentity, side: JoinSide, keys: &SessionKeys) -> Self {
        Self {
            identity: identity.public(),
            signature: identity
                .sign(signature_purpose(side), keys.transcript())
                .to_vec(),
        }
    }

    /// Returns the public key if the signature is valid.
    pub(crate) fn verify(&self, side: JoinSide, keys: &SessionKeys) -> Option<NodePublicKey> {
        let signature = self.signature.as_slice().try_into().ok()?;
        verify(
            &self.identity,
            signature_purpose(side),
            keys.transcript(),
            signature,
        )
        .then_some(self.identity)
    }
}

const fn signature_purpose(side: JoinSide) -> &'static str {
    match side {
        JoinSide::Joiner => "arpanet2 join: joiner",
        JoinSide::Seed => "arpanet2 join: seed",
    }
}

/// Rejects another major release. The protocol's version is checked earlier.
pub(crate) fn check_software_version(other_version: &str) -> Result<(), Error> {
    let major = |version: &str| version.split('.').next().map(str::to_owned);
    if major(other_version) == major(SOFTWARE_VERSION) {
        return Ok(());
    }
    let other_version: String = other_version
        .chars()
        .filter(char::is_ascii_graphic)
        .take(20)
        .collect();
    Err(Error::new(
        ErrorKind::Incompatible,
        format!("the cluster runs arpanet2 {SOFTWARE_VERSION}, and this node runs {other_version}"),
    )
    .with_hint("install the same release of arpanet2 on both nodes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_kind_and_hint_of_a_rejection() {
        let error = Error::new(ErrorKind::AlreadyExists, "0.2 is taken by node two")
            .with_hint("take another");
        let wire = serde_json::to_vec(&SealedResponse::rejected(&error)).unwrap();
        let response: SealedResponse = serde_json::from_slice(&wire).unwrap();
        let Err(JoinError::Rejected(received)) = response.into_admitted() else {
            panic!("admitted");
        };
        assert_eq!(received.kind(), ErrorKind::AlreadyExists);
        assert_eq!(received.to_string(), error.to_string());
        assert_eq!(received.hint(), error.hint());
        let kinds: [ErrorKind; 2] = serde_json::from_str(r#"["not_found", "newer"]"#).unwrap();
        assert_eq!(kinds, [ErrorKind::NotFound, ErrorKind::Internal]);
    }

    #[test]
    fn rejects_other_major_releases() {
        assert!(check_software_version(SOFTWARE_VERSION).is_ok());
        assert!(check_software_version("0.99.0").is_ok());
        assert_eq!(
            check_software_version("99.0.0").unwrap_err().kind(),
            ErrorKind::Incompatible
        );
    }
}
