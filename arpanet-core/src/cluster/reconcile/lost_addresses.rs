//! Reports the addresses of the containers of a failed host to the overlay, so that their clients do not wait for a timeout.

use std::collections::BTreeMap;

use super::report::ReconcileReport;
use crate::AppAddr;
use crate::cluster::node::NodeContext;
use crate::cluster::traffic::LostAddresses;
use crate::overlay::AddressLoss;

/// The lost addresses that the overlay has.
#[derive(Debug, Default)]
pub(super) struct AppliedLosses {
    lost: LostAddresses,
    /// `None` if that is unknown.
    installed: Option<BTreeMap<AppAddr, AddressLoss>>,
}

impl AppliedLosses {
    pub(crate) async fn reconcile(&mut self, node: &NodeContext, report: &mut ReconcileReport) {
        let (losses, is_waiting) = {
            let view = node.view();
            self.lost.update_phases(&view.members, &view.claims);
            self.lost.losses(&view.claims)
        };
        report.needs_retry |= is_waiting;
        if node.overlay.capabilities().redirects && self.installed.as_ref() != Some(&losses) {
            self.installed = None;
            let result = node.overlay.set_lost_addresses(&losses).await;
            self.installed = result.is_ok().then_some(losses);
            report.add_result(result);
        }
    }
}
