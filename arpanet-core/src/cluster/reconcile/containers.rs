//! Reconciles the containers of this host: claims, attached addresses, DNS servers and registered instances.

use std::collections::BTreeSet;
use std::mem::take;

use super::desired_state::DesiredContainer;
use super::scope::ReconcileScope;
use super::writes::{Replacement, Subject, Writes};
use super::{AppliedState, ReconcileReport};
use crate::cluster::ipam::reservation_key;
use crate::cluster::privileges::is_privileged;
use crate::cluster::{ClusterEvent, NodeInner};
use crate::discovery::Health;
use crate::overlay::{AttachAddr, Attachment};
use crate::runtime::ContainerState;
use crate::{Claim, ContainerName, InstanceId, Result};

impl NodeInner {
    pub(crate) async fn reconcile_containers(
        &self,
        applied: &mut AppliedState,
        report: &mut ReconcileReport,
    ) {
        if let Err(error) = self.load_attachments(applied).await {
            report.other_errors.push(error);
            let registrations = self.view().changed_registrations.clone();
            return self
                .apply_registrations(applied, registrations, report)
                .await;
        }
        let containers_known = self.runtime.is_none() || self.view().containers_known;
        if !containers_known {
            self.republish_adopted(applied, report).await;
        } else if !std::mem::replace(&mut applied.containers_were_known, true) {
            self.rename_adopted(applied, report).await;
            let names = self.view().containers.keys().cloned().collect();
            self.update_monitored_containers(applied, &names);
            self.wait_for_first_results().await;
        }
        self.remove_failed_containers(report).await;
        let scope = self.take_scope(applied);
        self.release_stale(applied, &scope, containers_known, report)
            .await;
        self.apply_desired(applied, &scope, containers_known, report)
            .await;
        let refusals = self.view().take_refusal_events(self.addr);
        refusals.into_iter().for_each(|event| self.emit(event));
        report.needs_retry |= self.view().claims.is_waiting();
        report.add_result(self.publish_plugins(applied).await);
        self.update_monitored_containers(applied, &scope.names);
        self.report_health_changes(applied, &scope.names);
        if containers_known {
            self.restore_stale_resolvers(&scope.names, &scope.desired, report);
        }
        self.apply_registrations(applied, scope.registrations, report)
            .await;
        applied.containers_current = containers_known && report.is_ok();
    }

    /// Claims and attaches addresses, and registers instances. What they replace is removed last.
    async fn apply_desired(
        &self,
        applied: &mut AppliedState,
        scope: &ReconcileScope,
        containers_known: bool,
        report: &mut ReconcileReport,
    ) {
        let mut additions = Writes::default();
        for claim in scope.reservations.values() {
            let subject = Subject::Reservation(claim.addr);
            self.add_claim(&mut additions, applied, report, claim, subject);
        }
        for claim in scope.desired.iter().flat_map(|it| it.claims.values()) {
            let subject = Subject::Container(claim.container.clone());
            self.add_claim(&mut additions, applied, report, claim, subject);
        }
        // Another node can have claimed a new address first, and all nodes need its route before DNS returns it.
        if !scope.desired.iter().all(|it| applied.may_attach(it)) {
            self.write(take(&mut additions), applied, report).await;
        }
        for container in &scope.desired {
            if applied.may_attach(container) {
                let result = self
                    .apply_container(applied, container, &mut additions)
                    .await;
                let failure = result.err().map(|error| (container.name.clone(), error));
                report.container_errors.extend(failure);
            }
        }
        let renamed = scope.renamed_instances.iter().filter(|_| containers_known);
        let removals = Writes::removing(renamed, &scope.replaced_claims);
        // The addresses have their routes now, so the records of ingress can be sent together with the other writes.
        if additions.is_empty() {
            self.write(removals, applied, report).await;
        } else {
            let writes = Replacement {
                additions,
                removals,
            };
            self.reconcile_ingress(applied, report, writes).await;
        }
    }

    async fn apply_registrations(
        &self,
        applied: &mut AppliedState,
        ids: BTreeSet<InstanceId>,
        report: &mut ReconcileReport,
    ) {
        let mut writes = Writes::default();
        for id in ids {
            if let Some(instance) = self.view().effective_registration(&id) {
                writes.register(applied, instance, Subject::Registration(id));
            }
        }
        self.write(writes, applied, report).await;
    }

