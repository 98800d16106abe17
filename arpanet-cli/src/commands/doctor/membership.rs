//! Checks whether the node is still a member of its cluster, and whether the cluster has enough servers.

use super::Finding;
use crate::context::CommandContext;

const CHECK: &str = "membership";

pub(super) async fn findings(context: &CommandContext) -> Vec<Finding> {
    // Another check reports a missing agent.
    let Ok(problems) = async { context.client()?.membership_problems().await }.await else {
        return Vec::new();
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
