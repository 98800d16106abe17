//! `arpanet2 nodes`, `addr` and `forget`

use arpanet_client::ListedNode;
use arpanet_core::{NodeAddr, Result};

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

pub(crate) fn addr(context: &CommandContext, node: NodeAddr) -> Result<()> {
    let addresses = [
        ("overlay", node.overlay().to_string()),
        ("docker", node.docker().to_string()),
        ("discovery", node.discovery().to_string()),
    ];
    let object = serde_json::Value::from_iter(addresses.clone());
    let rows = addresses.map(|(subnet, ip)| vec![subnet.to_owned(), ip]);
    context.print(&object, |_| table(&["SUBNET", "ADDRESS"], rows))
}

pub(crate) async fn forget(context: &CommandContext, node: NodeAddr) -> Result<()> {
    let removal = context.client()?.remove_node(node).await?;
    context.print(&removal, |removal| {
        let key = match removal.key_rotated {
            true => "the cluster key was rotated",
            false => {
                "the cluster key did not change, and the removed node has it: see rekey --help"
            }
        };
        format!(
            "{node} was removed, and {key}; with the password it can join again: see passwd --help"
        )
    })
}
