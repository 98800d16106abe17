//! Reconciles the containers of this host: claims, attached addresses, DNS servers and registered instances.

use std::collections::BTreeSet;
use std::mem::take;

use super::applied::ContainerPass;
use super::report::ReconcileReport;
use super::resolvers::ResolverTarget;
use super::scope::ReconcileScope;
use super::writes::{Replacement, Subject, Writes};
use crate::cluster::node::NodeContext;
use crate::cluster::traffic::DesiredContainer;
use crate::overlay::AttachAddr;
use crate::runtime::{Container, ContainerState};
use crate::{ContainerName, InstanceId, Result};

impl ContainerPass<'_> {
    pub(super) async fn reconcile_containers(&mut self, report: &mut ReconcileReport) {
        if let Err(error) = self.load_attachments().await {
            report.other_errors.push(error);
            let registrations = self.node.view().registrations.changed().clone();
            return self.apply_registrations(registrations, report).await;
        }
        let removal = self.remove_instances_after_reboot(report).await;
        report.add_result(removal);
        let containers_known = !self.node.lacks_containers();
        if !containers_known {
            self.republish_adopted(report).await;
        } else if !std::mem::replace(&mut self.applied.containers_were_known, true) {
            self.rename_adopted(report).await;
            let names = self.node.view().containers.keys().cloned().collect();
            self.update_monitored_containers(&names);
            self.checks.wait_for_first_results().await;
        }
        self.remove_failed_containers(report).await;
        let scope = ReconcileScope::take(self.node, self.applied, self.resolvers);
        self.release_stale(&scope, containers_known, report).await;
        self.apply_desired(&scope, containers_known, report).await;
        let refusals = self.node.view().host_claims().take_refusal_events();
        refusals.into_iter().for_each(|event| self.node.emit(event));
        report.needs_retry |= {
            let view = self.node.view();
            view.local_claims.is_waiting() || !view.returning.is_empty()
        };
        report.add_result(self.publish_plugins().await);
        self.update_monitored_containers(&scope.names);
        self.report_health_changes(&scope.names);
        if containers_known {
            self.restore_stale_resolvers(&scope.names, &scope.desired, report);
        }
        self.apply_registrations(scope.registrations, report).await;
        self.applied.containers_current = containers_known && report.is_ok();
    }

    /// Claims and attaches addresses, and registers instances. What they replace is removed last.
    async fn apply_desired(
        &mut self,
        scope: &ReconcileScope,
        containers_known: bool,
        report: &mut ReconcileReport,
    ) {
        let mut additions = Writes::default();
        for claim in scope.reservations.values() {
            let subject = Subject::Reservation(claim.addr);
            additions.add_claim(self.node, self.applied, report, claim, subject);
        }
        for claim in scope.desired.iter().flat_map(|it| it.claims.values()) {
            let subject = Subject::Container(claim.container.clone());
            additions.add_claim(self.node, self.applied, report, claim, subject);
        }
        // Another node can have claimed a new address first, and all nodes need its route before DNS returns it.
        if !scope.desired.iter().all(|it| self.applied.may_attach(it)) {
            self.write(take(&mut additions), report).await;
        }
        for container in &scope.desired {
            if self.applied.may_attach(container) {
                let result = self.apply_container(container, &mut additions).await;
                let failure = result.err().map(|error| (container.name.clone(), error));
                report.container_errors.extend(failure);
            }
        }
        let renamed = scope.renamed_instances.iter().filter(|_| containers_known);
        let removals = Writes::removing(renamed, &scope.replaced_claims);
        // The addresses have their routes now, so the records of ingress can be sent together with the other writes.
        if additions.is_empty() {
            self.write(removals, report).await;
        } else {
            let writes = Replacement {
                additions,
                removals,
            };
            self.reconcile_ingress(report, writes).await;
        }
    }

    async fn apply_registrations(
        &mut self,
        ids: BTreeSet<InstanceId>,
        report: &mut ReconcileReport,
    ) {
        let mut writes = Writes::default();
        for id in ids {
            let view = self.node.view();
            if let Some(instance) = view
                .registrations
                .effective(&id, view.is_drained(self.node.addr))
            {
                writes.register(self.applied, instance, Subject::Registration(id));
            }
        }
        self.write(writes, report).await;
    }

    /// Releases everything that no container needs any more.
    ///
    /// Passing instances are deregistered first, so that clients stop using them. Then the address is detached, and its claim
    /// removed. While the containers are unknown, only claims without an attachment or a reservation are removed.
    async fn release_stale(
        &mut self,
        scope: &ReconcileScope,
        containers_known: bool,
        report: &mut ReconcileReport,
    ) {
        let stale = scope.stale_instances.iter().filter(|_| containers_known);
        let (passing, others): (Vec<_>, Vec<_>) =
            stale.partition(|id| self.applied.may_be_passing(id));
        self.write(Writes::removing(passing, []), report).await;
        if containers_known {
            self.detach_stale_addresses(scope, report).await;
        }
        let removals = Writes::removing(others, &scope.stale_claims);
        // Ingress can join these removals, unless it could announce a container whose claims are not published yet.
        if removals.is_empty() || !scope.desired.is_empty() {
            self.write(removals, report).await;
        } else {
            let writes = Replacement {
                removals,
                ..Replacement::default()
            };
            self.reconcile_ingress(report, writes).await;
        }
    }

    /// Attaches the addresses that the container has won, and adds its instances to the `writes`.
    async fn apply_container(
        &mut self,
        container: &DesiredContainer,
        writes: &mut Writes,
    ) -> Result<()> {
        for claim in container.claims.values() {
            let attachment = (container.name.clone(), AttachAddr::Application(claim.addr));
            let winner = self.node.view().host_claims().superseding_claim(claim);
            if let Some(winner) = winner {
                self.release_lost_address(container, claim, &winner, &attachment)
                    .await?;
                continue;
            }
            self.applied
                .lost_addresses
                .remove(&(container.name.clone(), claim.addr));
            self.attach_address(container, attachment.1).await?;
        }
        if let Some(block) = container.plugin {
            self.attach_address(container, AttachAddr::Plugin(block))
                .await?;
            // Other hosts need their route before DNS returns the address.
            self.publish_plugins().await?;
        }
        // The error is returned at the end, because the services work without DNS.
        let resolver_result = self.resolvers.update(self.applied, container);
        if container.state != ContainerState::Running {
            return Ok(());
        }
        for instance in container.instances.values() {
            let is_lost = self
                .applied
                .lost_addresses
                .iter()
                .any(|(name, addr)| *name == container.name && addr.ip() == instance.ip);
            if !is_lost {
                writes.register(
                    self.applied,
                    instance.clone(),
                    Subject::Container(container.name.clone()),
                );
            }
        }
        resolver_result
    }

    /// Restores the DNS servers of containers that are no longer in the cluster.
    fn restore_stale_resolvers(
        &self,
        changed: &BTreeSet<ContainerName>,
        desired: &[DesiredContainer],
        report: &mut ReconcileReport,
    ) {
        let desired: BTreeSet<&ContainerName> =
            desired.iter().map(|container| &container.name).collect();
        for name in changed
            .iter()
            .filter(|name| !desired.contains(name))
            .cloned()
        {
            // The engine writes its own servers at the next start.
            let has_exited = |it: &Container| matches!(it.state, ContainerState::Exited { .. });
            if self
                .node
                .view()
                .containers
                .get(&name)
                .is_some_and(has_exited)
            {
                self.resolvers.take_if_done(&name);
            }
            if let Err(error) = self
                .resolvers
                .set_target(&name, ResolverTarget::EngineDefault)
            {
                report.release_errors.insert(name, error);
            }
        }
    }

    /// Removes all containers that were not started completely.
    async fn remove_failed_containers(&self, report: &mut ReconcileReport) {
        let failed = self.node.view().creations.failed.clone();
        for name in failed {
            if let Err(error) = remove_failed_container(self.node, &name).await {
                report.container_errors.insert(name, error);
            }
        }
    }

    /// Returns whether all writes have succeeded.
    pub(crate) async fn write(&mut self, writes: Writes, report: &mut ReconcileReport) -> bool {
        writes.send(self.node, self.applied, report).await
    }
}

pub(super) async fn remove_failed_container(
    node: &NodeContext,
    name: &ContainerName,
) -> Result<()> {
    node.runtime()?.remove(name).await?;
    let mut view = node.view();
    view.creations.failed.remove(name);
    view.containers.remove(name);
    Ok(())
}
