//! Applies the public ports to the overlay, and publishes those of this node's containers.

use std::collections::BTreeSet;
use std::mem::take;

use super::writes::send_together;
use super::{AppliedState, ReconcileReport};
use crate::cluster::node_view::NodeView;
use crate::cluster::{NodeInner, record};
use crate::ingress::{IngressPlan, LocalRecords};
use crate::overlay::AttachAddr;
use crate::{ContainerName, NodeAddr, Result};

/// The parts of ingress that the overlay and discovery have.
#[derive(Debug, Default)]
pub(super) struct AppliedIngress {
    plan: Option<IngressPlan>,
    records: LocalRecords,
    /// Whether the last reconciliation has applied everything.
    is_current: bool,
}

impl AppliedState {
    /// While the engine is not available, the attached containers keep their stored records.
    fn ingress_records(&self, view: &NodeView, node: NodeAddr) -> LocalRecords {
        if view.containers_known {
            return view.local_ingress(node, |name, addr| {
                let key = (name.clone(), AttachAddr::Application(addr));
                self.attached.get(&key).is_some_and(Option::is_some)
            });
        }
        let mut records = view.ingress.stored.clone();
        records.retain(|name, it| {
            self.attachments_of(name)
                .any(|(_, addr)| addr.ip(node) == it.ip)
        });
        records
    }
}

impl NodeInner {
    /// Changes the overlay first, so that a container is ready when other nodes learn of it.
    pub(super) async fn reconcile_ingress(
        &self,
        applied: &mut AppliedState,
        report: &mut ReconcileReport,
    ) {
        if !self.overlay.capabilities().ingress || !self.discovery.capabilities().records {
            return;
        }
        let plan = {
            let mut view = self.view();
            let records = applied.ingress_records(&view, self.addr);
            view.set_local_ingress(records);
            let stored = self.membership.update(
                |membership| membership.ingress == view.ingress.stored,
                |membership| membership.ingress = view.ingress.stored.clone(),
            );
            report.add_result(stored.map(drop));
            if !take(&mut view.records.ingress.has_changed) && applied.ingress.is_current {
                return;
            }
            view.plan_ingress(self.addr, self.overlay.capabilities().published_ports)
        };
        let applied = &mut applied.ingress;
        applied.is_current = false;
        let planned = self.apply_plan(applied, plan).await;
        let records = match planned {
            Ok(()) => self.view().ingress.local.clone(),
            Err(_) => self.view().ingress.failing_records(),
        };
        let published = self.publish_ingress(applied, records).await;
        let result = planned.and(published);
        let result = result.and(self.publish_ingress_problems().await);
        applied.is_current = result.is_ok();
        report.add_result(result);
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

    async fn publish_ingress(
        &self,
        applied: &mut AppliedIngress,
        records: LocalRecords,
    ) -> Result<()> {
        let key_of = |name: &ContainerName| format!("{}{name}", record::INGRESS_PREFIX);
        let mut stale: BTreeSet<String> = applied.records.keys().map(key_of).collect();
        let prefix = record::INGRESS_PREFIX;
        stale.extend(self.view().records.keys_of(self.addr, prefix).cloned());
        let mut writes = Vec::new();
        for (name, container) in &records {
            let key = key_of(name);
            stale.remove(&key);
            if applied.records.get(name) != Some(container) {
                applied.records.remove(name);
                let value = record::encode(container)?;
                writes.push(async move { self.discovery.publish(&key, value).await });
            }
        }
        (send_together(writes).await.into_iter()).try_for_each(|result| result.map(drop))?;
        applied.records = records;
        let retractions = stale.iter().map(|key| self.discovery.retract(key));
        send_together(retractions.collect())
            .await
            .into_iter()
            .collect()
    }
}
