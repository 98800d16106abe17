//! Applies the public ports to the overlay, and publishes those of this node's containers.

use std::collections::BTreeSet;
use std::mem::take;

use super::writes::Replacement;
use super::{AppliedState, ReconcileReport};
use crate::cluster::node_view::NodeView;
use crate::cluster::{NodeInner, record};
use crate::ingress::{IngressPlan, LocalRecords};
use crate::overlay::AttachAddr;
use crate::replacement::is_same_replica;
use crate::{NodeAddr, Result};

/// The part of ingress that the overlay has.
#[derive(Debug, Default)]
pub(super) struct AppliedIngress {
    plan: Option<IngressPlan>,
    /// Whether the last reconciliation has applied everything.
    is_current: bool,
}

impl AppliedState {
    /// While the engine is not available, the attached containers keep their stored records.
    fn desired_ingress(&self, view: &NodeView, node: NodeAddr) -> LocalRecords {
        if view.containers_known {
            return view.local_ingress(node, |name, addr| {
                let key = (name.clone(), AttachAddr::Application(addr));
                self.attached.get(&key).is_some_and(Option::is_some)
            });
        }
        let mut records = view.ingress.stored.clone();
        // A crash during a handover can leave a link and its record with different suffixes.
        records.retain(|name, record| {
            self.attached.keys().any(|(attached, addr)| {
                addr.ip(node) == record.ip && is_same_replica(attached.as_str(), name.as_str())
            })
        });
        records
    }
}

impl NodeInner {
    /// Changes the overlay first, so that a container is ready when other nodes learn of it.
    ///
    /// Also sends the caller's `writes`, so that they can share datagrams with the records of ingress.
    pub(super) async fn reconcile_ingress(
        &self,
        applied: &mut AppliedState,
        report: &mut ReconcileReport,
        mut writes: Replacement,
    ) {
        let mut result = None;
        if let Some(plan) = self.changed_plan(applied, report) {
            applied.ingress.is_current = false;
            let planned = self.apply_plan(&mut applied.ingress, plan).await;
            let records = match planned {
                Ok(()) => self.view().ingress.local.clone(),
                Err(_) => self.view().ingress.failing_records(),
            };
            result = Some(planned.and(self.add_ingress_records(&mut writes, applied, &records)));
        }
        let are_added = self.write(writes.additions, applied, report).await;
        let are_removed = self.write(writes.removals, applied, report).await;
        if let Some(result) = result {
            let result = result.and(self.publish_ingress_problems().await);
            applied.ingress.is_current = are_added && are_removed && result.is_ok();
            report.add_result(result);
        }
    }

    /// Updates the records of this node's containers. Returns `None` if nothing has changed since everything was applied.
    fn changed_plan(
        &self,
        applied: &AppliedState,
        report: &mut ReconcileReport,
    ) -> Option<IngressPlan> {
        if !self.overlay.capabilities().ingress || !self.discovery.capabilities().records {
            return None;
        }
        let mut view = self.view();
        let records = applied.desired_ingress(&view, self.addr);
        view.set_local_ingress(records);
        let stored = self.membership.update(
            |membership| membership.ingress == view.ingress.stored,
            |membership| membership.ingress = view.ingress.stored.clone(),
        );
        report.add_result(stored.map(drop));
        (take(&mut view.records.ingress.has_changed) || !applied.ingress.is_current)
            .then(|| view.plan_ingress(self.addr, self.overlay.capabilities().published_ports))
    }

    async fn apply_plan(&self, applied: &mut AppliedIngress, plan: IngressPlan) -> Result<()> {
        if applied.plan.as_ref() != Some(&plan) {
            applied.plan = None;
            self.accepts_ports.send_replace(!plan.ports.is_empty());
            let result = self.overlay.set_ingress(&plan).await;
            result.map_err(|error| error.context("could not set up ingress"))?;
            applied.plan = Some(plan);
        }
        Ok(())
    }

    fn add_ingress_records(
        &self,
        writes: &mut Replacement,
        applied: &mut AppliedState,
        records: &LocalRecords,
    ) -> Result<()> {
        let prefix = record::INGRESS_PREFIX;
        let mut stale = BTreeSet::from_iter(applied.ingress_records.keys().cloned());
        stale.extend(self.view().records.keys_of(self.addr, prefix).cloned());
        for (name, container) in records {
            let (key, value) = (format!("{prefix}{name}"), record::encode(container)?);
            stale.remove(&key);
            writes.additions.set_ingress(applied, key, Some(value));
        }
        for key in stale {
            writes.removals.set_ingress(applied, key, None);
        }
        Ok(())
    }
}
