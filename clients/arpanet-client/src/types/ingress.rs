//! The public ports of the cluster.

use arpanet_core::ingress::IngressStatus;
use serde::{Deserialize, Serialize};

/// A public port, with the number of its connections through the responding node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ListedIngress {
    /// The port, its service, instances and problems.
    #[serde(flatten)]
    pub status: IngressStatus,
    /// The connections or UDP flows that the node has forwarded since its host has started. `None` if its label excludes it.
    pub connections: Option<u64>,
}

impl ListedIngress {
    /// Creates an item of the list.
    #[must_use]
    pub const fn new(status: IngressStatus, connections: Option<u64>) -> Self {
        Self {
            status,
            connections,
        }
    }
}