    async fn load_attachments(&self, applied: &mut AppliedState) -> Result<()> {
        if !applied.attachments_loaded && self.overlay.capabilities().attach {
            let attached = self.overlay.attached().await?;
            let addrs = attached.iter().filter_map(|(name, addr)| match addr {
                AttachAddr::Application(addr) => Some((name.clone(), *addr)),
                AttachAddr::Plugin(_) => None,
            });
            self.view().adopt_claims(self.addr, addrs);
            applied.attached = attached.into_iter().map(|key| (key, None)).collect();
            applied.attachments_loaded = true;
        }
        Ok(())
    }

    /// Releases everything that no container needs any more.
    ///
    /// Passing instances are deregistered first, so that clients stop using them. Then the address is detached, and its claim
    /// removed. While the containers are unknown, only claims without an attachment or a reservation are removed.
    async fn release_stale(
        &self,
        applied: &mut AppliedState,
        scope: &ReconcileScope,
        containers_known: bool,
        report: &mut ReconcileReport,
    ) {
        let stale = scope.stale_instances.iter().filter(|_| containers_known);
        let (passing, others): (Vec<_>, Vec<_>) = stale.partition(|id| applied.may_be_passing(id));
        self.write(Writes::removing(passing, []), applied, report)
            .await;
        if containers_known {
            self.detach_stale_addresses(applied, scope, report).await;
        }
        let removals = Writes::removing(others, &scope.stale_claims);
        // Ingress can join these removals, unless it could announce a container whose claims are not published yet.
        if removals.is_empty() || !scope.desired.is_empty() {
            self.write(removals, applied, report).await;
        } else {
            let writes = Replacement {
                removals,
                ..Replacement::default()
            };
            self.reconcile_ingress(applied, report, writes).await;
        }
    }

    async fn detach_stale_addresses(
        &self,
        applied: &mut AppliedState,
        scope: &ReconcileScope,
        report: &mut ReconcileReport,
    ) {
        let addrs: BTreeSet<(ContainerName, AttachAddr)> = scope
            .desired
            .iter()
            .flat_map(|container| {
                let addrs = container.attach_addrs();
                addrs.map(|addr| (container.name.clone(), addr))
            })
            .collect();
        let attached: BTreeSet<_> = scope
            .names
            .iter()
            .flat_map(|name| applied.attachments_of(name))
            .cloned()
            .collect();
        for key in &attached - &addrs {
            let namespace = applied.attached.get(&key).and_then(Option::as_ref);
            let renamed = scope.desired.iter().find(|it| {
                namespace == Some(&it.namespace) && it.attach_addrs().any(|addr| addr == key.1)
            });
            let result = match renamed.filter(|_| self.overlay.capabilities().redirects) {
                Some(DesiredContainer {
                    name, namespace, ..
                }) => {
                    let attachment = Attachment::new(name.clone(), namespace.clone(), key.1);
                    self.reattach_address(applied, &key.0, &attachment).await
                }
                None => self.detach_address(applied, &key).await,
            };
            if let Err(error) = result {
                report.release_errors.insert(key.0, error);
            }
        }
        applied.lost_addresses.retain(|(name, addr)| {
            !scope.names.contains(name)
                || addrs.contains(&(name.clone(), AttachAddr::Application(*addr)))
        });
    }

    /// Passes an address on from the `earlier` name of a container.
    ///
    /// An address from an earlier process keeps its unknown namespace, so that this process still configures its link.
    pub(super) async fn reattach_address(
        &self,
        applied: &mut AppliedState,
        earlier: &ContainerName,
        attachment: &Attachment,
    ) -> Result<()> {
        let (name, addr) = (&attachment.container, attachment.addr);
        applied.attached.insert((name.clone(), addr), None);
        applied.redirects.installed = None;
        self.overlay.reattach(earlier, attachment).await?;
        let namespace = applied.attached.remove(&(earlier.clone(), addr)).flatten();
        applied.attached.insert((name.clone(), addr), namespace);
        self.resolvers.rename(earlier, name);
        Ok(())
    }

    async fn detach_address(
        &self,
        applied: &mut AppliedState,
        key: &(ContainerName, AttachAddr),
    ) -> Result<()> {
        applied.redirects.installed = None;
        self.overlay.detach(&key.0, key.1).await?;
        applied.attached.remove(key);
        self.resolvers.mark_unknown(&key.0);
        Ok(())
    }

