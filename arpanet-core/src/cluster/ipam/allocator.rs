//! Assigns addresses from this node's ranges, and exchanges ranges with other nodes.
//!
//! [`ranges`](super::ranges) has the protocol of a transfer. This module decides which node requests addresses, when, and
//! from whom.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::sync::MutexGuard;
use tokio::time::{Instant, timeout_at};

use super::ranges::{AssignableRange, RangeOwner, count_addresses, free_runs};
use crate::admission::address_set::{AddressSet, block_of, offset};
use crate::admission::{OwnedRanges, RangeGrant};
use crate::cluster::node_view::{NodeView, REPLICA_NODES};
use crate::cluster::{NodeInner, record};
use crate::roster::Role;
use crate::{AppAddr, AppNet, Error, ErrorKind, NodeAddr, Result};

/// Time that a container waits for an address from another node. It must be longer than [`RECLAIM_DELAY`], so that addresses
/// of removed nodes can be reclaimed.
const GRANT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a container waits if the local disk is slow, or other containers use up the grants. A request must be stored
/// before it is published.
const MAX_GRANT_WAIT: Duration = Duration::from_secs(30);

/// Time that a node keeps requesting addresses after a container last needed one.
const DEMAND_TTL: Duration = Duration::from_secs(10);

/// Time that a node waits for one member's answer before it asks another one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that addresses must have no owner before they are reclaimed, while all members are reachable.
const RECLAIM_DELAY: Duration = Duration::from_secs(2);

/// Time that an assigned address is reserved for a container that is being created.
const ASSIGNMENT_TTL: Duration = Duration::from_secs(30);

/// Networks in which a share is requested at the same time.
const MAX_SHARE_DEMANDS: usize = 8;

/// A network in which this node needs an address and has none.
#[derive(Debug)]
struct AddressDemand {
    created: Instant,
    /// When a container last needed an address.
    last_needed: Instant,
    /// When this node last requested addresses.
    last_request: Option<Instant>,
    /// Members that had no free address.
    declined_by: BTreeSet<NodeAddr>,
    /// Whether the last request was sent to start a reclaim. An empty grant then does not count as a refusal.
    awaits_reclaim: bool,
}

/// State of the address assignment and of range transfers.
#[derive(Debug, Default)]
pub(crate) struct AllocatorState {
    /// The ranges on disk, which may be published.
    pub(crate) stored: OwnedRanges,
    demands: BTreeMap<AppNet, AddressDemand>,
    /// Addresses assigned to containers that are being created.
    recently_assigned: BTreeMap<Ipv4Addr, Instant>,
    /// When this node last searched for addresses without an owner.
    last_search: Option<Instant>,
    /// Addresses without an owner by /16, and when they were first found.
    unowned: BTreeMap<AppNet, (Instant, AddressSet)>,
    /// Since when a restored node knows the ranges of all members.
    pub(super) complete_since: Option<Instant>,
    /// Whether the next reconciliation must update the ranges.
    pub(crate) needs_update: bool,
    /// Whether members have changed, so that all networks have to be checked again.
    pub(crate) have_members_changed: bool,
    /// Networks in which this node may need a share in advance.
    unchecked_nets: BTreeSet<AppNet>,
    /// /16s that may have addresses without an owner.
    unchecked_blocks: BTreeSet<AppNet>,
    /// Why the ranges could not be stored or published.
    pub(crate) last_error: Option<String>,
}

impl AllocatorState {
    fn add_demand(&mut self, net: AppNet) -> Instant {
        let now = Instant::now();
        self.needs_update = true;
        let demand = self.demands.entry(net).or_insert_with(|| AddressDemand {
            created: now,
            last_needed: now,
            last_request: None,
            declined_by: BTreeSet::new(),
            awaits_reclaim: false,
        });
        demand.last_needed = now;
        demand.created
    }
}

impl NodeView {
    /// Whether a change of the ranges is still being stored.
    fn is_storing_ranges(&self) -> bool {
        self.allocator.stored != self.ipam.ranges && self.allocator.last_error.is_none()
    }

