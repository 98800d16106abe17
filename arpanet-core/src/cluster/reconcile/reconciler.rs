//! The steps of a reconciliation, and the calls that wait for one.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::{broadcast, watch};

use super::applied::{AppliedContainers, ContainerPass};
use super::check_runner::CheckRunner;
use super::containers::remove_failed_container;
use super::groups::reconcile_groups;
use super::lost_addresses::AppliedLosses;
use super::peers::{AppliedPeers, PeerSignals};
use super::ranges::AppliedRanges;
use super::redirects::AppliedRedirects;
use super::refusals::AppliedRefusals;
use super::report::ReconcileReport;
use super::resolvers::ContainerResolvers;
use super::shared_records::PublishedRecords;
use super::writes::Replacement;
use crate::cluster::groups::FormerLeaders;
use crate::cluster::node::{NodeContext, NodeView};
use crate::{AppAddr, AppNet, ContainerName, InstanceId, NodeAddr, Prober, Result};

/// State that was applied to the overlay and discovery since the node has started.
#[derive(Debug, Default)]
pub(super) struct AppliedState {
    lost: AppliedLosses,
    peers: AppliedPeers,
    ranges: AppliedRanges,
    refusals: AppliedRefusals,
    containers: AppliedContainers,
    former_leaders: FormerLeaders,
    redirects: AppliedRedirects,
    pub(super) shared: PublishedRecords,
}

/// Applies changes, one reconciliation at a time.
#[derive(Debug)]
pub(crate) struct Reconciler {
    pub(crate) node: Arc<NodeContext>,
    /// The lock allows one reconciliation at a time.
    pub(super) applied: tokio::sync::Mutex<AppliedState>,
    resolvers: ContainerResolvers,
    pub(super) checks: Arc<CheckRunner>,
    peers: PeerSignals,
    /// Whether the overlay has public ports.
    pub(super) accepts_ports: watch::Sender<bool>,
    /// Whether the runtime has listed the containers once.
    pub(super) containers_synced: watch::Sender<bool>,
    /// The names of networks that have changed.
    pub(crate) network_changes: broadcast::Sender<String>,
}

impl Reconciler {
    pub(crate) fn new(
        node: Arc<NodeContext>,
        prober: Option<Arc<dyn Prober>>,
        rng_seed: u64,
    ) -> Self {
        Self {
            applied: tokio::sync::Mutex::default(),
            resolvers: ContainerResolvers::new(&node),
            checks: Arc::new(CheckRunner::new(Arc::clone(&node), prober, rng_seed)),
            peers: PeerSignals::default(),
            accepts_ports: watch::Sender::default(),
            containers_synced: watch::Sender::default(),
            network_changes: broadcast::Sender::new(256),
            node,
        }
    }

    /// Applies all changes. Runs one at a time, and continues after errors.
    pub(crate) async fn reconcile(&self) -> ReconcileReport {
        let (node, applied) = (&*self.node, &mut *self.applied.lock().await);
        let mut report = ReconcileReport::default();
        report.add_result(self.store_shared_records());
        applied.peers.collect_changes(node);
        // An address must get no resets when it gets its route.
        applied.lost.reconcile(node, &mut report).await;
        applied
            .peers
            .reconcile(node, &self.peers, &mut report)
            .await;
        report.add_result(applied.ranges.reconcile_fixed_addresses(node).await);
        applied.ranges.reconcile(node, &mut report).await;
        report.add_result(applied.refusals.reconcile(node).await);
        let mut containers = ContainerPass {
            node,
            applied: &mut applied.containers,
            resolvers: &self.resolvers,
            checks: &self.checks,
            accepts_ports: &self.accepts_ports,
        };
        containers.reconcile_containers(&mut report).await;
        containers
            .reconcile_ingress(&mut report, Replacement::default())
            .await;
        let former_leaders = &mut applied.former_leaders;
        reconcile_groups(node, &mut applied.containers, former_leaders, &mut report).await;
        applied
            .redirects
            .reconcile(node, &mut applied.containers, &mut report)
            .await;
        applied.shared.publish(node, &mut report).await;
        report
    }

    /// Waits until the running reconciliation has finished, if there is one.
    pub(crate) async fn wait_until_idle(&self) {
        drop(self.applied.lock().await);
    }

    /// Whether a container has lost this address to an earlier claim.
    pub(crate) async fn has_lost(&self, name: &ContainerName, addr: AppAddr) -> bool {
        self.applied.lock().await.containers.has_lost(name, addr)
    }

    /// Whether the overlay has not got the current redirects.
    pub(crate) async fn lacks_redirects(&self) -> bool {
        self.node.runtime.is_some()
            && self.node.overlay.capabilities().redirects
            && !self.applied.lock().await.redirects.is_current
    }

    /// Removes an incomplete container now, so that the reconciler does not remove a new one of the same name later.
    pub(crate) async fn remove_if_failed(&self, name: &ContainerName) -> Result<()> {
        // The lock keeps a concurrent reconciliation from removing the next container of this name.
        let _applied = self.applied.lock().await;
        if self.node.view().creations.failed.contains(name) {
            remove_failed_container(&self.node, name).await?;
        }
        Ok(())
    }

    /// Deregisters an instance. If it belongs to a running container, the next reconciliation registers it again.
    pub(crate) async fn deregister(&self, id: &InstanceId) -> Result<()> {
        let (node, applied) = (&self.node, &mut self.applied.lock().await.containers);
        let previous = node.view().registrations.set_applied(id, None);
        applied.containers_current &= !applied.is_container_instance(id);
        if let Err(error) = node.discovery.deregister(id).await {
            if previous.is_some() {
                node.view().registrations.set_applied(id, previous);
            }
            return Err(error);
        }
        applied.instances.remove(id);
        Ok(())
    }

    /// Watches the peers that are configured in the overlay.
    pub(crate) fn connected_peers(&self) -> watch::Receiver<BTreeSet<NodeAddr>> {
        self.peers.connected.subscribe()
    }

    /// Watches the nodes and subnets whose containers this host does not route.
    pub(crate) fn foreign_subnets(&self) -> watch::Receiver<BTreeSet<(NodeAddr, AppNet)>> {
        self.peers.foreign_subnets.subscribe()
    }

    /// Restores the DNS servers of all containers before the overlay stops.
    pub(crate) async fn restore_resolvers(&self) -> Result<()> {
        self.resolvers.restore_all().await
    }

    /// Clears the state of the last cluster.
    pub(crate) async fn clear(&self) {
        *self.applied.lock().await = AppliedState::default();
        self.resolvers.clear();
        *self.node.view() = NodeView::new(self.node.addr);
        self.peers.connected.send_replace(BTreeSet::new());
        self.peers.foreign_subnets.send_replace(BTreeSet::new());
        self.containers_synced.send_replace(false);
    }
}
