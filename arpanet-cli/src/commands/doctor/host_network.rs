//! Checks of the host's addresses, routes and rules.

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::{Namespace, UndoLog};
use arpanet_node::host;
use itertools::Itertools;

use super::Finding;
use crate::context::CommandContext;

/// Links of arpanet2, which do not conflict with its addresses.
const ARPANET_LINKS: &[&str] = &["arpanet0"];

pub(super) async fn findings(context: &CommandContext) -> Result<Vec<Finding>> {
    let mut findings = check_addresses(context).await?;
    findings.extend(check_host_network(context).await?);
    Ok(findings)
}

async fn check_addresses(context: &CommandContext) -> Result<Vec<Finding>> {
    let netlink = Namespace::current()?.netlink()?;
    let conflicts = netlink
        .preflight(
            &context.config.networks,
            &host::host_resolvers(),
            ARPANET_LINKS,
        )
        .await?;
    if conflicts.is_empty() {
        return Ok(vec![Finding::pass(
            "addresses",
            "no address, route or resolver of this host conflicts with arpanet2",
        )]);
    }
    let findings = conflicts
        .into_iter()
        .map(|conflict| Finding::from_error("addresses", &Error::from(conflict)));
    Ok(findings.collect())
}

/// Checks whether the links, addresses, routes and rules of the node still exist. Returns `None` if there is no node.
async fn check_host_network(context: &CommandContext) -> Result<Option<Finding>> {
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