    pub(super) fn range_owner(&self, node: NodeAddr) -> Option<RangeOwner> {
        let holder = self.roster.holder(node)?;
        Some(RangeOwner {
            node,
            generation: holder.generation,
            is_founder: holder.role == Role::Boot,
        })
    }

    /// Returns this node as an owner of addresses. Fails outside of a cluster.
    pub(super) fn local_owner(&self, local_node: NodeAddr) -> Result<RangeOwner> {
        self.range_owner(local_node).ok_or_else(|| {
            let message = format!("node {local_node} is not in a cluster");
            Error::new(ErrorKind::Unavailable, message)
        })
    }

    pub(super) fn assignable_range(&self, net: AppNet) -> AssignableRange {
        let all = AssignableRange::from(net);
        let range = self.settings_of(net).and_then(|settings| settings.ip_range);
        range.map_or(all, |range| all.within(range))
    }

    /// Assigns a free address from this node's ranges, and reserves it until the container is created.
    pub(crate) fn assign_free_address(
        &mut self,
        local_node: NodeAddr,
        net: AppNet,
        in_use: &BTreeSet<Ipv4Addr>,
    ) -> Result<AppAddr> {
        let owner = self.local_owner(local_node)?;
        let ip = self
            .ipam
            .ranges
            .first_free(owner, self.assignable_range(net), in_use);
        let ip = ip.ok_or_else(|| self.no_free_address_error(local_node, net))?;
        self.allocator.recently_assigned.insert(ip, Instant::now());
        net.addr(ip)
    }

    /// Ends the reservation of addresses whose containers now exist, or were not created.
    pub(crate) fn finish_assignment(&mut self, ips: impl IntoIterator<Item = Ipv4Addr>) {
        for ip in ips {
            self.allocator.recently_assigned.remove(&ip);
        }
    }

    /// Returns the addresses that are reserved for containers being created.
    pub(crate) fn recently_assigned(&self) -> impl Iterator<Item = Ipv4Addr> {
        let assigned = self.allocator.recently_assigned.iter();
        let recent = assigned.filter(|(_, since)| since.elapsed() < ASSIGNMENT_TTL);
        recent.map(|(ip, _)| *ip)
    }

    /// Whether this node has a free address in the network. Also true outside of a cluster, where waiting cannot help.
    pub(crate) fn has_free_address(&self, local_node: NodeAddr, net: AppNet) -> bool {
        let Some(owner) = self.range_owner(local_node) else {
            return true;
        };
        let ranges = &self.ipam.ranges;
        ranges
            .first_free(
                owner,
                self.assignable_range(net),
                &self.addresses_in_use(net),
            )
            .is_some()
    }

    /// Counts the free addresses of another node, as far as its records are known here.
    fn count_free_of(&self, owner: RangeOwner, net: AppNet, in_use: &BTreeSet<Ipv4Addr>) -> u32 {
        let range = self.assignable_range(net);
        let free = match self.records.owned_range(owner.node, block_of(net)) {
            Some(owned) => free_runs(owned, range, in_use),
            None if owner.is_founder => free_runs(&AddressSet::full(), range, in_use),
            None => Vec::new(),
        };
        count_addresses(&free)
    }

