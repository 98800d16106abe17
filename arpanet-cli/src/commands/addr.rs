//! `arpanet2 addr`

use arpanet_core::Result;
use arpanet_core::roster::NodeRef;

use crate::context::CommandContext;
use crate::node_lookup;
use crate::output::table;

pub(crate) async fn run(context: &CommandContext, node: &NodeRef) -> Result<()> {
    let node = node_lookup::resolve(context, node).await?;
    let addresses = [
        ("overlay", node.overlay().to_string()),
        ("docker", node.docker().to_string()),
        ("discovery", node.discovery().to_string()),
    ];
    let object = serde_json::Value::from_iter(addresses.clone());
    let rows = addresses.map(|(subnet, ip)| vec![subnet.to_owned(), ip]);
    context.print(&object, |_| table(&["SUBNET", "ADDRESS"], rows))
}
