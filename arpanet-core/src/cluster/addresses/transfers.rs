//! Decides which node requests addresses, when, and from whom. [`ranges`](super::ranges) has the protocol of a transfer.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::mem::take;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;

use super::ranges::RangeOwner;
use super::state::Allocator;
use crate::admission::address_set::block_of;
use crate::cluster::membership::REPLICA_NODES;
use crate::cluster::records::record;
use crate::{AppNet, NodeAddr};

/// Time that a node keeps requesting addresses after a container last needed one.
const DEMAND_TTL: Duration = Duration::from_secs(10);

/// Time that a node waits for one member's answer before it asks another one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Networks in which a share is requested at the same time.
const MAX_SHARE_DEMANDS: usize = 8;

impl Allocator<'_> {
    /// Completes transfers, answers requests of other nodes, and sends own requests, if anything has changed that affects them.
    ///
    /// `new_nets` have got a name or their first claim. `have_hosts_changed` refers to the addresses that hosts use for other purposes.
    pub(crate) fn update(&mut self, new_nets: BTreeSet<AppNet>, have_hosts_changed: bool) {
        let has_changed = take(&mut self.addresses.published.has_changed) || !new_nets.is_empty();
        if have_hosts_changed {
            self.addresses.subnets.check_again();
        } else if !has_changed && !self.addresses.needs_update {
            return;
        }
        let Some(owner) = self.range_owner(self.local_node) else {
            return;
        };
        self.addresses.needs_update = false;
        self.correct_restored_ranges(owner);
        self.collect_range_changes(new_nets);
        self.complete_transfers(owner);
        self.answer_requests(owner);
        self.reclaim_unowned(owner);
        self.drop_finished_demands();
        self.demand_shares(owner);
        // Each owner gets one request at a time, and a new network must not wait for the shares of all others.
        if self.addresses.subnets.is_needed() {
            self.request_subnets(owner);
        }
        self.send_requests(owner);
        self.request_subnets(owner);
    }

    /// Queues the networks and /16s that changes may have affected.
    fn collect_range_changes(&mut self, mut nets: BTreeSet<AppNet>) {
        let mut blocks = take(&mut self.addresses.published.changed_blocks);
        self.addresses.subnets.is_waiting &=
            !self.addresses.have_members_changed && blocks.is_empty();
        // The node that reclaims addresses is a replica node, too.
        if !self.members.is_replica_node(self.local_node) {
            self.addresses.unchecked_nets.clear();
            return;
        }
        if take(&mut self.addresses.have_members_changed) {
            let named = self.networks.table.live_nets();
            nets.extend(named.chain(self.claims.claimed_nets()));
            blocks.extend(self.addresses.published.owned_blocks());
            blocks.extend(self.pool_blocks_to_reclaim());
        }
        blocks.extend(nets.iter().copied().map(block_of));
        self.addresses.unchecked_blocks.extend(blocks);
        self.addresses.unchecked_nets.extend(nets);
    }

    fn complete_transfers(&mut self, local: RangeOwner) {
        let (roster, records) = (self.members.roster(), &self.addresses.published);
        let ranges = &mut self.addresses.ranges;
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
            self.addresses.subnets.note_refusal(node, net);
            if let Some(demand) = self.addresses.demands.get_mut(&net)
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
            .addresses
            .published
            .requesting_nodes(local.node)
            .filter(|node| {
                *node != local.node && self.records.is_current(*node, record::RANGE_REQUESTS_KEY)
            })
            .filter_map(|node| self.range_owner(node))
            .collect();

        for receiver in receivers {
            let requests = self.addresses.published.range_requests(receiver.node);
            let request = requests.and_then(|requests| requests.open.get(&local.node));
            if let Some(request) = request.filter(|request| request.generation == local.generation)
                && !self.addresses.ranges.has_answered(receiver.node, request)
            {
                self.addresses
                    .unchecked_blocks
                    .insert(block_of(request.net));
                let (net, count) = (request.net, request.count);
                let run = match request.subnet_len {
                    Some(prefix_len) => {
                        self.addresses.subnets.check_again();
                        self.subnets_to_grant(local, net, prefix_len, count)
                    }
                    None => {
                        let mut in_use = self.addresses_in_use(net);
                        in_use.extend(self.first_addresses_in_use(net));
                        let range = self.assignable_range(net);
                        self.addresses
                            .ranges
                            .addresses_to_grant(local, range, count, &in_use)
                    }
                };
                self.addresses
                    .ranges
                    .answer_request(local, receiver, request, run);
            }
        }
    }

    /// Requests a share of each network in advance, so that the network does not depend on one node.
    fn demand_shares(&mut self, local: RangeOwner) {
        let none = BTreeSet::new();
        while self.addresses.demands.len() < MAX_SHARE_DEMANDS
            && let Some(net) = self.addresses.unchecked_nets.pop_first()
        {
            let owned =
                self.addresses
                    .ranges
                    .free_addresses(local, self.assignable_range(net), &none);
            if owned.is_empty() {
                self.addresses.add_demand(net);
            }
        }
    }

    fn drop_finished_demands(&mut self) {
        let mut demands = take(&mut self.addresses.demands);
        demands.retain(|net, demand| {
            demand.last_needed.elapsed() < DEMAND_TTL && !self.has_free_address(*net)
        });
        self.addresses.demands = demands;
    }

    /// Requests addresses in networks where this node needs one and has none.
    fn send_requests(&mut self, local: RangeOwner) {
        let mut demands = take(&mut self.addresses.demands);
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
            let granting = self.choose_granting_node(*net, &in_use, &demand.declined_by);
            let Some(owner) = granting.or_else(|| self.reclaiming_node(*net, &in_use)) else {
                continue;
            };
            if owner == local {
                self.addresses.unchecked_blocks.insert(block_of(*net));
                continue;
            }
            let share = self.share_size(*net);
            self.addresses.ranges.request(owner, *net, share, None);
            demand.last_request = Some(Instant::now());
            demand.awaits_reclaim = granting.is_none();
        }
        // Any change can help while a demand is open.
        self.addresses.needs_update |= !demands.is_empty();
        self.addresses.demands = demands;
    }

    /// Returns the member with the most free addresses.
    ///
    /// If several have the same number, the result is the next one after this node, which spreads the requests. Members with
    /// an open request are skipped.
    fn choose_granting_node(
        &self,
        net: AppNet,
        in_use: &BTreeSet<Ipv4Addr>,
        declined_by: &BTreeSet<NodeAddr>,
    ) -> Option<RangeOwner> {
        let open = &self.addresses.ranges.requests.open;
        let members = self.members.keys().copied();
        members
            .filter(|node| *node != self.local_node && self.members.is_alive(*node))
            .filter(|node| !declined_by.contains(node) && !open.contains_key(node))
            .filter_map(|node| self.range_owner(node))
            .map(|owner| (self.count_free_of(owner, net, in_use), owner))
            .filter(|(free, _)| *free > 0)
            .max_by_key(|(free, owner)| {
                let distance = owner.node.index().wrapping_sub(self.local_node.index());
                (*free, Reverse(distance))
            })
            .map(|(_, owner)| owner)
    }

    /// Returns how many addresses to request. All members together get half of the network. Replica nodes get more, because
    /// others request addresses from them.
    fn share_size(&self, net: AppNet) -> u32 {
        let members = self.members.len().max(1);
        let parts = match self.members.is_replica_node(self.local_node) {
            true => members.min(REPLICA_NODES),
            false => members,
        };
        self.assignable_range(net).count() / u32::try_from(2 * parts).unwrap_or(u32::MAX)
    }
}