    /// Returns the reason why this node has no free address.
    fn no_free_address_error(&self, local_node: NodeAddr, net: AppNet) -> Error {
        if let Some(failure) = &self.allocator.last_error {
            return Error::new(ErrorKind::Unavailable, failure.clone());
        }
        let in_use = self.addresses_in_use(net);
        let demand = self.allocator.demands.get(&net);
        let has_declined = |node| demand.is_some_and(|demand| demand.declined_by.contains(&node));
        let owners = self.roster.holders().map(|holder| holder.node);
        let owner = owners
            .filter(|node| *node != local_node && !has_declined(*node))
            .filter_map(|node| self.range_owner(node))
            .map(|owner| (self.count_free_of(owner, net, &in_use), owner.node))
            .filter(|(free, _)| *free > 0)
            .max_by_key(|(free, node)| (!self.is_alive(*node), *free));
        if let Some((_, node)) = owner {
            let why = match self.is_alive(node) {
                true => "has not granted any in time",
                false => "is unreachable",
            };
            let message = format!("the free addresses of {net} belong to node {node}, which {why}");
            return Error::new(ErrorKind::Unavailable, message).with_hint(format!(
                "request a specific IP of {net}, or wait for node {node}"
            ));
        }
        let unowned = self.unowned_addresses(local_node, block_of(net));
        if !free_runs(&unowned, self.assignable_range(net), &in_use).is_empty() {
            let message = format!("the free addresses of {net} belonged to a removed node");
            return Error::new(ErrorKind::Unavailable, message).with_hint(
                "they are reclaimed when all members are reachable; remove members that are lost: arpanet2 forget A.B",
            );
        }
        let message = match self.settings_of(net).and_then(|settings| settings.ip_range) {
            Some(range) => format!("all addresses in the range {range} of {net} are in use"),
            None => format!("all addresses of {net} are in use"),
        };
        Error::new(ErrorKind::Exhausted, message)
            .with_hint("remove containers from the network, or use a larger one")
    }

    /// Completes transfers, answers requests of other nodes, and sends own requests.
    pub(crate) fn update_ranges(&mut self, local_node: NodeAddr) {
        let Some(owner) = self.range_owner(local_node) else {
            return;
        };
        self.allocator.needs_update = false;
        self.correct_restored_ranges(owner);
        self.collect_range_changes(local_node);
        self.complete_transfers(owner);
        self.answer_requests(owner);
        self.reclaim_unowned(owner);
        self.drop_finished_demands(owner);
        self.demand_shares(owner);
        // Each owner gets one request at a time, and a new network must not wait for the shares of all others.
        if self.subnets.is_needed() {
            self.request_subnets(owner);
        }
        self.send_requests(owner);
        self.request_subnets(owner);
    }

    /// Queues the networks and /16s that changes may have affected.
    fn collect_range_changes(&mut self, local_node: NodeAddr) {
        let mut nets = take(&mut self.records.changes.new_nets);
        let mut blocks = take(&mut self.records.changes.blocks);
        self.subnets.is_waiting &= !self.allocator.have_members_changed && blocks.is_empty();
        if take(&mut self.records.reports.have_changed) {
            self.subnets.check_again();
        }
        // The node that reclaims addresses is a replica node, too.
        if !self.is_replica_node(local_node) {
            self.allocator.unchecked_nets.clear();
            return;
        }
        if take(&mut self.allocator.have_members_changed) {
            let named = self.records.networks.live_nets();
            nets.extend(named.chain(self.records.claimed_nets()));
            blocks.extend(self.records.owned_blocks());
            blocks.extend(self.pool_blocks_to_reclaim());
        }
        blocks.extend(nets.iter().copied().map(block_of));
        self.allocator.unchecked_blocks.extend(blocks);
        self.allocator.unchecked_nets.extend(nets);
    }

    fn complete_transfers(&mut self, local: RangeOwner) {
        let (roster, records) = (&self.roster, &self.records);
        let ranges = &mut self.ipam.ranges;
        let holds = |node: &NodeAddr, generation: u32| {
            let holder = roster.holder(*node);
            holder.is_some_and(|holder| holder.generation == generation)
        };
        // Cancels transfers with removed nodes. Their addresses have no owner now.
        ranges
            .grants
            .retain(|node, grant| holds(node, grant.generation));
        let requests = &mut ranges.requests.open;
        requests.retain(|node, request| holds(node, request.generation));
        let owners: Vec<NodeAddr> = requests.keys().copied().collect();
        for node in owners {
            let grant = records.grant_to(node, local.node);
            let Some(net) = grant.and_then(|grant| ranges.accept_grant(local, node, grant)) else {
                continue;
            };
            self.subnets.note_refusal(node, net);
            if let Some(demand) = self.allocator.demands.get_mut(&net)
                && !demand.awaits_reclaim
            {
                demand.declined_by.insert(node);
                demand.last_request = None;
            }
        }
        ranges.drop_accepted_grants(local, |node| records.range_requests(node));
    }

