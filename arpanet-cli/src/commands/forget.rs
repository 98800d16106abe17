//! `arpanet2 forget`

use arpanet_core::Result;
use arpanet_core::cluster::RemovalReport;
use arpanet_core::roster::NodeRef;

use crate::context::CommandContext;
use crate::node_lookup;

pub(crate) async fn run(context: &CommandContext, node: &NodeRef) -> Result<()> {
    let address = node_lookup::resolve(context, node).await?;
    let report = context.client()?.forget(address).await?;
    let node = node_lookup::describe(node, address);
    context.print(&report, |report| render(&node, report))
}

fn render(node: &str, report: &RemovalReport) -> String {
    if report.already_removed {
        return format!("{node} was removed before, so nothing has changed");
    }
    let key = match (report.key_rotated, report.rotation_pending) {
        (true, _) => "the cluster key was rotated",
        (_, true) => "the cluster key has not changed yet: arpanet2 status shows when it does",
        _ => "the cluster key did not change, and the removed node has it: see rekey --help",
    };
    format!(
        "{node} was removed, and {key}; it can join again with the password, unless you run arpanet2 passwd"
    )
}
