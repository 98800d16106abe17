//! Leads the clients that have resolved the address of a replaced container to its successor.

use std::collections::BTreeMap;
use std::mem::take;
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{AppliedState, ReconcileReport};
use crate::cluster::NodeInner;
use crate::cluster::ipam::is_reservation;
use crate::cluster::node_view::NodeView;
use crate::replacement::Suffix;
use crate::{AppAddr, Claim, NodeAddr};

/// Time for which a redirect outlasts its claim. The claims of a restarting agent can be missing for some seconds.
const LINGER_TIME: Duration = Duration::from_secs(30);
/// Time for which a starting node waits for the records of all members. The redirects of the previous process stay meanwhile.
const START_TIME: Duration = Duration::from_secs(5);

/// The redirects that the overlay has.
#[derive(Debug, Default)]
pub(super) struct AppliedRedirects {
    /// By the former address, the target, and since when its claim is missing.
    entries: BTreeMap<Ipv4Addr, (Claim, Option<Instant>)>,
    /// The redirects that all attached containers have. `None` after a change of the attachments.
    pub(super) installed: Option<BTreeMap<Ipv4Addr, AppAddr>>,
    is_current: bool,
}

impl NodeView {
    /// Whether no container has an address, except one that the target replaces or is replaced by.
    fn is_redirectable(&self, ip: Ipv4Addr, target: &Claim) -> bool {
        let name = Suffix::split(target.container.as_str()).0;
        self.records.current_claims(ip).all(|claim| {
            let (other, suffix) = Suffix::split(claim.container.as_str());
            is_reservation(claim.node, claim) || (suffix.is_some() && other == name)
        })
    }

    /// Returns the claim that now holds the address of a target. The reservation from which the target got it does not count, although
    /// it has the same logical time, and can win by its name.
    fn container_at_address_of(&self, target: &Claim) -> Option<&Claim> {
        let is_own_reservation = |claim: &Claim| {
            is_reservation(target.node, claim) && claim.logical_time == target.logical_time
        };
        (self.records.current_claims(target.addr.ip()))
            .filter(|claim| !is_own_reservation(claim))
            .min_by(|a, b| a.cmp_precedence(b))
    }

    fn lacks_records(&self) -> bool {
        self.started_at.is_none_or(|at| at.elapsed() < START_TIME)
            && (self.roster.holders()).any(|it| self.records.node_record(it.node).is_none())
    }

    /// Whether the view lacks the `published` version of one of this node's claims. An older version can lack the former addresses.
    fn lacks_own_claims(
        &self,
        local_node: NodeAddr,
        published: &BTreeMap<String, Option<Bytes>>,
    ) -> bool {
        published.iter().any(|(key, value)| {
            let reported = self
                .records
                .get(local_node, key)
                .map(|record| &record.value);
            value.is_some() && reported != value.as_ref()
        })
    }
}

impl NodeInner {
    /// Whether the overlay has not got the current redirects.
    pub(in crate::cluster) async fn lacks_redirects(&self) -> bool {
        self.runtime.is_some()
            && self.overlay.capabilities().redirects
            && !self.applied.lock().await.redirects.is_current
    }

    pub(super) async fn reconcile_redirects(
        &self,
        applied: &mut AppliedState,
        report: &mut ReconcileReport,
    ) {
        if !self.overlay.capabilities().redirects {
            return;
        }
        let (claims, applied) = (&applied.claims, &mut applied.redirects);
        let was_empty = applied.entries.is_empty();
        {
            let view = &mut *self.view();
            if !applied.is_current
                && (!view.containers_known
                    || view.lacks_records()
                    || view.lacks_own_claims(self.addr, claims))
            {
                report.needs_retry |= view.containers_known;
                return;
            }
            if !take(&mut view.records.changes.redirects) && applied.is_current {
                return;
            }
            for (_, missing_since) in applied.entries.values_mut() {
                missing_since.get_or_insert_with(Instant::now);
            }
            for claim in view.records.claims_with_former_addresses() {
                let former = claim.former_addresses.iter().copied();
                let former = former
                    .filter(|ip| !view.is_foreign(claim) && claim.addr.as_ipnet().contains(ip));
                (applied.entries).extend(former.map(|ip| (ip, (claim.clone(), None))));
            }
            applied.entries.retain(|ip, (target, missing_since)| {
                let stays = |since: Instant| match view.container_at_address_of(target) {
                    None => since.elapsed() < LINGER_TIME,
                    // Until a restarted agent has listed its containers, their claims lack the former addresses.
                    Some(holder) => holder.cmp_precedence(target).is_eq(),
                };
                missing_since.is_none_or(stays)
                    && !view.records.is_of_hidden(target)
                    && view.is_redirectable(*ip, target)
            });
        }
        if applied.is_current && was_empty && applied.entries.is_empty() {
            return;
        }
        let entries = applied.entries.iter().map(|(ip, it)| (*ip, it.0.addr));
        let redirects: BTreeMap<Ipv4Addr, AppAddr> = entries.collect();
        if applied.is_current && applied.installed.as_ref() == Some(&redirects) {
            return;
        }
        applied.is_current = false;
        let result = self.overlay.set_redirects(&redirects).await;
        applied.is_current = result.is_ok();
        applied.installed = Some(redirects);
        report.add_result(result);
    }
}