    fn answer_requests(&mut self, local: RangeOwner) {
        let receivers: Vec<RangeOwner> = self
            .records
            .requesting_nodes(local.node)
            .filter(|node| *node != local.node)
            .filter_map(|node| self.range_owner(node))
            .collect();

        for receiver in receivers {
            let requests = self.records.range_requests(receiver.node);
            let request = requests.and_then(|requests| requests.open.get(&local.node));
            if let Some(request) = request.filter(|request| request.generation == local.generation)
                && !self.ipam.ranges.has_answered(receiver.node, request)
            {
                self.allocator
                    .unchecked_blocks
                    .insert(block_of(request.net));
                let (net, count) = (request.net, request.count);
                let run = match request.subnet_len {
                    Some(prefix_len) => {
                        self.subnets.check_again();
                        self.subnets_to_grant(local, net, prefix_len, count)
                    }
                    None => {
                        let mut in_use = self.addresses_in_use(net);
                        in_use.extend(self.first_addresses_in_use(net));
                        let range = self.assignable_range(net);
                        self.ipam
                            .ranges
                            .addresses_to_grant(local, range, count, &in_use)
                    }
                };
                self.ipam
                    .ranges
                    .answer_request(local, receiver, request, run);
            }
        }
    }

    /// Returns the addresses of a /16 that no node owns. The result is valid only while all members are reachable.
    fn unowned_addresses(&self, local_node: NodeAddr, block: AppNet) -> AddressSet {
        let ranges = &self.ipam.ranges;
        let mut covered: Vec<(u16, u16)> = Vec::new();
        for holder in self.roster.holders() {
            let node = holder.node;
            let (range, grants): (_, Vec<&RangeGrant>) = match node == local_node {
                true => (ranges.owned.get(&block), ranges.grants.values().collect()),
                false => (
                    self.records.owned_range(node, block),
                    self.records.grants_of(node).collect(),
                ),
            };
            match range {
                Some(range) => covered.extend(range.runs()),
                None if holder.role == Role::Boot => return AddressSet::default(),
                None => {}
            }
            let granted = grants.into_iter().filter_map(|grant| grant.range);
            let granted = granted.filter(|(first, last)| {
                first <= last && block.contains(*first) && block.contains(*last)
            });
            covered.extend(granted.map(|(first, last)| (offset(first), offset(last))));
        }
        covered.into_iter().collect::<AddressSet>().complement()
    }

    /// Whether all other members are reachable, and have published their ranges.
    pub(super) fn knows_all_ranges(&self, local_node: NodeAddr) -> bool {
        self.roster.holders().all(|holder| {
            let node = holder.node;
            let has_published = self.records.is_current(node, record::RANGE_REQUESTS_KEY);
            node == local_node || (self.is_alive(node) && has_published)
        })
    }

    /// Reclaims addresses without an owner, such as those of removed nodes and interrupted transfers.
    ///
    /// Only the member with the lowest address does this. All members must be reachable and have published their ranges.
    fn reclaim_unowned(&mut self, local: RangeOwner) {
        let first = self.roster.holders().next();
        if first.is_none_or(|first| first.node != local.node)
            || self.allocator.unchecked_blocks.is_empty()
        {
            return;
        }
        let last_search = self.allocator.last_search;
        if last_search.is_some_and(|at| at.elapsed() < RECLAIM_DELAY / 4) {
            self.allocator.needs_update = true;
            return;
        }
        self.allocator.last_search = Some(Instant::now());
        if !self.knows_all_ranges(local.node) {
            self.allocator.unowned.clear();
            return;
        }
        let unowned: BTreeMap<AppNet, AddressSet> = self
            .allocator
            .unchecked_blocks
            .iter()
            .map(|block| (*block, self.unowned_addresses(local.node, *block)))
            .filter(|(_, unowned)| !unowned.is_empty())
            .collect();
        self.allocator.unchecked_blocks = unowned.keys().copied().collect();
        self.allocator.needs_update |= !unowned.is_empty();
        let mut previous = take(&mut self.allocator.unowned);
        for (block, unowned) in unowned {
            let (since, unowned) = match previous.remove(&block) {
                Some((since, previous)) => (since, unowned.intersection(&previous)),
                None => (Instant::now(), unowned),
            };
            if since.elapsed() >= RECLAIM_DELAY {
                self.ipam.ranges.reclaim(local, block, &unowned);
            } else if !unowned.is_empty() {
                self.allocator.unowned.insert(block, (since, unowned));
            }
        }
    }

