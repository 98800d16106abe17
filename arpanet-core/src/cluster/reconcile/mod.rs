//! Applies changes of the cluster and of this host's containers to the overlay and discovery.

mod adopted;
mod containers;
mod desired_state;
mod event_loop;
mod external_containers;
mod fixed_addresses;
mod health;
mod ingress;
mod lost_addresses;
mod ranges;
mod redirects;
mod refusals;
mod resolvers;
mod scope;
mod shared_records;
mod writes;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::task::JoinSet;

pub(super) use self::desired_state::is_made_from;
use self::ingress::AppliedIngress;
pub(super) use self::resolvers::ContainerResolvers;
use self::scope::ContainerFootprint;
use self::shared_records::PublishedRecords;
pub(super) use self::shared_records::SharedState;
use self::writes::Replacement;
use super::drain::drain_key;
use super::{ClusterEvent, NodeInner};
use crate::addr::PluginBlock;
use crate::admission::{AddressSet, ClusterKeys, OwnedRanges};
use crate::discovery::{Instance, MemberState};
use crate::health::ContainerHealth;
use crate::overlay::{AttachAddr, NetNamespace, PeerSpec};
use crate::roster::Roster;
use crate::{AppAddr, AppNet, ContainerName, Error, InstanceId, NodeAddr, Result};

/// State that was applied to the overlay and discovery since the node has started.
///
/// `None` marks an entry that may be applied partially. A failed call can have had an effect, so its entry must be cleaned
/// up, too.
#[derive(Debug, Default)]
pub(crate) struct AppliedState {
    /// Nodes with changes that are not applied yet.
    pending_nodes: BTreeSet<NodeAddr>,
    peers: BTreeMap<NodeAddr, PeerSpec>,
    member_states: BTreeMap<NodeAddr, MemberState>,
    flat_addresses: Vec<AppAddr>,
    /// Whether the last reconciliation of the containers has succeeded, so that the next one needs only the changes.
    pub(crate) containers_current: bool,
    footprints: BTreeMap<ContainerName, ContainerFootprint>,
    is_drained: bool,
    /// Whether the list of containers has been known once.
    pub(crate) containers_were_known: bool,
    /// Whether the instances of adopted containers have been registered again.
    pub(crate) adopted_instances_registered: bool,
    /// Wakes the reconciler when the catalog has the instances of adopted containers.
    catalog_wait: JoinSet<()>,
    /// Whether the overlay has returned the attachments of an earlier process.
    attachments_loaded: bool,
    pub(crate) attached: BTreeMap<(ContainerName, AttachAddr), Option<NetNamespace>>,
    /// The plugin subnets in the published record of this node.
    plugins: BTreeSet<PluginBlock>,
    pub(crate) claims: BTreeMap<String, Option<Bytes>>,
    ingress_records: BTreeMap<String, Option<Bytes>>,
    pub(crate) instances: BTreeMap<InstanceId, Option<Instance>>,
    pub(crate) lost_addresses: BTreeSet<(ContainerName, AppAddr)>,
    /// The container health that was last reported by an event.
    pub(crate) reported_health: BTreeMap<ContainerName, ContainerHealth>,
    shared: PublishedRecords,
    ingress: AppliedIngress,
    redirects: redirects::AppliedRedirects,
    refusals: refusals::AppliedRefusals,
    lost: lost_addresses::LostAddresses,
    /// The published ranges and their records.
    pub(crate) published_ranges: Option<OwnedRanges>,
    pub(crate) range_records: BTreeMap<String, Bytes>,
    /// The published addresses of containers outside of this node's ranges, by /16.
    fixed_addresses: BTreeMap<AppNet, Option<AddressSet>>,
    roster: Roster,
    roster_current: bool,
    pub(crate) keys: Option<ClusterKeys>,
}

/// The errors of one reconciliation.
#[derive(Debug, Default)]
pub(crate) struct ReconcileReport {
    pub(crate) container_errors: BTreeMap<ContainerName, Error>,
    /// Containers from which an address could not be detached.
    pub(crate) release_errors: BTreeMap<ContainerName, Error>,
    /// Reserved addresses that could not be claimed.
    pub(crate) reservation_errors: BTreeMap<AppAddr, Error>,
    /// Manually registered instances that could not be registered.
    pub(crate) registration_errors: BTreeMap<InstanceId, Error>,
    pub(crate) other_errors: Vec<Error>,
    /// Whether another reconciliation is needed soon, although nothing has failed.
    pub(crate) needs_retry: bool,
}

impl ReconcileReport {
    fn add_result(&mut self, result: Result<()>) {
        self.other_errors.extend(result.err());
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.container_errors.is_empty()
            && self.release_errors.is_empty()
            && self.reservation_errors.is_empty()
            && self.registration_errors.is_empty()
            && self.other_errors.is_empty()
    }
}

impl AppliedState {
    fn attachments_of<'a>(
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
}

impl NodeInner {
    /// Applies all changes. Runs one at a time, and continues after errors.
    pub(crate) async fn reconcile(&self) -> ReconcileReport {
        let mut applied = self.applied.lock().await;
        let mut report = ReconcileReport::default();
        report.add_result(self.store_shared_records());
        self.collect_changes(&mut applied);
        // An address must get no resets when it gets its route.
        self.reconcile_lost_addresses(&mut applied.lost, &mut report)
            .await;
        self.reconcile_peers(&mut applied, &mut report).await;
        report.add_result(self.reconcile_fixed_addresses(&mut applied).await);
        self.reconcile_ranges(&mut applied, &mut report).await;
        report.add_result(self.reconcile_refusals(&mut applied.refusals).await);
        self.reconcile_containers(&mut applied, &mut report).await;
        self.reconcile_ingress(&mut applied, &mut report, Replacement::default())
            .await;
        self.reconcile_redirects(&mut applied, &mut report).await;
        self.publish_shared_records(&mut applied.shared, &mut report)
            .await;
        report
    }

