//! The earlier versions of a service, and the way back to one of them.

use derive_more::{Constructor, Display};
use derive_setters::Setters;
use serde::{Deserialize, Serialize};

use crate::NodeAddr;

/// A version of a service that was deployed: its image, its settings and its files, but not the number of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Constructor, Serialize, Deserialize)]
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
}

impl Revision {
    /// The number of revisions that the cluster keeps for each service, including the current one.
    pub const MAX_KEPT: usize = 3;
}

/// A request to deploy an earlier revision of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(strip_option)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RollbackRequest {
    /// The [number](Revision::number) of the revision. The default is the one before the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// Whether the earlier revision may start on data that a later one has written. A service with data needs this.
    #[serde(default)]
    pub confirm_data: bool,
}

impl RollbackRequest {
    /// Creates a request for the revision before the current one, of a service without data.
    #[must_use]
    pub const fn previous() -> Self {
        Self {
            to: None,
            confirm_data: false,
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
    /// The number of lines that the cluster keeps from the log of each replica.
    pub const MAX_LOG_LINES: usize = 1_000;
    /// The limit of those lines together, in bytes.
    pub const MAX_LOG_BYTES: usize = 64 << 10;
}
