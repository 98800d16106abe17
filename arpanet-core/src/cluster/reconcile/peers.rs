//! Configures the other nodes as peers of the overlay, and stores the roster and the cluster keys.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use super::report::ReconcileReport;
use crate::admission::ClusterKeys;
use crate::cluster::event::ClusterEvent;
use crate::cluster::node::{NodeContext, NodeView};
use crate::discovery::MemberState;
use crate::overlay::PeerSpec;
use crate::roster::Roster;
use crate::{AppAddr, AppNet, Error, NodeAddr, Result};

/// What other tasks can watch about the peers.
#[derive(Debug, Default)]
pub(crate) struct PeerSignals {
    /// Peers that are configured in the overlay.
    pub(super) connected: watch::Sender<BTreeSet<NodeAddr>>,
    /// The nodes and subnets whose containers this host does not route.
    pub(super) foreign_subnets: watch::Sender<BTreeSet<(NodeAddr, AppNet)>>,
}

impl PeerSignals {
    /// Updates the subnets that these nodes use for another network than this host.
    fn update_foreign_subnets(
        &self,
        view: &NodeView,
        local_node: NodeAddr,
        nodes: &BTreeSet<NodeAddr>,
    ) {
        let others = nodes.iter().filter(|node| **node != local_node);
        let claims = others.flat_map(|node| view.claims.claims_of(*node));
        let foreign = claims.filter(|claim| view.networks.is_foreign(claim));
        let mut subnets: BTreeSet<_> = foreign
            .filter_map(|claim| Some((claim.node, claim.net()?)))
            .collect();
        self.foreign_subnets.send_if_modified(|current| {
            subnets.extend(current.iter().filter(|(node, _)| !nodes.contains(node)));
            std::mem::swap(current, &mut subnets);
            *current != subnets
        });
    }
}

/// The peers that the overlay has, and the roster and keys that are stored.
#[derive(Debug, Default)]
pub(super) struct AppliedPeers {
    /// Nodes with changes that are not applied yet.
    pending_nodes: BTreeSet<NodeAddr>,
    peers: BTreeMap<NodeAddr, PeerSpec>,
    member_states: BTreeMap<NodeAddr, MemberState>,
    flat_addresses: Vec<AppAddr>,
    roster: Roster,
    roster_current: bool,
    keys: Option<ClusterKeys>,
}

impl AppliedPeers {
    /// Collects the changes since the last call. They stay pending until they are applied, even if the reconciliation is cancelled.
    pub(super) fn collect_changes(&mut self, context: &NodeContext) {
        let have_members_changed = context
            .view()
            .collect_changed_nodes(&mut self.pending_nodes);
        self.roster_current &= !have_members_changed;
    }

    pub(crate) async fn reconcile(
        &mut self,
        context: &NodeContext,
        signals: &PeerSignals,
        report: &mut ReconcileReport,
    ) {
        let pending: Vec<NodeAddr> = self.pending_nodes.iter().copied().collect();
        signals.update_foreign_subnets(&context.view(), context.addr, &self.pending_nodes);
        let needs_announcement = context.overlay.capabilities().announcements;
        let has_records = context.discovery.capabilities().records;
        let mut peers: Vec<(NodeAddr, Option<PeerSpec>)> = {
            let view = context.view();
            let others = pending.iter().filter(|node| **node != context.addr);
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
            if let Err(error) = self.apply_peer(context, node, peer).await {
                failed.insert(node);
                report.other_errors.push(error);
            }
        }
        signals.connected.send_if_modified(|connected| {
            let mut changed = false;
            for node in &pending {
                changed |= match self.peers.contains_key(node) {
                    true => connected.insert(*node),
                    false => connected.remove(node),
                };
            }
            changed
        });
        for node in &pending {
            self.report_member_state(context, *node, report).await;
        }
        self.pending_nodes = failed;
        report.add_result(self.reconcile_flat_addresses(context).await);
        report.add_result(self.reconcile_roster(context).await);
        self.reconcile_keys(context, report).await;
    }

    async fn apply_peer(
        &mut self,
        context: &NodeContext,
        node: NodeAddr,
        peer: Option<PeerSpec>,
    ) -> Result<()> {
        match peer {
            _ if self.peers.get(&node) == peer.as_ref() => {}
            Some(peer) => {
                let result = context.overlay.connect(peer.clone()).await;
                result
                    .map_err(|error| error.context(format!("could not connect to node {node}")))?;
                self.peers.insert(node, peer);
            }
            None => {
                context.overlay.remove_peer(node).await?;
                self.peers.remove(&node);
            }
        }
        Ok(())
    }

    /// Emits an event if a member's state has changed, and reconnects a member that has returned.
    async fn report_member_state(
        &mut self,
        context: &NodeContext,
        node: NodeAddr,
        report: &mut ReconcileReport,
    ) {
        let Some(state) = context.view().members.get(&node).map(|member| member.state) else {
            self.member_states.remove(&node);
            return;
        };
        let previous = self.member_states.insert(node, state);
        if previous == Some(state) || node == context.addr {
            return;
        }
        context.emit(ClusterEvent::Member { node, state });
        if state == MemberState::Alive && previous == Some(MemberState::Down) {
            report.add_result(context.overlay.reconnect(node).await);
        }
    }

    async fn reconcile_flat_addresses(&mut self, context: &NodeContext) -> Result<()> {
        let flat_addresses = context.view().claims.flat_addresses();
        if self.flat_addresses != flat_addresses {
            context.overlay.allow_flat(&flat_addresses).await?;
            self.flat_addresses = flat_addresses;
        }

        Ok(())
    }

    /// Stores a changed roster immediately, because the node needs it to resume.
    async fn reconcile_roster(&mut self, context: &NodeContext) -> Result<()> {
        if self.roster_current {
            return Ok(());
        }
        let Ok(roster) = context.discovery.roster().await else {
            return Ok(());
        };
        if context.discovery.capabilities().records && context.view().set_roster(&roster) {
            context.wake_reconciler.notify_one();
        }
        let describe = |error: Error| error.context("could not store the roster");
        if roster == self.roster || context.membership.save_roster(&roster).map_err(describe)? {
            self.roster = roster;
            self.roster_current = true;
        }
        Ok(())
    }

    /// Stores rotated keys, and uses them for the admission of further nodes.
    async fn reconcile_keys(&mut self, context: &NodeContext, report: &mut ReconcileReport) {
        let keys = context.view().members.cluster_keys.clone();
        let Some(keys) = keys.filter(|keys| self.keys.as_ref() != Some(keys)) else {
            return;
        };
        let is_applied = match context.membership.save_keys(&keys) {
            // `lock` would deadlock: startup holds this lock while it waits for a reconciliation.
            Ok(true) => match context.lifecycle.try_lock() {
                Ok(lifecycle) => context.serve_keys(&keys, lifecycle).await,
                Err(_) => Ok(false),
            },
            result => result,
        };
        match is_applied {
            Ok(true) => self.keys = Some(keys),
            Ok(false) => report.needs_retry = true,
            Err(error) => report
                .other_errors
                .push(error.context("could not store the new cluster key")),
        }
    }
}
