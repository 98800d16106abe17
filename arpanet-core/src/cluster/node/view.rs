//! The state of the cluster and of this host's containers, as far as this node knows it.

use std::collections::BTreeSet;

use crate::NodeAddr;
use crate::cluster::addresses::{Addresses, Allocator};
use crate::cluster::claims::{ClaimIndex, HostClaims, LocalClaims, ReturningClaims};
use crate::cluster::containers::{Creations, LocalContainers};
use crate::cluster::groups::Groups;
use crate::cluster::health::CheckScheduler;
use crate::cluster::ingress::Ingress;
use crate::cluster::membership::{Drain, Members, Roles, TokenTable};
use crate::cluster::networks::{Bindings, Networks};
use crate::cluster::records::{AppRecords, RecordIndex, SharedState, record};
use crate::cluster::traffic::{Registrations, Traffic};
use crate::membership::node_labels::{NodeLabels, NodeResources};
use crate::overlay::{Announcement, PeerSpec};

/// The state of all parts. The reconciler derives everything else from it.
///
/// Each part changes only its own state. For operations that also read other parts, a method such as [`allocator`](Self::allocator) lends
/// it exactly those.
#[derive(Debug)]
pub(crate) struct NodeView {
    pub(super) local_node: NodeAddr,
    pub(crate) records: RecordIndex,
    pub(crate) shared: SharedState,
    pub(crate) app_records: AppRecords,
    pub(crate) members: Members,
    pub(crate) tokens: TokenTable,
    pub(crate) containers: LocalContainers,
    pub(crate) creations: Creations,
    pub(crate) claims: ClaimIndex,
    pub(crate) returning: ReturningClaims,
    pub(crate) local_claims: LocalClaims,
    pub(crate) networks: Networks,
    pub(crate) addresses: Addresses,
    pub(crate) checks: CheckScheduler,
    pub(crate) registrations: Registrations,
    pub(crate) groups: Groups,
    pub(crate) ingress: Ingress,
    /// Whether discovery can still have the instances of containers that have ended in a reboot.
    pub(crate) has_rebooted: bool,
}

impl NodeView {
    pub(crate) fn new(local_node: NodeAddr) -> Self {
        Self {
            local_node,
            records: RecordIndex::default(),
            shared: SharedState::default(),
            app_records: AppRecords::default(),
            members: Members::default(),
            tokens: TokenTable::default(),
            containers: LocalContainers::default(),
            creations: Creations::default(),
            claims: ClaimIndex::default(),
            returning: ReturningClaims::default(),
            local_claims: LocalClaims::default(),
            networks: Networks::default(),
            addresses: Addresses::default(),
            checks: CheckScheduler::default(),
            registrations: Registrations::default(),
            groups: Groups::default(),
            ingress: Ingress::default(),
            has_rebooted: false,
        }
    }

    pub(crate) const fn roles(&self) -> Roles<'_> {
        Roles {
            members: &self.members,
            records: &self.records,
        }
    }

    pub(crate) const fn host_claims(&mut self) -> HostClaims<'_> {
        HostClaims {
            local_node: self.local_node,
            local_claims: &mut self.local_claims,
            claims: &mut self.claims,
            containers: &self.containers,
        }
    }

    pub(crate) const fn bindings(&mut self) -> Bindings<'_> {
        Bindings {
            networks: &mut self.networks,
            claims: &mut self.claims,
            local_claims: &self.local_claims,
            containers: &self.containers,
        }
    }

    pub(crate) const fn allocator(&mut self) -> Allocator<'_> {
        Allocator {
            local_node: self.local_node,
            addresses: &mut self.addresses,
            records: &self.records,
            members: &self.members,
            containers: &self.containers,
            claims: &self.claims,
            local_claims: &self.local_claims,
            networks: &self.networks,
        }
    }

    pub(crate) fn traffic(&self) -> Traffic<'_> {
        Traffic {
            local_node: self.local_node,
            is_node_drained: self.is_drained(self.local_node),
            containers: &self.containers,
            claims: &self.claims,
            local_claims: &self.local_claims,
            checks: &self.checks,
        }
    }

    pub(crate) fn drain(&self, node: NodeAddr) -> Drain {
        Drain::of(node, &self.records, &self.shared)
    }

    pub(crate) fn is_drained(&self, node: NodeAddr) -> bool {
        self.drain(node).drained
    }

    pub(crate) fn labels(&self, node: NodeAddr) -> NodeLabels {
        let published = self.records.get(node, record::LABELS_KEY);
        let labels = published.and_then(|published| record::decode(&published.value));
        labels.unwrap_or_default()
    }

    pub(crate) fn resources(&self, node: NodeAddr) -> Option<NodeResources> {
        record::decode(&self.records.get(node, record::RESOURCES_KEY)?.value)
    }

    /// Returns the overlay configuration of a node.
    ///
    /// Returns `None` for an unknown node, or if `needs_announcement` is set and the node has not announced its overlay yet.
    pub(crate) fn peer_spec(&self, node: NodeAddr, needs_announcement: bool) -> Option<PeerSpec> {
        let member = self.members.get(&node)?;
        let announcement = self
            .records
            .get(node, record::ANNOUNCEMENT_KEY)
            .map(|record| Announcement(record.value.clone()));
        let announcement = match announcement {
            None if needs_announcement => return None,
            other => other.unwrap_or_default(),
        };
        // The record of a new member is about to arrive.
        let node_record = self.records.node_record(node);
        let plugins = node_record.map_or(Some(BTreeSet::new()), |record| record.plugins);
        let peer = PeerSpec::new(node, member.endpoint, announcement).with_plugins(plugins);
        Some(peer.with_allowed_ips(self.networks.routed_addresses(&self.claims, node)))
    }
}