    /// Requests a share of each network in advance, so that the network does not depend on one node.
    fn demand_shares(&mut self, local: RangeOwner) {
        let none = BTreeSet::new();
        while self.allocator.demands.len() < MAX_SHARE_DEMANDS
            && let Some(net) = self.allocator.unchecked_nets.pop_first()
        {
            let owned = self
                .ipam
                .ranges
                .free_addresses(local, self.assignable_range(net), &none);
            if owned.is_empty() {
                self.allocator.add_demand(net);
            }
        }
    }

    fn drop_finished_demands(&mut self, local: RangeOwner) {
        let mut demands = take(&mut self.allocator.demands);
        demands.retain(|net, demand| {
            demand.last_needed.elapsed() < DEMAND_TTL && !self.has_free_address(local.node, *net)
        });
        self.allocator.demands = demands;
    }

    /// Requests addresses in networks where this node needs one and has none.
    fn send_requests(&mut self, local: RangeOwner) {
        let mut demands = take(&mut self.allocator.demands);
        // Older demands come first, so that a container never waits for the shares of all networks.
        let mut by_age: Vec<_> = demands.iter_mut().collect();
        by_age.sort_by_key(|(_, demand)| demand.created);
        for (net, demand) in by_age {
            if demand
                .last_request
                .is_some_and(|requested_at| requested_at.elapsed() < REQUEST_TIMEOUT)
            {
                continue;
            }
            let in_use = self.addresses_in_use(*net);
            let granting =
                self.choose_granting_node(local.node, *net, &in_use, &demand.declined_by);
            let Some(owner) = granting.or_else(|| self.reclaiming_node(local.node, *net, &in_use))
            else {
                continue;
            };
            if owner == local {
                self.allocator.unchecked_blocks.insert(block_of(*net));
                continue;
            }
            let share = self.share_size(local.node, *net);
            self.ipam.ranges.request(owner, *net, share);
            demand.last_request = Some(Instant::now());
            demand.awaits_reclaim = granting.is_none();
        }
        // Any change can help while a demand is open.
        self.allocator.needs_update |= !demands.is_empty();
        self.allocator.demands = demands;
    }

    /// Returns the member that reclaims addresses, if the network has free addresses without an owner.
    ///
    /// That member needs a request, because no record names the unused networks of a removed boot node.
    fn reclaiming_node(
        &self,
        local_node: NodeAddr,
        net: AppNet,
        in_use: &BTreeSet<Ipv4Addr>,
    ) -> Option<RangeOwner> {
        let requested = self.ipam.ranges.requests.open.keys();
        let mut requested = requested.filter_map(|node| self.range_owner(*node));
        if requested
            .any(|owner| self.is_alive(owner.node) && self.count_free_of(owner, net, in_use) > 0)
        {
            return None;
        }
        let unowned = self.unowned_addresses(local_node, block_of(net));
        let first = self.roster.holders().next()?.node;
        let has_open_request = self.ipam.ranges.requests.open.contains_key(&first);
        let has_unowned = !free_runs(&unowned, self.assignable_range(net), in_use).is_empty();
        self.range_owner(first)
            .filter(|_| has_unowned && !has_open_request)
    }

