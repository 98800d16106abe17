//! Checks of the host's addresses, routes and rules.

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::{Namespace, UndoLog};
use arpanet_node::host;
use itertools::Itertools;

use super::Finding;
use crate::context::CommandContext;

/// Links of arpanet2, which do not conflict with its addresses.
const ARPANET_LINKS: &[&str] = &["arpanet0"];

pub(super) async fn check_addresses(context: &CommandContext) -> Result<Vec<Finding>> {
    // Only a running agent knows which addresses the cluster uses.
    let problems: Vec<Error> = match context.client()?.host_problems().await {
        Ok(reports) => reports.into_iter().map(Error::from).collect(),
        Err(_) => {
            let netlink = Namespace::current()?.netlink()?;
            let (networks, resolvers) = (&context.config.networks, host::host_resolvers());
            let conflicts = netlink
                .preflight(networks, &resolvers, ARPANET_LINKS)
                .await?;
            conflicts.into_iter().map(Error::from).collect()
        }
    };
    let to_finding = |problem: &Error| match problem.kind() {
        ErrorKind::Conflict => Finding::from_error("addresses", problem),
        ErrorKind::Unavailable => Finding::from_error("routing", problem),
        _ => Finding::note(
            "routing",
            problem.to_string(),
            problem.hint().unwrap_or_default(),
        ),
    };
    let mut findings: Vec<Finding> = problems.iter().map(to_finding).collect();
    if findings.iter().all(|finding| finding.ok) {
        let message = "no address, route or resolver of this host conflicts with arpanet2";
        findings.insert(0, Finding::pass("addresses", message));
    }
    Ok(findings)
}

/// Checks whether the links, addresses, routes and rules of the node still exist. Returns `None` if there is no node.
pub(super) async fn check_host_network(context: &CommandContext) -> Result<Option<Finding>> {
    let mut changes = match UndoLog::read(context.paths().undo_log()) {
        // `check_root` reports it.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
        changes => changes?,
    };
    if changes.is_empty() {
        return Ok(None);
    }
    let host = Namespace::current()?.netlink()?.snapshot().await?;
    changes.retain(|change| host.lacks(change));
    Ok(Some(match changes.is_empty() {
        true => Finding::pass(
            "network",
            "all links, addresses, routes and rules of the node exist",
        ),
        false => Finding::fail(
            "network",
            format!("this host lacks {}", changes.iter().join(", ")),
            "a running agent restores them within a second, and arpanet2 start does too; find the program that removes them",
        ),
    }))
}