    /// Attaches the addresses that the container has won, and adds its instances to the `writes`.
    async fn apply_container(
        &self,
        applied: &mut AppliedState,
        container: &DesiredContainer,
        writes: &mut Writes,
    ) -> Result<()> {
        for claim in container.claims.values() {
            let attachment = (container.name.clone(), AttachAddr::Application(claim.addr));
            let winner = self.view().superseding_claim(claim);
            if let Some(winner) = winner {
                self.release_lost_address(applied, container, claim, &winner, &attachment)
                    .await?;
                continue;
            }
            applied
                .lost_addresses
                .remove(&(container.name.clone(), claim.addr));
            self.attach_address(applied, container, attachment.1)
                .await?;
        }
        if let Some(block) = container.plugin {
            self.attach_address(applied, container, AttachAddr::Plugin(block))
                .await?;
            // Other hosts need their route before DNS returns the address.
            self.publish_plugins(applied).await?;
        }
        // The error is returned at the end, because the services work without DNS.
        let resolver_result = self.update_resolver(applied, container);
        if container.state != ContainerState::Running {
            return Ok(());
        }
        for instance in container.instances.values() {
            let is_lost = applied
                .lost_addresses
                .iter()
                .any(|(name, addr)| *name == container.name && addr.ip() == instance.ip);
            if !is_lost {
                writes.register(
                    applied,
                    instance.clone(),
                    Subject::Container(container.name.clone()),
                );
            }
        }
        resolver_result
    }

    /// Publishes the plugin subnets in which this node has a container, unless they are published already.
    async fn publish_plugins(&self, applied: &mut AppliedState) -> Result<()> {
        let plugins = applied.attached.keys().filter_map(|(_, addr)| match addr {
            AttachAddr::Plugin(block) => Some(*block),
            AttachAddr::Application(_) => None,
        });
        let plugins: BTreeSet<_> = plugins.collect();
        if plugins != applied.plugins && self.discovery.capabilities().records {
            self.publish_node_record(plugins.clone()).await?;
            applied.plugins = plugins;
        }
        Ok(())
    }

    /// Attaches an address to the container's network namespace, unless it is attached already.
    async fn attach_address(
        &self,
        applied: &mut AppliedState,
        container: &DesiredContainer,
        addr: AttachAddr,
    ) -> Result<()> {
        let attached = &mut applied.attached;
        let key = (container.name.clone(), addr);
        let namespace = Some(container.namespace.clone());
        if attached.get(&key) == Some(&namespace) {
            return Ok(());
        }
        attached.insert(key.clone(), None);
        let attachment = Attachment::new(container.name.clone(), container.namespace.clone(), addr);
        applied.redirects.installed = None;
        self.overlay.attach(&attachment).await?;
        attached.insert(key, namespace);
        if is_privileged(addr) {
            self.emit(ClusterEvent::Privileged {
                container: container.name.clone(),
                ip: addr.ip(self.addr),
            });
        }
        Ok(())
    }

    async fn release_lost_address(
        &self,
        applied: &mut AppliedState,
        container: &DesiredContainer,
        claim: &Claim,
        winner: &Claim,
        attachment: &(ContainerName, AttachAddr),
    ) -> Result<()> {
        for id in container
            .instances
            .values()
            .filter(|instance| instance.ip == claim.addr.ip())
            .map(|instance| &instance.id)
        {
            self.discovery.deregister(id).await?;
            applied.instances.remove(id);
        }
        self.detach_address(applied, attachment).await?;
        if applied
            .lost_addresses
            .insert((container.name.clone(), claim.addr))
        {
            self.emit(ClusterEvent::AddressLost {
                container: container.name.clone(),
                addr: claim.addr,
                new_owner: winner.node,
            });
        }
        Ok(())
    }
}

impl AppliedState {
    fn is_attached(&self, container: &DesiredContainer) -> bool {
        container.attach_addrs().all(|addr| {
            let namespace = self.attached.get(&(container.name.clone(), addr));
            namespace.and_then(Option::as_ref) == Some(&container.namespace)
        })
    }

    /// Whether all nodes know the addresses of a container, by its claims or by the reservations from which it got them.
    fn may_attach(&self, container: &DesiredContainer) -> bool {
        let is_published = |key: &String| matches!(self.claims.get(key), Some(Some(_)));
        self.is_attached(container)
            || (container.claims.iter()).all(|(key, claim)| {
                is_published(key) || is_published(&reservation_key(claim.addr.ip()))
            })
    }

    fn may_be_passing(&self, id: &InstanceId) -> bool {
        let registered = self.instances.get(id).and_then(Option::as_ref);
        registered.is_none_or(|instance| instance.health == Health::Passing)
    }
}
