//! Publishes the roles of this node's members of groups, and resets the connections to former leaders.

use std::time::Duration;

use tokio::time::sleep;

use super::applied::AppliedContainers;
use super::report::ReconcileReport;
use super::writes::Replacement;
use crate::Result;
use crate::cluster::groups::{FormerLeaders, Reset, describe_members};
use crate::cluster::node::NodeContext;
use crate::cluster::records::record;

/// Time in which DNS gets the new leader, and a client that has just resolved the former one connects to it.
const RESET_DELAY: Duration = Duration::from_millis(100);

/// Derives the leaders from the latest checks and records.
pub(super) fn update_groups(node: &NodeContext, applied: &AppliedContainers) {
    let view = &mut *node.view();
    let local = describe_members(&view.traffic(), |name, addr| applied.has_lost(name, addr));
    let networks = &view.networks.table;
    let network_name = |net| Some(networks.default_at(net)?.name.as_str());
    if (view.groups).update(node.addr, local, &view.claims, network_name) {
        view.ingress.mark_changed();
    }
}

/// Must follow the reconciliation of ingress, so that a client reaches the new leader after its reset.
pub(super) async fn reconcile_groups(
    node: &NodeContext,
    applied: &mut AppliedContainers,
    former: &mut FormerLeaders,
    report: &mut ReconcileReport,
) {
    let (resets, is_waiting) = {
        let view = node.view();
        former.take_due(&view.groups, &view.claims)
    };
    report.needs_retry |= is_waiting;
    // Publishing can wait for a node that has just died.
    let (result, ()) = tokio::join!(
        reset_connections(node, former, resets),
        publish_members(node, applied, report)
    );
    report.add_result(result);
}

async fn publish_members(
    node: &NodeContext,
    applied: &mut AppliedContainers,
    report: &mut ReconcileReport,
) {
    if !node.discovery.capabilities().records {
        return;
    }
    // Until the engine has listed the containers, nothing checks them. So the records of an earlier process are retracted.
    let records = node.view().groups.local_records().clone();
    let mut writes = Replacement::default();
    report.add_result(writes.set_records(node, applied, record::MEMBER_PREFIX, &records));
    // A leader whose lowest address has changed must not count twice.
    writes.removals.send(node, applied, report).await;
    writes.additions.send(node, applied, report).await;
}

async fn reset_connections(
    node: &NodeContext,
    former: &mut FormerLeaders,
    resets: Vec<Reset>,
) -> Result<()> {
    if resets.is_empty() || !node.overlay.capabilities().redirects {
        return Ok(());
    }
    sleep(RESET_DELAY).await;
    let mut result = Ok(());
    for reset in resets {
        let Reset { servers, spared } = &reset;
        tracing::info!(?servers, "resetting the connections to a former leader");
        if let Err(error) = node.overlay.reset_connections(servers, spared).await {
            former.repeat(&reset);
            result = Err(error);
        }
    }
    result
}
