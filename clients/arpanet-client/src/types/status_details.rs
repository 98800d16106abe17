//! The status of a node, with the outages of other nodes.

use std::collections::BTreeMap;

use arpanet_core::NodeAddr;
use arpanet_core::overlay::RelayedPath;
use serde::{Deserialize, Serialize};

use super::{ListedNode, Status};

/// A [`Status`] with the outages of other nodes. The further fields are empty for agents of earlier versions.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct StatusDetails {
    /// The node, the members and the services.
    #[serde(flatten)]
    pub status: Status,
    /// The nodes that have left by `arpanet2 stop`, and keep their address. They are not in [`Status::nodes`].
    #[serde(default)]
    pub stopped_nodes: Vec<ListedNode>,
    /// The members that are alive, but do not reply to pings over the overlay.
    #[serde(default)]
    pub disconnected_nodes: Vec<NodeAddr>,
    /// The members that this node reaches through another one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub relayed_nodes: BTreeMap<NodeAddr, RelayedPath>,
    /// The members that this node does not reach now, each with the member through which it has last done so.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub last_relays: BTreeMap<NodeAddr, RelayedPath>,
    /// The drained members that have also closed their ports of ingress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed_ingress_nodes: Vec<NodeAddr>,
    /// The time since each node went down or stopped, in seconds. A node is missing if that was before the agent's start.
    #[serde(default)]
    pub downtimes_s: BTreeMap<NodeAddr, u64>,
    /// The time since the agent's start, in seconds.
    pub uptime_s: Option<u64>,
    /// The program that embeds the node, unless that is the agent of `arpanet2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub embedded_in: Option<String>,
}

impl From<Status> for StatusDetails {
    fn from(status: Status) -> Self {
        Self {
            status,
            stopped_nodes: Vec::new(),
            disconnected_nodes: Vec::new(),
            relayed_nodes: BTreeMap::new(),
            last_relays: BTreeMap::new(),
            closed_ingress_nodes: Vec::new(),
            downtimes_s: BTreeMap::new(),
            uptime_s: None,
            embedded_in: None,
        }
    }
}
