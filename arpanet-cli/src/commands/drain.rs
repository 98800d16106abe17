//! `arpanet2 drain` and `undrain`

use arpanet_core::Result;
use arpanet_core::roster::NodeRef;
use serde_json::json;

use crate::context::CommandContext;
use crate::node_lookup;

pub(crate) async fn run(context: &CommandContext, node: &NodeRef, drained: bool) -> Result<()> {
    let address = node_lookup::resolve(context, node).await?;
    let client = context.client()?;
    match drained {
        true => client.drain(address).await?,
        false => client.undrain(address).await?,
    }
    let node = node_lookup::describe(node, address);
    context.print(
        &json!({ "address": address, "drained": drained }),
        |_| match drained {
            true => format!(
                "node {node} is drained: its services leave DNS and ingress, and its containers keep running"
            ),
            false => format!("node {node} is not drained: its healthy services return to DNS and ingress"),
        },
    )
}
