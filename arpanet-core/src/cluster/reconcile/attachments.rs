//! Attaches the addresses of containers to the overlay, and detaches them.

use std::collections::BTreeSet;

use super::applied::ContainerPass;
use super::report::ReconcileReport;
use super::scope::ReconcileScope;
use crate::cluster::containers::is_privileged;
use crate::cluster::event::ClusterEvent;
use crate::cluster::traffic::DesiredContainer;
use crate::overlay::{AttachAddr, Attachment, NetNamespace};
use crate::{Claim, ContainerName, Result};

impl ContainerPass<'_> {
    pub(super) async fn load_attachments(&mut self) -> Result<()> {
        if !self.applied.attachments_loaded && self.node.overlay.capabilities().attach {
            let attached = self.node.overlay.attached().await?;
            let addrs = attached.iter().filter_map(|(name, addr)| match addr {
                AttachAddr::Application(addr) => Some((name.clone(), *addr)),
                AttachAddr::Plugin(_) => None,
            });
            self.node.view().host_claims().adopt_claims(addrs);
            self.applied.attached = attached.into_iter().map(|key| (key, None)).collect();
            self.applied.attachments_loaded = true;
        }
        Ok(())
    }

    /// Attaches an address to the container's network namespace, unless it is attached already.
    pub(super) async fn attach_address(
        &mut self,
        container: &DesiredContainer,
        addr: AttachAddr,
    ) -> Result<()> {
        let attached = &mut self.applied.attached;
        let key = (container.name.clone(), addr);
        let namespace = Some(container.namespace.clone());
        if attached.get(&key) == Some(&namespace) {
            return Ok(());
        }
        attached.insert(key.clone(), None);
        let attachment = Attachment::new(container.name.clone(), container.namespace.clone(), addr);
        self.applied.have_attachments_changed = true;
        self.node.overlay.attach(&attachment).await?;
        attached.insert(key, namespace);
        if is_privileged(addr) {
            self.node.emit(ClusterEvent::Privileged {
                container: container.name.clone(),
                ip: addr.ip(self.node.addr),
            });
        }
        Ok(())
    }

    /// Returns the attachment by which a container needs an attached address under a new name.
    ///
    /// The `namespace` of the address identifies that container. If it is unknown, only one container may need the address.
    pub(super) fn find_renaming<'n>(
        &self,
        (earlier, addr): &(ContainerName, AttachAddr),
        namespace: Option<&NetNamespace>,
        needed: &'n [Attachment],
    ) -> Option<&'n Attachment> {
        let mut users = needed.iter().filter(|it| it.addr == *addr);
        let user = match namespace {
            Some(namespace) => users.find(|it| it.namespace == *namespace)?,
            None => users.next().filter(|_| users.next().is_none())?,
        };
        (user.container != *earlier && self.node.overlay.capabilities().redirects).then_some(user)
    }

    /// Passes an address on from the `earlier` name of a container.
    ///
    /// An address from an earlier process keeps its unknown namespace, so that this process still configures its link.
    pub(super) async fn reattach_address(
        &mut self,
        earlier: &ContainerName,
        attachment: &Attachment,
    ) -> Result<()> {
        let (name, addr) = (&attachment.container, attachment.addr);
        self.applied.attached.insert((name.clone(), addr), None);
        self.applied.have_attachments_changed = true;
        self.node.overlay.reattach(earlier, attachment).await?;
        let namespace = self
            .applied
            .attached
            .remove(&(earlier.clone(), addr))
            .flatten();
        self.applied
            .attached
            .insert((name.clone(), addr), namespace);
        self.resolvers.rename(earlier, name);
        Ok(())
    }

    async fn detach_address(&mut self, key: &(ContainerName, AttachAddr)) -> Result<()> {
        self.applied.have_attachments_changed = true;
        self.node.overlay.detach(&key.0, key.1).await?;
        self.applied.attached.remove(key);
        self.resolvers.mark_unknown(&key.0);
        Ok(())
    }

    pub(super) async fn detach_stale_addresses(
        &mut self,
        scope: &ReconcileScope,
        report: &mut ReconcileReport,
    ) {
        let needed = Vec::from_iter(scope.desired.iter().flat_map(DesiredContainer::attachments));
        let addrs = BTreeSet::from_iter(needed.iter().map(|it| (it.container.clone(), it.addr)));
        let attached: BTreeSet<_> = scope
            .names
            .iter()
            .flat_map(|name| self.applied.attachments_of(name))
            .cloned()
            .collect();
        for key in &attached - &addrs {
            let namespace = self.applied.attached.get(&key).and_then(Option::as_ref);
            let renamed = namespace.and_then(|it| self.find_renaming(&key, Some(it), &needed));
            let result = match renamed {
                Some(attachment) => self.reattach_address(&key.0, attachment).await,
                None => self.detach_address(&key).await,
            };
            if let Err(error) = result {
                report.release_errors.insert(key.0, error);
            }
        }
        self.applied.lost_addresses.retain(|(name, addr)| {
            !scope.names.contains(name)
                || addrs.contains(&(name.clone(), AttachAddr::Application(*addr)))
        });
    }

    pub(super) async fn release_lost_address(
        &mut self,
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
            self.node.discovery.deregister(id).await?;
            self.applied.instances.remove(id);
        }
        self.detach_address(attachment).await?;
        if self
            .applied
            .lost_addresses
            .insert((container.name.clone(), claim.addr))
        {
            self.node.emit(ClusterEvent::AddressLost {
                container: container.name.clone(),
                addr: claim.addr,
                new_owner: winner.node,
            });
        }
        Ok(())
    }

    /// Publishes the plugin subnets in which this node has a container, unless they are published already.
    pub(super) async fn publish_plugins(&mut self) -> Result<()> {
        let plugins = self
            .applied
            .attached
            .keys()
            .filter_map(|(_, addr)| match addr {
                AttachAddr::Plugin(block) => Some(*block),
                AttachAddr::Application(_) => None,
            });
        let plugins: BTreeSet<_> = plugins.collect();
        if plugins != self.applied.plugins && self.node.discovery.capabilities().records {
            self.node.publish_node_record(plugins.clone()).await?;
            self.applied.plugins = plugins;
        }
        Ok(())
    }
}
