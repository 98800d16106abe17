//! Checks whether the node is still a member of its cluster, and whether the cluster has enough servers.

use arpanet_node::state_files::NodeState;

use super::Finding;
use crate::context::CommandContext;

const CHECK: &str = "membership";

pub(super) async fn findings(context: &CommandContext) -> Vec<Finding> {
    let Ok(problems) = async { context.client()?.membership_problems().await }.await else {
        return Vec::from_iter(check_stored_state(context));
    };
    if problems.is_empty() {
        let message = "this node is a member of its cluster, which has a running server";
        return vec![Finding::pass(CHECK, message)];
    }
    let findings = problems
        .into_iter()
        .map(|problem| match problem.kind.is_failure() {
            true => Finding::fail(CHECK, problem.message, problem.hint),
            false => Finding::note(CHECK, problem.message, problem.hint),
        });
    findings.collect()
}

/// Finds a removal without an agent, whose start fails when it learns of the removal.
fn check_stored_state(context: &CommandContext) -> Option<Finding> {
    let paths = context.paths();
    let state = NodeState::read(&paths).ok()??;
    let node = state.membership.local_node.node;
    let message = format!("{node} was removed from its cluster");
    let hint = "arpanet2 rejoin joins the cluster again, and keeps the containers";
    let is_removed = state.is_removed(&paths);
    is_removed.then(|| Finding::fail(CHECK, message, hint))
}