    /// Returns the member with the most free addresses.
    ///
    /// If several have the same number, the result is the next one after this node, which spreads the requests. Members with
    /// an open request are skipped.
    fn choose_granting_node(
        &self,
        local_node: NodeAddr,
        net: AppNet,
        in_use: &BTreeSet<Ipv4Addr>,
        declined_by: &BTreeSet<NodeAddr>,
    ) -> Option<RangeOwner> {
        let open = &self.ipam.ranges.requests.open;
        let members = self.members.keys().copied();
        members
            .filter(|node| *node != local_node && self.is_alive(*node))
            .filter(|node| !declined_by.contains(node) && !open.contains_key(node))
            .filter_map(|node| self.range_owner(node))
            .map(|owner| (self.count_free_of(owner, net, in_use), owner))
            .filter(|(free, _)| *free > 0)
            .max_by_key(|(free, owner)| {
                let distance = owner.node.index().wrapping_sub(local_node.index());
                (*free, Reverse(distance))
            })
            .map(|(_, owner)| owner)
    }

    /// Returns how many addresses to request. All members together get half of the network. Replica nodes get more, because
    /// others request addresses from them.
    fn share_size(&self, local_node: NodeAddr, net: AppNet) -> u32 {
        let members = self.members.len().max(1);
        let parts = match self.is_replica_node(local_node) {
            true => members.min(REPLICA_NODES),
            false => members,
        };
        self.assignable_range(net).count() / u32::try_from(2 * parts).unwrap_or(u32::MAX)
    }
}

impl NodeInner {
    /// Waits until this node has a free address in the network. Another node may have to grant one.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`] if all addresses are in use, and [`ErrorKind::Unavailable`] if the remaining ones belong to
    /// an unreachable node.
    pub(crate) async fn wait_for_free_address(&self, net: AppNet) -> Result<()> {
        let mut reconcile_count = self.reconcile_count.subscribe();
        if self.view().has_free_address(self.addr, net) {
            return Ok(());
        }
        self.view().allocator.add_demand(net);
        self.wake_reconciler.notify_one();
        let started = Instant::now();
        // The request is published after it has been stored.
        let mut requested = started;
        loop {
            // `self` keeps the sender alive.
            let timed_out = timeout_at(requested + GRANT_TIMEOUT, reconcile_count.changed())
                .await
                .is_err();
            let mut view = self.view();
            if view.has_free_address(self.addr, net) {
                return Ok(());
            }
            // Concurrent calls can use up a grant. The next request has its own time limit.
            let demanded = match view.allocator.demands.get(&net) {
                Some(demand) => demand.created,
                None => {
                    self.wake_reconciler.notify_one();
                    view.allocator.add_demand(net)
                }
            };
            let is_progressing = demanded > requested || view.is_storing_ranges();
            if is_progressing && started.elapsed() < MAX_GRANT_WAIT {
                requested = Instant::now();
            } else if timed_out {
                return Err(view.no_free_address_error(self.addr, net));
            }
        }
    }

    /// Takes `address_change_lock` when this node has a free address in `net`. The lock stays free during the wait.
    pub(crate) async fn lock_with_free_address(&self, net: AppNet) -> Result<MutexGuard<'_, ()>> {
        self.view().check_no_overlap(net)?;
        loop {
            self.wait_for_free_address(net).await?;
            let guard = self.address_change_lock.lock().await;
            if self.view().has_free_address(self.addr, net) {
                return Ok(guard);
            }
        }
    }

    /// Requests an address if the node has none in the network.
    ///
    /// Returns `None` if a free address exists, `Some(Ok(()))` while the caller should wait, and `Some(Err(_))` after a
    /// timeout.
    pub(crate) fn pending_demand(&self, net: AppNet) -> Option<Result<(), Error>> {
        let mut view = self.view();
        if view.has_free_address(self.addr, net) {
            return None;
        }
        let since = view.allocator.add_demand(net);
        let limit = match view.is_storing_ranges() {
            true => MAX_GRANT_WAIT,
            false => GRANT_TIMEOUT,
        };
        Some(match since.elapsed() < limit {
            true => Ok(()),
            false => Err(view.no_free_address_error(self.addr, net)),
        })
    }
}

#[cfg(test)]
mod tests;
