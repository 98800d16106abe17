//! The addresses at which this node has reached the other members.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use arpanet_core::NodeAddr;
use serde::{Deserialize, Serialize};

use crate::paths::Paths;
use crate::state::json_files::read_json;

/// The places where a member has been.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PeerHistory {
    /// Verified addresses. The latest one is first.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) host_name: Option<String>,
    /// The addresses that the member has published last.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) published: Vec<SocketAddr>,
}

/// Returns the last verified address of each member. A damaged file counts as empty.
pub(crate) fn last_endpoints(paths: &Paths) -> BTreeMap<NodeAddr, SocketAddr> {
    let histories: Option<BTreeMap<NodeAddr, PeerHistory>> =
        read_json(&paths.peers_file()).unwrap_or_default();
    let histories = histories.into_iter().flatten();
    histories
        .filter_map(|(node, history)| Some((node, *history.addresses.first()?)))
        .collect()
}
