//! The command that has created a container. As long as it lasts, the container can wait for its next step, however slow that is.

use arpanet_core::NodeAddr;
use serde::{Deserialize, Serialize};

use super::stable_hash;
use crate::docker::{Labels, labels};

/// One command of a client. It is the value of the label [`labels::CALLER`], such as `0.1 compose 4bf92f35`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Caller {
    /// The entry node, which knows whether the command has ended.
    pub node: NodeAddr,
    pub kind: CallerKind,
    pub id: String,
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display, Serialize, Deserialize,
)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum CallerKind {
    /// One run of Compose. The id is the trace id of its requests.
    Compose,
    /// Another client of Docker's API. Its requests have no trace id, so the endpoint cannot attribute them to it.
    Anonymous,
    /// An `apply` or a rollback.
    Api,
    /// The cluster itself, which restores a desired state.
    Repair,
}

impl CallerKind {
    /// Whether it is no client of Docker's API. Its containers get their files at once, so any node can start them.
    pub const fn is_api(self) -> bool {
        matches!(self, Self::Api | Self::Repair)
    }
}

impl Caller {
    /// Creates a caller with a new id.
    pub fn new(node: NodeAddr, kind: CallerKind) -> Self {
        Self {
            node,
            kind,
            id: labels::new_id(),
        }
    }

    pub fn of(all_labels: Labels<'_>) -> Option<Self> {
        let mut words = all_labels.get(labels::CALLER).split(' ');
        Some(Self {
            node: words.next()?.parse().ok()?,
            kind: serde_json::from_value(words.next()?.into()).ok()?,
            id: words.next()?.to_owned(),
        })
    }

    /// Whether the service API has created a container with these labels.
    pub fn is_api(all_labels: Labels<'_>) -> bool {
        Self::of(all_labels).is_some_and(|caller| caller.kind.is_api())
    }

    pub fn to_label(&self) -> String {
        format!("{} {} {}", self.node, self.kind, self.id)
    }

    /// Returns a short form of the id, for records that can have hundreds of them.
    pub fn digest(&self) -> u32 {
        stable_hash(&self.id) as u32
    }
}
