//! `arpanet2 forget`

use arpanet_client::ListedNode;
use arpanet_core::Result;
use arpanet_core::cluster::RemovalReport;
use arpanet_core::discovery::MemberState;
use arpanet_core::roster::NodeRef;

use crate::context::CommandContext;
use crate::error_output::usage_error;
use crate::output::print_message;
use crate::{confirmation, node_lookup};

pub(crate) async fn run(
    context: &CommandContext,
    node: &NodeRef,
    is_confirmed: bool,
) -> Result<()> {
    let (address, client) = (
        node_lookup::resolve(context, node).await?,
        context.client()?,
    );
    let node = node_lookup::describe(node, address);
    let effect = confirmation::describe_data(&client, address, &node).await;
    // The agent refuses to remove a node that responds.
    let is_up = |it: &ListedNode| it.address == address && it.state == MemberState::Alive;
    let is_confirmed = is_confirmed || client.nodes().await?.iter().any(is_up);
    let answer = effect
        .as_deref()
        .filter(|_| !is_confirmed)
        .and_then(confirmation::ask);
    if answer == Some(false) {
        let hint = "bring the node back, or run arpanet2 forget --yes to continue without asking";
        return Err(usage_error(format!("{node} was not removed"), hint));
    }
    let report = client.forget(address).await?;
    if let Some(effect) = effect.filter(|_| answer.is_none()) {
        print_message(format!("warning: {effect}"));
    }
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
