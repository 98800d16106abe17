//! Applies the public ports to the overlay, and publishes those of this node's containers.

use super::applied::{AppliedContainers, ContainerPass};
use super::groups::update_groups;
use super::ingress_monitor::publish_ingress_problems;
use super::report::ReconcileReport;
use super::writes::Replacement;
use crate::cluster::node::NodeView;
use crate::cluster::records::record;
use crate::ingress::{IngressPlan, LocalRecords};
use crate::overlay::AttachAddr;
use crate::{NodeAddr, Result};

/// While the engine is not available, the attached containers keep their stored records.
fn desired_ingress(applied: &AppliedContainers, view: &NodeView, node: NodeAddr) -> LocalRecords {
    if view.containers.are_known() {
        return view
            .ingress
            .describe_containers(&view.traffic(), |name, addr| {
                let key = (name.clone(), AttachAddr::Application(addr));
                applied.attached.get(&key).is_some_and(Option::is_some)
            });
    }
    let mut records = view.ingress.stored_records().clone();
    // A crash during a handover can leave a link and its record under different names.
    records.retain(|name, record| {
        applied.attached.keys().any(|(attached, addr)| {
            addr.ip(node) == record.ip && attached.replica() == name.replica()
        })
    });
    records
}

impl ContainerPass<'_> {
    /// Changes the overlay first, so that a container is ready when other nodes learn of it.
    ///
    /// Also sends the caller's `writes`, so that they can share datagrams with the records of ingress.
    pub(super) async fn reconcile_ingress(
        &mut self,
        report: &mut ReconcileReport,
        mut writes: Replacement,
    ) {
        update_groups(self.node, self.applied);
        let mut result = None;
        if let Some(plan) = self.changed_plan(report) {
            self.applied.is_ingress_current = false;
            let planned = self.apply_plan(plan).await;
            let records = match planned {
                Ok(()) => self.node.view().ingress.local_records().clone(),
                Err(_) => self.node.view().ingress.failing_records(),
            };
            let added =
                writes.set_records(self.node, self.applied, record::INGRESS_PREFIX, &records);
            result = Some(planned.and(added));
        }
        let are_added = self.write(writes.additions, report).await;
        let are_removed = self.write(writes.removals, report).await;
        if let Some(result) = result {
            let result = result.and(publish_ingress_problems(self.node).await);
            self.applied.is_ingress_current = are_added && are_removed && result.is_ok();
            report.add_result(result);
        }
    }

    /// Updates the records of this node's containers. Returns `None` if nothing has changed since everything was applied.
    fn changed_plan(&self, report: &mut ReconcileReport) -> Option<IngressPlan> {
        if !self.node.overlay.capabilities().ingress || !self.node.discovery.capabilities().records
        {
            return None;
        }
        let view = &mut *self.node.view();
        let records = desired_ingress(self.applied, view, self.node.addr);
        view.ingress.set_local(records, &view.containers);
        let stored = self.node.membership.update(
            |membership| membership.ingress == *view.ingress.stored_records(),
            |membership| membership.ingress = view.ingress.stored_records().clone(),
        );
        report.add_result(stored.map(drop));
        (view.ingress.take_change() || !self.applied.is_ingress_current).then(|| {
            let is_closed = view.drain(self.node.addr).closes_ingress;
            let can_publish = self.node.overlay.capabilities().published_ports;
            view.ingress.plan(
                self.node.addr,
                &view.members,
                &view.claims,
                &view.groups,
                is_closed,
                can_publish,
            )
        })
    }

    async fn apply_plan(&mut self, plan: IngressPlan) -> Result<()> {
        if self.applied.ingress_plan.as_ref() != Some(&plan) {
            self.applied.ingress_plan = None;
            self.accepts_ports.send_replace(!plan.ports.is_empty());
            let result = self.node.overlay.set_ingress(&plan).await;
            result.map_err(|error| error.context("could not set up ingress"))?;
            self.applied.ingress_plan = Some(plan);
        }
        Ok(())
    }
}
