//! Checks whether the other nodes and the service catalog are reachable.

use arpanet_client::problems::ProblemKind;

use super::Finding;
use crate::commands::status::problems;
use crate::context::CommandContext;
use crate::output::printable;

const CHECK: &str = "cluster";

/// Needs a running agent. Stopped nodes and unhealthy services are notes, because the network works.
pub(super) async fn findings(context: &CommandContext) -> Vec<Finding> {
    let fetch = async { problems::fetch(&context.client()?).await };
    let mut problems = match fetch.await {
        Ok((_, problems, _)) => problems,
        Err(error) => return vec![Finding::from_error(CHECK, &error)],
    };
    if problems.is_empty() {
        let message = "all nodes are reachable, and no service is failing";
        return vec![Finding::pass(CHECK, message)];
    }
    // The check of the membership reports it.
    problems.retain(|problem| problem.kind != ProblemKind::Removed);
    let findings = problems::summarize(&problems, false)
        .into_iter()
        .map(|(problem, line)| {
            let (message, hint) = (printable(&line), printable(&problem.hint));
            match problem.kind {
                ProblemKind::NodesDown
                | ProblemKind::NodesDisconnected
                | ProblemKind::CatalogStale
                | ProblemKind::EngineFailing
                | ProblemKind::Duplicate => Finding::fail(CHECK, message, hint),
                _ => Finding::note(CHECK, message, hint),
            }
        });
    findings.collect()
}
