//! `arpanet2 nodes`

use arpanet_client::ListedNode;
use arpanet_core::Result;

use crate::context::CommandContext;
use crate::output::{or_dash, table};

pub(crate) async fn list(context: &CommandContext) -> Result<()> {
    let nodes = context.client()?.nodes().await?;
    context.print(&nodes, |nodes| render(nodes))
}

pub(crate) fn render(nodes: &[ListedNode]) -> String {
    table(
        &[
            "ADDRESS", "NAME", "ROLE", "STATE", "ENDPOINT", "RTT", "VERSION",
        ],
        nodes.iter().map(|node| {
            vec![
                node.address.to_string(),
                node.name.to_string(),
                node.role.to_string(),
                match node.drained {
                    true => format!("{}, drained", node.state),
                    false => node.state.to_string(),
                },
                or_dash(node.endpoint),
                or_dash(node.rtt_ms.map(|rtt| format!("{rtt:.2} ms"))),
                or_dash(node.version.clone()),
            ]
        }),
    )
}
