//! The revisions in a history, and the goal of a rollout.

use arpanet_core::NodeAddr;
use arpanet_core::deployment::Revision;
use serde::{Deserialize, Serialize};

use crate::model::Caller;
use crate::model::inventory::is_default;

/// A revision, without its template, which has secrets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoredRevision {
    /// See [`AnyContainer::revision`](crate::model::AnyContainer::revision).
    pub id: String,
    /// See [`Revision::number`]. It is 0 until the revision enters the history.
    pub number: u64,
    /// The digest of its template.
    pub template: String,
    /// The generation of its template. A later container of a client can have other files.
    pub generation: u64,
    pub image: String,
    pub image_id: String,
    /// In seconds since 1970.
    pub deployed_at: u64,
    /// The entry node of its deploy.
    pub node: NodeAddr,
    pub has_data: bool,
    /// Whether it has the label `arpanet.shareable=true`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_shareable: bool,
    /// The node that must create its containers, because they use files of that host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub creator: Option<NodeAddr>,
    /// Up to two nodes that had its image at the deploy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub image_nodes: Vec<NodeAddr>,
    /// Whether it might have started on data during a deploy whose client has received no result. That client might not know it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_interrupted: bool,
}

impl StoredRevision {
    /// Whether it has data that is not declared safe for other revisions.
    pub const fn has_exclusive_data(&self) -> bool {
        self.has_data && !self.is_shareable
    }

    pub fn describe(&self) -> Revision {
        let (image, image_id) = (self.image.clone(), self.image_id.clone());
        Revision::new(
            self.number,
            image,
            image_id,
            self.deployed_at,
            self.node,
            self.has_data,
        )
    }
}

/// The goal of a rollout that has not ended. Another node can finish it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PendingRollout {
    pub revision: StoredRevision,
    pub replicas: usize,
    pub caller: Caller,
    /// The [name pattern](super::DesiredState::name_pattern) of a service that has no replicas yet. Empty from version 0.1.5.
    #[serde(default, skip_serializing_if = "is_default")]
    pub name_pattern: String,
    /// Whether the goal only scales or starts the service. If another deploy wins meanwhile, the replicas get that revision.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_revision: bool,
}
