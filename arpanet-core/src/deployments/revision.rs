//! The earlier versions of a service, and the way back to one of them.

use std::ops::Not;

use derive_more::Display;
use derive_setters::Setters;
use serde::{Deserialize, Serialize};

use crate::NodeAddr;

/// A version of a service that was deployed: its image, its settings and its files, but not the number of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Revision {
    /// Counts the deploys of the service, from 1. A revision gets a new number when it is deployed again, as by a rollback.
    pub number: u64,
    /// The name that its image had at the deploy.
    pub image: String,
    /// The id of its image.
    pub image_id: String,
    /// The time of the deploy, in seconds since 1970.
    pub deployed_at: u64,
    /// The node whose client has deployed it.
    pub node: NodeAddr,
    /// Whether its replicas have a volume or a writable path.
    pub has_data: bool,
    /// Its differences from the revision before it. In a [`Release`](super::release::Release), that is the revision of the release before.
    ///
    /// `None` for a first revision, and for one that was stored without them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<Changes>,
    /// The number of the earlier revision, if a rollback has deployed this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_to: Option<u64>,
    /// Whether its deploy has failed, and was not undone, as after a start on data.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_failed: bool,
    /// Whether its container has completed by itself, as a migration does. A rollback never runs it again.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_job: bool,
}

/// The differences between two revisions of a service. It has names, and never the value of a variable or the content of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Changes {
    /// The name of the earlier image, if the image has changed. It equals the later name if only the content has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub earlier_image: Option<String>,
    /// The names of the variables that were added, changed or removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub variables: Vec<String>,
    /// The paths in the container of the configs, secrets and other files that were added, changed or removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
    /// The other settings that have changed, by their names in Docker's API, such as `Cmd` or `Memory`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<String>,
    /// The number of further names. In a history, the lists together have at most 400 bytes. The plan of a rollback omits nothing.
    pub omitted: usize,
}

impl Revision {
    /// The number of revisions that the cluster keeps for each service, including the current one.
    pub const MAX_KEPT: usize = 3;

    /// Creates a revision without changes and marks.
    #[must_use]
    pub const fn new(
        number: u64,
        image: String,
        image_id: String,
        deployed_at: u64,
        node: NodeAddr,
        has_data: bool,
    ) -> Self {
        Self {
            number,
            image,
            image_id,
            deployed_at,
            node,
            has_data,
            changes: None,
            rollback_to: None,
            has_failed: false,
            is_job: false,
        }
    }
}

/// A request to deploy an earlier revision of a service, or an earlier release of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(strip_option)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RollbackRequest {
    /// The [number](Revision::number) of the revision, or that of the release. The default is the one before the current one.
    ///
    /// There is no default after a rollback, or after a failed deploy that was undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// The number of the release that the caller wants to leave. The rollback fails if the project has another current release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_release: Option<u64>,
    /// Whether the earlier revision may start on data that a later one has written. A service with data needs this.
    ///
    /// Without it, the rollback fails before its first change.
    #[serde(default)]
    pub confirm_data: bool,
    /// Whether only the earlier image returns. Variables, files and all other settings stay as they are.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub image_only: bool,
    /// Whether only the plan is returned.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub dry_run: bool,
}

impl RollbackRequest {
    /// Creates a request for the revision before the current one, of a service without data.
    #[must_use]
    pub const fn previous() -> Self {
        Self {
            to: None,
            from_release: None,
            confirm_data: false,
            image_only: false,
            dry_run: false,
        }
    }
}

/// A version of a service whose containers no longer exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PastVersion {
    /// The revision before the current one.
    Previous,
    /// The last version that has failed in its deploy, and was rolled back.
    Failed,
}

impl PastVersion {
    /// The number of lines that `past_logs` returns of each replica.
    pub const MAX_LOG_LINES: usize = 1_000;
    /// The limit of those lines together, in bytes.
    pub const MAX_LOG_BYTES: usize = 64 << 10;
}
