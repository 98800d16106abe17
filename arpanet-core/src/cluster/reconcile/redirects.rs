//! Applies the redirects from former addresses to the overlay.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::applied::AppliedContainers;
use super::report::ReconcileReport;
use crate::NodeAddr;
use crate::cluster::node::{NodeContext, NodeView};
use crate::cluster::traffic::Redirects;

/// Time for which a starting node waits for the records of all members. The redirects of the previous process stay meanwhile.
const START_TIME: Duration = Duration::from_secs(5);

/// The redirects that the overlay has.
#[derive(Debug, Default)]
pub(super) struct AppliedRedirects {
    redirects: Redirects,
    /// Whether the overlay has got these redirects.
    pub(super) is_current: bool,
}

impl AppliedRedirects {
    pub(crate) async fn reconcile(
        &mut self,
        node: &NodeContext,
        containers: &mut AppliedContainers,
        report: &mut ReconcileReport,
    ) {
        if !node.overlay.capabilities().redirects {
            return;
        }
        let previous = {
            let view = &mut *node.view();
            let are_known = view.containers.are_known();
            if !self.is_current
                && (!are_known
                    || lacks_records(view)
                    || lacks_own_claims(view, node.addr, &containers.claims))
            {
                report.needs_retry |= are_known;
                return;
            }
            if !view.claims.take_redirect_change() && self.is_current {
                return;
            }
            let previous = self.redirects.targets();
            self.redirects.update(&view.claims, &view.networks);
            previous
        };
        let targets = self.redirects.targets();
        // A container that was attached after the last call lacks the redirects.
        let may_be_missing = containers.have_attachments_changed && !targets.is_empty();
        if self.is_current && targets == previous && !may_be_missing {
            return;
        }
        containers.have_attachments_changed = false;
        self.is_current = false;
        let result = node.overlay.set_redirects(&targets).await;
        self.is_current = result.is_ok();
        report.add_result(result);
    }
}

fn lacks_records(view: &NodeView) -> bool {
    view.members
        .uptime()
        .is_none_or(|uptime| uptime < START_TIME)
        && (view.members.roster().holders()).any(|it| view.records.node_record(it.node).is_none())
}

/// Whether the view lacks the `published` version of one of this node's claims. An older version can lack the former addresses.
fn lacks_own_claims(
    view: &NodeView,
    local_node: NodeAddr,
    published: &BTreeMap<String, Option<Bytes>>,
) -> bool {
    published.iter().any(|(key, value)| {
        let reported = view
            .records
            .get(local_node, key)
            .map(|record| &record.value);
        value.is_some() && reported != value.as_ref()
    })
}
