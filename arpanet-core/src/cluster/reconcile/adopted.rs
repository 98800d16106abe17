//! Containers adopted from an earlier process of this node, while the container engine is not available.
//!
//! Containers survive a restart of the agent. Until the engine has listed them, their addresses stay attached and claimed,
//! and their services stay registered. Containers do not survive a reboot, so their instances are then removed at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::task::JoinSet;

use super::applied::{Attachments, ContainerPass};
use super::report::ReconcileReport;
use super::writes::{Subject, Writes};
use crate::cluster::containers::{active_namespace, attach_addrs};
use crate::cluster::traffic::{container_of, is_instance_of};
use crate::discovery::{Health, Instance, REBOOT_KEY, Selector};
use crate::overlay::{AttachAddr, Attachment};
use crate::task::JoinSetExt;
use crate::watch::Change;
use crate::{InstanceId, NodeAddr, Result};

/// Returns the instances that the attached containers provide.
fn adopted_instances(
    instances: BTreeMap<InstanceId, Instance>,
    local_node: NodeAddr,
    attached: &Attachments,
) -> Vec<Instance> {
    let instances = instances.into_values();
    instances
        .filter(|instance| instance.node == local_node && instance.health != Health::Suspended)
        .filter(|instance| {
            let mut attached = attached.iter();
            attached.any(|(container, addr)| {
                is_instance_of(local_node, container, addr.ip(local_node), instance)
            })
        })
        .collect()
}

impl ContainerPass<'_> {
    /// Applies the renamings that the earlier process has missed, for example in a deploy.
    ///
    /// A renamed container would otherwise count as new. Its link would go down for a moment, and its health would begin as starting.
    pub(super) async fn rename_adopted(&mut self, report: &mut ReconcileReport) {
        let mut needed: Vec<Attachment> = Vec::new();
        for container in self.node.view().containers.values() {
            if let Some(namespace) = active_namespace(container) {
                let attach =
                    |addr| Attachment::new(container.name.clone(), namespace.clone(), addr);
                needed.extend(attach_addrs(&container.spec).map(attach));
            }
        }
        for key in self.applied.adopted_attachments() {
            if let Some(attachment) = self.find_renaming(&key, None, &needed) {
                report.add_result(self.reattach_address(&key.0, attachment).await);
            }
        }
    }

    /// Publishes the claims and instances of attached containers again.
    ///
    /// Other nodes need the claims to route packets, and discovery removes instances that are not renewed.
    pub(super) async fn republish_adopted(&mut self, report: &mut ReconcileReport) {
        let attached = self.applied.adopted_attachments();
        if attached.is_empty() {
            return;
        }
        if !self.applied.adopted_instances_registered {
            let result = self.register_adopted_instances(&attached, report).await;
            report.add_result(result);
        }
        if !self.node.discovery.capabilities().records {
            return;
        }
        let mut writes = Writes::default();
        for (_, addr) in attached {
            let AttachAddr::Application(addr) = addr else {
                continue;
            };
            let claim = self.node.view().host_claims().adopted_claim(addr);
            if let Some(claim) = claim {
                writes.add_claim(self.node, self.applied, report, &claim, Subject::Other);
            }
        }
        self.write(writes, report).await;
    }

    /// Removes the instances of the containers that have ended in a reboot. The engine can need minutes to list them.
    pub(super) async fn remove_instances_after_reboot(
        &mut self,
        report: &mut ReconcileReport,
    ) -> Result<()> {
        if !self.node.view().has_rebooted {
            return Ok(());
        }
        let Some(mut earlier) = self.catalog_instances().await? else {
            return Ok(());
        };
        earlier.retain(|id, instance| {
            container_of(self.node.addr, instance).is_some()
                && !self.applied.instances.contains_key(id)
        });
        if self
            .write(Writes::removing(earlier.keys(), []), report)
            .await
        {
            if self.node.discovery.capabilities().records {
                self.node.discovery.retract(REBOOT_KEY).await?;
            }
            self.node.view().has_rebooted = false;
        }
        Ok(())
    }

    /// Returns `None` if the catalog has not started yet. Its start then wakes the reconciler.
    async fn catalog_instances(&mut self) -> Result<Option<BTreeMap<InstanceId, Instance>>> {
        let mut watch = self.node.discovery.watch(Selector::All).await?;
        let instances = match watch.try_next() {
            Some(Some(Change::Snapshot(instances))) => instances,
            _ => BTreeMap::new(),
        };
        if watch.try_next() == Some(Some(Change::Stale)) {
            // After its start, the catalog removes old instances within seconds.
            let wake_reconciler = Arc::clone(&self.node.wake_reconciler);
            self.applied.catalog_wait = JoinSet::new();
            self.applied.catalog_wait.spawn_boxed(async move {
                while !matches!(watch.next().await, None | Some(Change::Fresh)) {}
                wake_reconciler.notify_one();
            });
            return Ok(None);
        }
        Ok(Some(instances))
    }

    async fn register_adopted_instances(
        &mut self,
        attached: &Attachments,
        report: &mut ReconcileReport,
    ) -> Result<()> {
        let Some(instances) = self.catalog_instances().await? else {
            return Ok(());
        };
        let mut writes = Writes::default();
        for instance in adopted_instances(instances, self.node.addr, attached) {
            writes.register(self.applied, instance, Subject::Other);
        }
        self.applied.adopted_instances_registered = self.write(writes, report).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attached(name: &str, addr: &str) -> Attachments {
        let addr = AttachAddr::Application(addr.parse().unwrap());
        [(name.parse().unwrap(), addr)].into()
    }

    #[test]
    fn adopts_only_instances_of_attached_containers() {
        let local_node: NodeAddr = "0.2".parse().unwrap();
        let instance = |id: &str, ip: &str, health| {
            let node = id.split(':').next().unwrap().parse().unwrap();
            let ip = ip.parse().unwrap();
            let instance = Instance::new(id.parse().unwrap(), "web".parse().unwrap(), ip, 80, node);
            (instance.id.clone(), instance.health(health))
        };
        let instances = [
            instance("0.2:w1.next-00000001:10.1.0.5", "10.1.0.5", Health::Passing),
            instance("0.2:w1:10.1.0.5", "10.1.0.5", Health::Critical),
            instance("0.2:w1:10.1.0.5:shop", "10.1.0.5", Health::Passing),
            instance("0.2:w1:10.1.0.5:svc", "10.1.0.5", Health::Passing),
            // Instances of another container, another address and another node, a manually registered one, and a suspended
            // one.
            instance("0.2:w2:10.1.0.6", "10.1.0.6", Health::Passing),
            instance("0.2:w1:10.1.0.55", "10.1.0.55", Health::Passing),
            instance("0.3:w1:10.1.0.5", "10.1.0.5", Health::Passing),
            instance("0.2:mine", "10.1.0.5", Health::Passing),
            instance("0.2:w1:10.1.0.5:old", "10.1.0.5", Health::Suspended),
        ];
        let adopted =
            adopted_instances(instances.into(), local_node, &attached("w1", "10.1.0.5/16"));
        let adopted: Vec<&str> = adopted
            .iter()
            .map(|instance| instance.id.as_str())
            .collect();
        assert_eq!(
            adopted,
            [
                "0.2:w1.next-00000001:10.1.0.5",
                "0.2:w1:10.1.0.5",
                "0.2:w1:10.1.0.5:shop",
                "0.2:w1:10.1.0.5:svc"
            ]
        );
    }
}
