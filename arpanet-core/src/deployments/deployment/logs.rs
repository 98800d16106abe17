//! The search in the logs of a project or a service.

use std::time::SystemTime;

use derive_more::{Constructor, Display};
use serde::{Deserialize, Serialize};

use super::{LogLine, PastVersion};
use crate::{NodeAddr, time_format};

/// Selects lines from the logs of existing and removed containers. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct LogSearch {
    /// Only lines from this time on, as in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none", with = "time_format::rfc3339")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub since: Option<SystemTime>,
    /// Only lines up to this time, as in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none", with = "time_format::rfc3339")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub until: Option<SystemTime>,
    /// Only lines whose text matches this regular expression, in the syntax of Rust's crate `regex`.
    pub grep: Option<String>,
    /// Only this number of the last selected lines of each replica. All commands of a service count as one replica.
    pub tail: Option<usize>,
    /// Whether to continue with new lines, until the service or the project is removed.
    pub follow: bool,
    /// Only this version of a service. With `until`, the failed version is the last one that was created before that time.
    pub version: Option<PastVersion>,
    /// Only the revision of a service with this number.
    pub revision: Option<u64>,
    /// Only the replica or the command with this name. Without its last part, as in `shop-web-job-invoices`, it selects all runs of a job.
    pub replica: Option<String>,
    /// Only the containers that ran on this node.
    pub node: Option<NodeAddr>,
}

/// A result of a [`LogSearch`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum LogEvent {
    /// A selected line.
    Line(LogLine),
    /// A part of the logs that could not be searched.
    Gap(LogGap),
}

/// A part of the logs that a search lacks.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Constructor, Display, Serialize, Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[display("{message}")]
#[non_exhaustive]
pub struct LogGap {
    /// The node that has or had this part.
    pub node: NodeAddr,
    /// A sentence that names the part, and why it is missing.
    pub message: String,
    /// Whether a setting or a stated limit is the cause, such as the size of a node's logs. Otherwise, the search has failed in part.
    pub is_expected: bool,
}
