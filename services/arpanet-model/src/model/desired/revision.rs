//! The revisions in a history, and the goal of a rollout.

use arpanet_core::NodeAddr;
use arpanet_core::deployment::{Changes, Revision};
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
    /// Distinguishes the revisions with one id. The id comes from labels, which show neither inline configs nor an updater's new image.
    #[serde(default, skip_serializing_if = "is_default")]
    pub variant: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub notes: RevisionNotes,
}

/// The fields of a [`Revision`] that describe its deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct RevisionNotes {
    #[serde(skip_serializing_if = "is_default")]
    pub changes: Option<Changes>,
    #[serde(skip_serializing_if = "is_default")]
    pub rollback_to: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub has_failed: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub is_job: bool,
    /// Whether `keep_stopped` has stored this revision, and no start has succeeded since. This is not part of a [`Revision`].
    #[serde(skip_serializing_if = "is_default")]
    pub is_untried: bool,
    /// Whether its template has the labels of [jobs](crate::model::job). This is not part of a [`Revision`].
    #[serde(skip_serializing_if = "is_default")]
    pub has_jobs: bool,
    /// Whether a command has requested another version for its group while this member was missing. This is not part of a [`Revision`].
    #[serde(skip_serializing_if = "is_default")]
    pub has_missed_version: bool,
}

impl StoredRevision {
    /// Whether both are the same version of a service. They can come from different deploys.
    pub fn is_same(&self, other: &Self) -> bool {
        self.id == other.id && self.variant == other.variant
    }

    /// Whether it has data that is not declared safe for other revisions.
    pub const fn has_exclusive_data(&self) -> bool {
        self.has_data && !self.is_shareable
    }

    pub fn describe(&self) -> Revision {
        let (image, image_id) = (self.image.clone(), self.image_id.clone());
        let mut revision = Revision::new(
            self.number,
            image,
            image_id,
            self.deployed_at,
            self.node,
            self.has_data,
        );
        revision.changes.clone_from(&self.notes.changes);
        revision.rollback_to = self.notes.rollback_to;
        revision.has_failed = self.notes.has_failed;
        revision.is_job = self.notes.is_job;
        revision
    }
}

/// The goal of a rollout that has not ended. Another node can finish it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PendingRollout {
    pub revision: StoredRevision,
    pub replicas: usize,
    pub caller: Caller,
    /// The [name pattern](super::DesiredState::name_pattern) of a service that has no replicas yet. It can be empty.
    #[serde(default, skip_serializing_if = "is_default")]
    pub name_pattern: String,
    /// Whether the goal only scales or starts the service. If another deploy wins meanwhile, the replicas get that revision.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_revision: bool,
}

impl PendingRollout {
    /// Returns a copy that is small enough for a record. The node that finishes a rollout finds the changes again.
    pub(super) fn without_changes(&self) -> Self {
        let mut goal = self.clone();
        goal.revision.notes.changes = None;
        goal
    }
}
