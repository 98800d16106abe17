//! `arpanet2 status`

use std::fmt::Write;

use arpanet_core::Result;

use super::{nodes, services};
use crate::context::CommandContext;

pub(crate) async fn run(context: &CommandContext) -> Result<()> {
    let status = context.client()?.status().await?;
    context.print(&status, |status| {
        let tunnel = status.stack.tunnel.as_ref();
        let tunnel = tunnel.map_or_else(String::new, |kind| format!(" ({kind})"));
        let mut text = format!(
            "node {} ({}), {}, cluster {}, key {}
stack {}{tunnel} + {} + {}, DNS by {}, version {}

{}

{}",
            status.node.address,
            status.node.name,
            status.node.role,
            status.cluster,
            status.key,
            status.stack.overlay,
            status.stack.discovery,
            status.stack.runtime,
            status.stack.dns,
            status.version,
            nodes::render(&status.nodes),
            services::render(&status.services),
        );
        if !status.connections.is_empty() {
            let _ = write!(
                text,
                "\n\nWEAVE CONNECTIONS\n{}",
                status.connections.join("\n")
            );
        }
        if status.stale {
            text.push_str(
                "\n\nthe service catalog is unreachable, so the list of services can be outdated",
            );
        }
        for subnet in &status.hidden {
            let _ = write!(
                text,
                "\n\nthe {subnet} address of this node is closed; arpanet2 expose {subnet} opens it"
            );
        }
        for advice in &status.advice {
            text.push_str("\n\nadvice: ");
            text.push_str(advice);
        }
        text
    })
}
