//! State that a node stores between starts.

use arpanet_core::admission::{Membership, Secret};
use serde::{Deserialize, Serialize};

use crate::{NodeIdentity, PasswordHash};

/// Everything that a node needs to return to its cluster without the password. It contains secrets, so only root should
/// be able to read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JoinState {
    /// Secret of the node's [`NodeIdentity`].
    pub identity: Secret<32>,
    /// Password hash, on nodes that admit others.
    pub password_hash: Option<PasswordHash>,
    /// Result of the admission, if the node is in a cluster.
    pub membership: Option<Membership>,
}

impl JoinState {
    /// Creates the state of a node without a cluster.
    #[must_use]
    pub fn new(identity: &NodeIdentity) -> Self {
        Self {
            identity: identity.secret(),
            password_hash: None,
            membership: None,
        }
    }
}
