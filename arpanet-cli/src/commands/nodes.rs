//! `arpanet2 nodes`

use std::time::UNIX_EPOCH;

use arpanet_client::{ListedNode, StatusDetails};
use arpanet_core::Result;
use arpanet_core::discovery::MemberState;
use serde::Serialize;

use crate::context::CommandContext;
use crate::output::{or_dash, table};

/// A member or a stopped node.
#[derive(Debug, Serialize)]
pub(crate) struct NodeRow<'a> {
    #[serde(flatten)]
    node: &'a ListedNode,
    stopped: bool,
    /// Whether the node is alive, but does not reply over the overlay.
    disconnected: bool,
    /// When the node went down or stopped, in seconds since 1970, if the agent has seen that.
    down_since: Option<u64>,
    /// The same as a text, or a lower limit.
    #[serde(skip)]
    since: Option<String>,
}

impl NodeRow<'_> {
    pub(crate) fn is_in_service(&self) -> bool {
        self.node.state == MemberState::Alive && !self.node.drained && !self.disconnected
    }

    fn state(&self) -> String {
        let state = match (self.stopped, self.disconnected) {
            (true, _) => "stopped".to_owned(),
            (_, true) => format!("{}, disconnected", self.node.state),
            _ => self.node.state.to_string(),
        };
        match self.node.drained {
            true => format!("{state}, drained"),
            false => state,
        }
    }
}

pub(crate) async fn list(context: &CommandContext) -> Result<()> {
    let details = context.client()?.status_details().await?;
    context.print(rows(&details).as_slice(), render)
}

/// Returns all nodes, sorted by address.
pub(crate) fn rows(details: &StatusDetails) -> Vec<NodeRow<'_>> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let members = details.status.nodes.iter().map(|node| (node, false));
    let stopped = details.stopped_nodes.iter().map(|node| (node, true));
    let rows = members.chain(stopped).map(|(node, stopped)| {
        let downtime = details.downtimes_s.get(&node.address).copied();
        let at_least = details.uptime_s.filter(|_| node.state == MemberState::Down);
        NodeRow {
            node,
            stopped,
            disconnected: details.disconnected_nodes.contains(&node.address),
            down_since: downtime.map(|seconds| now.saturating_sub(seconds)),
            since: downtime
                .map(ago)
                .or(at_least.map(|seconds| format!("over {}", ago(seconds)))),
        }
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by_key(|row| row.node.address);
    rows
}

fn ago(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s ago"),
        120..7_200 => format!("{} min ago", seconds / 60),
        7_200..172_800 => format!("{} h ago", seconds / 3_600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}

pub(crate) fn render(rows: &[NodeRow<'_>]) -> String {
    table(
        &[
            "ADDRESS", "NAME", "ROLE", "STATE", "ENDPOINT", "RTT", "VERSION", "SINCE",
        ],
        rows.iter().map(|row| {
            let node = row.node;
            vec![
                node.address.to_string(),
                node.name.to_string(),
                node.role.to_string(),
                row.state(),
                or_dash(node.endpoint),
                or_dash(node.rtt_ms.map(|rtt| format!("{rtt:.2} ms"))),
                or_dash(node.version.as_ref()),
                or_dash(row.since.as_ref()),
            ]
        }),
    )
}
