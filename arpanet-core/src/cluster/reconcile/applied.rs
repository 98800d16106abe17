//! What the overlay and discovery have of this host's containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::check_runner::CheckRunner;
use super::resolvers::ContainerResolvers;
use crate::addr::PluginBlock;
use crate::cluster::claims::reservation_key;
use crate::cluster::node::NodeContext;
use crate::cluster::records::record;
use crate::cluster::traffic::DesiredContainer;
use crate::discovery::{Health, Instance};
use crate::health::ContainerHealth;
use crate::ingress::IngressPlan;
use crate::overlay::{AttachAddr, NetNamespace};
use crate::{AppAddr, ContainerName, InstanceId, NodeAddr};

/// The addresses and instances that a container had at its last reconciliation.
#[derive(Debug, Default)]
pub(super) struct ContainerFootprint {
    pub(super) ips: Vec<Ipv4Addr>,
    pub(super) instances: Vec<InstanceId>,
}

/// Containers and their addresses that an earlier process has attached.
pub(super) type Attachments = BTreeSet<(ContainerName, AttachAddr)>;

/// The attachments, claims, instances and public ports that were applied since the node has started.
///
/// `None` marks an entry that may be applied partially. A failed call can have had an effect, so its entry must be cleaned
/// up, too.
#[derive(Debug, Default)]
pub(crate) struct AppliedContainers {
    /// Whether the last reconciliation of the containers has succeeded, so that the next one needs only the changes.
    pub(super) containers_current: bool,
    /// Whether the list of containers has been known once.
    pub(super) containers_were_known: bool,
    pub(super) footprints: BTreeMap<ContainerName, ContainerFootprint>,
    pub(super) is_drained: bool,
    /// Whether the instances of adopted containers have been registered again.
    pub(super) adopted_instances_registered: bool,
    /// Wakes the reconciler when the catalog has the instances of adopted containers.
    pub(super) catalog_wait: JoinSet<()>,
    /// Whether the overlay has returned the attachments of an earlier process.
    pub(super) attachments_loaded: bool,
    pub(super) attached: BTreeMap<(ContainerName, AttachAddr), Option<NetNamespace>>,
    /// Whether a container may lack the redirects, because it was attached after they were installed.
    pub(super) have_attachments_changed: bool,
    /// The plugin subnets in the published record of this node.
    pub(super) plugins: BTreeSet<PluginBlock>,
    pub(super) claims: BTreeMap<String, Option<Bytes>>,
    pub(super) instances: BTreeMap<InstanceId, Option<Instance>>,
    pub(super) lost_addresses: BTreeSet<(ContainerName, AppAddr)>,
    /// The container health that was last reported by an event.
    pub(super) reported_health: BTreeMap<ContainerName, ContainerHealth>,
    member_records: BTreeMap<String, Option<Bytes>>,
    ingress_records: BTreeMap<String, Option<Bytes>>,
    pub(super) ingress_plan: Option<IngressPlan>,
    /// Whether the last reconciliation has applied everything of ingress.
    pub(super) is_ingress_current: bool,
}

impl AppliedContainers {
    pub(super) fn attachments_of<'a>(
        &'a self,
        name: &'a ContainerName,
    ) -> impl Iterator<Item = &'a (ContainerName, AttachAddr)> {
        let lowest = AttachAddr::Application(*AppAddr::bounds(crate::addr::OVERLAY).start());
        let keys = self
            .attached
            .range((name.clone(), lowest)..)
            .map(|(key, _)| key);
        keys.take_while(move |(other, _)| other == name)
    }

    /// Whether a container has lost this address to an earlier claim.
    pub(crate) fn has_lost(&self, name: &ContainerName, addr: AppAddr) -> bool {
        self.lost_addresses.contains(&(name.clone(), addr))
    }

    fn is_attached(&self, container: &DesiredContainer) -> bool {
        container.attach_addrs().all(|addr| {
            let namespace = self.attached.get(&(container.name.clone(), addr));
            namespace.and_then(Option::as_ref) == Some(&container.namespace)
        })
    }

    /// Whether all nodes know the addresses of a container, by its claims or by the reservations from which it got them.
    pub(super) fn may_attach(&self, container: &DesiredContainer) -> bool {
        let is_published = |key: &String| matches!(self.claims.get(key), Some(Some(_)));
        self.is_attached(container)
            || (container.claims.iter()).all(|(key, claim)| {
                is_published(key) || is_published(&reservation_key(claim.addr.ip()))
            })
    }

    pub(super) fn may_be_passing(&self, id: &InstanceId) -> bool {
        let registered = self.instances.get(id).and_then(Option::as_ref);
        registered.is_none_or(|instance| instance.health == Health::Passing)
    }

    /// Returns the addresses that an earlier process has attached, and this one has not attached again.
    pub(super) fn adopted_attachments(&self) -> Attachments {
        let attached = self.attached.iter();
        let remaining = attached.filter(|(_, namespace)| namespace.is_none());
        remaining.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the lowest address that a container is attached to.
    pub(super) fn lowest_address(
        &self,
        local_node: NodeAddr,
        name: &ContainerName,
    ) -> Option<Ipv4Addr> {
        let ips = self
            .attachments_of(name)
            .filter_map(|(_, addr)| match addr {
                AttachAddr::Application(addr) => (!self.has_lost(name, *addr)).then(|| addr.ip()),
                AttachAddr::Plugin(block) => Some(local_node.plugin(*block)),
            });
        ips.min()
    }

    pub(super) fn is_container_instance(&self, id: &InstanceId) -> bool {
        self.footprints
            .values()
            .any(|footprint| footprint.instances.contains(id))
    }

    /// Returns the map that tracks a key: that of ingress, of the members of groups, or of the claims.
    pub(super) fn records_like(&mut self, key: &str) -> &mut BTreeMap<String, Option<Bytes>> {
        if key.starts_with(record::INGRESS_PREFIX) {
            &mut self.ingress_records
        } else if key.starts_with(record::MEMBER_PREFIX) {
            &mut self.member_records
        } else {
            &mut self.claims
        }
    }
}

/// One reconciliation of this host's containers.
pub(super) struct ContainerPass<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) applied: &'a mut AppliedContainers,
    pub(super) resolvers: &'a ContainerResolvers,
    pub(super) checks: &'a CheckRunner,
    /// Whether the overlay has public ports.
    pub(super) accepts_ports: &'a watch::Sender<bool>,
}