    /// Collects the changes since the last call. They stay pending until they are applied, even if this future is dropped.
    fn collect_changes(&self, applied: &mut AppliedState) {
        let mut view = self.view();
        view.apply_returned_claims();
        let members = view.take_changed_members();
        applied.roster_current &= members.is_empty();
        view.allocator.have_members_changed |= !members.is_empty();
        view.records.ingress.has_changed |= !members.is_empty();
        view.allocator.needs_update |= !members.is_empty();
        applied.pending_nodes.extend(members);
        applied
            .pending_nodes
            .append(&mut view.records.changes.nodes);
        for node in &applied.pending_nodes {
            view.update_legacy_member(*node);
        }
        view.update_handicap(self.addr, &applied.pending_nodes);
    }

    async fn reconcile_peers(&self, applied: &mut AppliedState, report: &mut ReconcileReport) {
        let pending: Vec<NodeAddr> = applied.pending_nodes.iter().copied().collect();
        self.update_foreign_subnets(&applied.pending_nodes);
        let needs_announcement = self.overlay.capabilities().announcements;
        let has_records = self.discovery.capabilities().records;
        let mut peers: Vec<(NodeAddr, Option<PeerSpec>)> = {
            let view = self.view();
            let others = pending.iter().filter(|node| **node != self.addr);
            let peer_spec = |node| {
                let mut peer = view.peer_spec(node, needs_announcement)?;
                peer.plugins = peer.plugins.filter(|_| has_records);
                Some(peer)
            };
            others.map(|node| (*node, peer_spec(*node))).collect()
        };
        // Removals come last, so that an address which moves to another peer keeps a route.
        peers.sort_by_key(|(_, peer)| peer.is_none());
        let mut failed = BTreeSet::new();
        for (node, peer) in peers {
            if let Err(error) = self.apply_peer(applied, node, peer).await {
                failed.insert(node);
                report.other_errors.push(error);
            }
        }
        self.connected_peers.send_if_modified(|connected| {
            let mut changed = false;
            for node in &pending {
                changed |= match applied.peers.contains_key(node) {
                    true => connected.insert(*node),
                    false => connected.remove(node),
                };
            }
            changed
        });
        for node in &pending {
            self.report_member_state(applied, *node, report).await;
        }
        applied.pending_nodes = failed;
        report.add_result(self.reconcile_flat_addresses(applied).await);
        report.add_result(self.reconcile_roster(applied).await);
        self.reconcile_keys(applied, report).await;
    }

    async fn apply_peer(
        &self,
        applied: &mut AppliedState,
        node: NodeAddr,
        peer: Option<PeerSpec>,
    ) -> Result<()> {
        match peer {
            _ if applied.peers.get(&node) == peer.as_ref() => {}
            Some(peer) => {
                let result = self.overlay.connect(peer.clone()).await;
                result
                    .map_err(|error| error.context(format!("could not connect to node {node}")))?;
                applied.peers.insert(node, peer);
            }
            None => {
                self.overlay.remove_peer(node).await?;
                applied.peers.remove(&node);
            }
        }
        Ok(())
    }

    /// Emits an event if a member's state has changed, and reconnects a member that has returned.
    async fn report_member_state(
        &self,
        applied: &mut AppliedState,
        node: NodeAddr,
        report: &mut ReconcileReport,
    ) {
        let Some(state) = self.view().members.get(&node).map(|member| member.state) else {
            applied.member_states.remove(&node);
            return;
        };
        let previous = applied.member_states.insert(node, state);
        if previous == Some(state) || node == self.addr {
            return;
        }
        self.emit(ClusterEvent::Member { node, state });
        if state == MemberState::Alive && previous == Some(MemberState::Down) {
            report.add_result(self.overlay.reconnect(node).await);
        }
    }

    async fn reconcile_flat_addresses(&self, applied: &mut AppliedState) -> Result<()> {
        let flat_addresses = self.view().records.flat_addresses();
        if applied.flat_addresses != flat_addresses {
            self.overlay.allow_flat(&flat_addresses).await?;
            applied.flat_addresses = flat_addresses;
        }

        Ok(())
    }

    /// Stores a changed roster immediately, because the node needs it to resume.
    async fn reconcile_roster(&self, applied: &mut AppliedState) -> Result<()> {
        if applied.roster_current {
            return Ok(());
        }
        let Ok(roster) = self.discovery.roster().await else {
            return Ok(());
        };
        {
            let mut view = self.view();
            if view.roster != roster && self.discovery.capabilities().records {
                let holders = view.roster.holders().chain(roster.holders());
                let keys: Vec<String> = holders.map(|holder| drain_key(holder.node)).collect();
                view.roster = roster.clone();
                for key in keys {
                    if view.shared.records.get(&key).is_some()
                        || view.records.publishers_of(&key).next().is_some()
                    {
                        view.records.changes.shared_records.insert(key);
                        self.wake_reconciler.notify_one();
                    }
                }
                if view.mark_tokens_changed() {
                    self.wake_reconciler.notify_one();
                }
                view.allocator.needs_update = true;
                view.allocator.have_members_changed = true;
            }
        }
        let context = |error: Error| error.context("could not store the roster");
        if roster == applied.roster || self.membership.save_roster(&roster).map_err(context)? {
            applied.roster = roster;
            applied.roster_current = true;
        }
        Ok(())
    }
}
