//! Ownership of address ranges and their transfer between nodes, without I/O.
//!
//! Each address has one owner, and only the owner assigns it. Initially, the node that created the cluster owns all
//! addresses. A transfer has three steps, and each is stored before it is published:
//!
//! 1. The receiver publishes a [`RangeRequest`] with an id that it never reuses.
//! 2. The owner removes a run of free addresses from its ranges, and publishes it as a [`RangeGrant`] with the same id.
//! 3. The receiver adds the run to its ranges, publishes them, and closes the request. Then the owner deletes the grant.
//!
//! A grant is valid only while its request is open. Delayed or repeated messages therefore cannot transfer an address twice.
//! Completed transfers leave no state, which keeps the records small.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use bytes::Bytes;
use ipnet::Ipv4Net;

use crate::admission::address_set::{AddressSet, address_at, block_of, offset};
use crate::admission::{OwnedRanges, RangeGrant, RangeRequest, RangeRequests};
use crate::cluster::records::record;
use crate::{AppNet, NodeAddr, Result};

/// Maximum number of open requests of a node, which share one record. Requests stay open only while their owner is
/// unreachable.
const MAX_OPEN_REQUESTS: usize = 100;

/// A node that owns addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RangeOwner {
    pub(crate) node: NodeAddr,
    /// The node's generation in the roster. A node that replaces another at the same address does not own its ranges.
    pub(crate) generation: u32,
    /// Whether the node has created the cluster.
    pub(crate) is_founder: bool,
}

impl RangeRequests {
    /// Whether the request with this id was sent to `owner` and is closed now.
    fn has_closed(&self, owner: NodeAddr, request_id: u64) -> bool {
        let open = self.open.get(&owner);
        request_id <= self.last_id && open.is_none_or(|request| request.request_id != request_id)
    }
}

/// The addresses of a network that containers without a fixed address can get.
#[derive(Debug, Clone, Copy)]
pub(super) struct AssignableRange {
    net: AppNet,
    first: u16,
    last: u16,
}

impl From<AppNet> for AssignableRange {
    /// Omits the network address, the first host address (usually the gateway's) and the broadcast address.
    fn from(net: AppNet) -> Self {
        let cidr = net.cidr();
        let (first, last) = (offset(cidr.network()) + 2, offset(cidr.broadcast()) - 1);
        Self { net, first, last }
    }
}

impl AssignableRange {
    /// Returns the part within a network's `ip_range`. Ignores a range without an assignable address.
    pub(super) fn within(self, range: Ipv4Net) -> Self {
        let first = self.first.max(offset(range.network()));
        let last = self.last.min(offset(range.broadcast()));
        match first <= last {
            true => Self {
                first,
                last,
                ..self
            },
            false => self,
        }
    }

    /// Returns the first and the last offset.
    pub(super) const fn bounds(self) -> (u16, u16) {
        (self.first, self.last)
    }

    pub(crate) fn count(self) -> u32 {
        run_length(self.bounds())
    }
}

/// Returns the runs of `set` that are in `range` and not in use.
pub(super) fn free_runs(
    set: &AddressSet,
    range: impl Into<AssignableRange>,
    in_use: &BTreeSet<Ipv4Addr>,
) -> Vec<(u16, u16)> {
    let AssignableRange { net, first, last } = range.into();
    let block = block_of(net);
    let mut free = Vec::new();
    for (mut from, to) in set.runs_within(first, last) {
        for ip in in_use.range(address_at(block, from)..=address_at(block, to)) {
            let at = offset(*ip);
            if from < at {
                free.push((from, at - 1));
            }
            // This does not overflow, because the broadcast address is never in `set`'s assignable part.
            from = at + 1;
        }
        if from <= to {
            free.push((from, to));
        }
    }
    free
}

fn run_length((first, last): (u16, u16)) -> u32 {
    u32::from(last - first) + 1
}

/// Counts the addresses of all runs.
pub(super) fn count_addresses(runs: &[(u16, u16)]) -> u32 {
    runs.iter().copied().map(run_length).sum()
}

/// Returns the addresses that a node owns in a /16, given its entry for that /16. Without an entry, only the founder owns any.
pub(super) fn owned_addresses(entry: Option<&AddressSet>, is_founder: bool) -> AddressSet {
    match entry {
        Some(owned) => owned.clone(),
        None if is_founder => AddressSet::full(),
        None => AddressSet::default(),
    }
}

impl OwnedRanges {
    /// Returns the local node's addresses of a /16.
    pub(super) fn owned_mut(&mut self, local: RangeOwner, block: AppNet) -> &mut AddressSet {
        let initial = || owned_addresses(None, local.is_founder);
        self.owned.entry(block).or_insert_with(initial)
    }

    /// Returns the local node's free addresses of a network, as runs.
    pub(super) fn free_addresses(
        &self,
        local: RangeOwner,
        range: impl Into<AssignableRange>,
        in_use: &BTreeSet<Ipv4Addr>,
    ) -> Vec<(u16, u16)> {
        let range = range.into();
        let owned = owned_addresses(self.owned.get(&block_of(range.net)), local.is_founder);
        free_runs(&owned, range, in_use)
    }

    /// Returns the local node's lowest free address of a network.
    pub(super) fn first_free(
        &self,
        local: RangeOwner,
        range: impl Into<AssignableRange>,
        in_use: &BTreeSet<Ipv4Addr>,
    ) -> Option<Ipv4Addr> {
        let range = range.into();
        let free = self.free_addresses(local, range, in_use);
        let first = free.first().map(|(first, _)| *first);
        first.map(|first| address_at(block_of(range.net), first))
    }

    /// Requests `count` addresses of a network, unless another request to the same owner is open.
    ///
    /// With `subnet_len`, it requests them as whole subnets of a part of the pool.
    pub(super) fn request(
        &mut self,
        owner: RangeOwner,
        net: AppNet,
        count: u32,
        subnet_len: Option<u8>,
    ) {
        let RangeRequests { last_id, open } = &mut self.requests;
        if open.contains_key(&owner.node) {
            return;
        }
        *last_id = last_id.saturating_add(1);
        let request = RangeRequest {
            generation: owner.generation,
            request_id: *last_id,
            net,
            count,
            subnet_len,
        };
        open.insert(owner.node, request);
        if open.len() > MAX_OPEN_REQUESTS {
            let oldest = open.iter().min_by_key(|(_, request)| request.request_id);
            let oldest = oldest.map(|(owner, _)| *owner);
            // If this request is granted later, the addresses are reclaimed.
            oldest.and_then(|owner| open.remove(&owner));
        }
    }

    /// Whether this request or a later one of its sender has been answered.
    pub(super) fn has_answered(&self, receiver: NodeAddr, request: &RangeRequest) -> bool {
        let previous = self.grants.get(&receiver);
        previous.is_some_and(|grant| grant.request_id >= request.request_id)
    }

    /// Returns the addresses for a request of `count`: the end of the longest free run, but at most half of the free addresses.
    pub(super) fn addresses_to_grant(
        &self,
        local: RangeOwner,
        range: impl Into<AssignableRange>,
        count: u32,
        in_use: &BTreeSet<Ipv4Addr>,
    ) -> Option<(u16, u16)> {
        let free = self.free_addresses(local, range, in_use);
        let (first, last) = free.iter().copied().max_by_key(|run| run_length(*run))?;
        let limit = count_addresses(&free)
            .div_ceil(2)
            .min(run_length((first, last)));
        let more = count.clamp(1, limit) - 1;
        Some((last - u16::try_from(more).unwrap_or(u16::MAX), last))
    }

    /// Answers a request with a run of the local node's addresses, unless it [has been answered](Self::has_answered).
    pub(super) fn answer_request(
        &mut self,
        local: RangeOwner,
        receiver: RangeOwner,
        request: &RangeRequest,
        run: Option<(u16, u16)>,
    ) {
        if self.has_answered(receiver.node, request) {
            return;
        }
        let block = block_of(request.net);
        let range = run.map(|(first, last)| {
            self.owned_mut(local, block).remove(first, last);
            (address_at(block, first), address_at(block, last))
        });
        let grant = RangeGrant {
            generation: receiver.generation,
            request_id: request.request_id,
            range,
        };
        self.grants.insert(receiver.node, grant);
    }

    /// Adds granted addresses to the local node's ranges, and closes the request. Returns the network if `owner` had no free
    /// address.
    pub(super) fn accept_grant(
        &mut self,
        local: RangeOwner,
        owner: NodeAddr,
        grant: &RangeGrant,
    ) -> Option<AppNet> {
        let request = self.requests.open.get(&owner)?;
        if (grant.generation, grant.request_id) != (local.generation, request.request_id) {
            return None;
        }
        let net = request.net;
        self.requests.open.remove(&owner);
        let range = grant
            .range
            .filter(|(first, last)| first <= last && net.contains(*first) && net.contains(*last));
        let Some((first, last)) = range else {
            return Some(net);
        };
        self.owned_mut(local, block_of(net))
            .insert(offset(first), offset(last));
        None
    }

    /// Deletes the grants whose receivers have closed the request.
    pub(super) fn drop_accepted_grants<'a>(
        &mut self,
        local: RangeOwner,
        requests: impl Fn(NodeAddr) -> Option<&'a RangeRequests>,
    ) {
        self.grants.retain(|receiver, grant| {
            let requests = requests(*receiver);
            !requests.is_some_and(|requests| requests.has_closed(local.node, grant.request_id))
        });
    }

    /// Adds addresses without an owner to the local node's ranges.
    pub(super) fn reclaim(&mut self, local: RangeOwner, block: AppNet, unowned: &AddressSet) {
        let owned = self.owned_mut(local, block);
        *owned = owned.runs().chain(unowned.runs()).collect();
    }

    /// Returns the records in the order of publication. Omits the /16s that have not changed since `published`.
    ///
    /// A transferred address is in at least one record at any time, even if other nodes have received only some of them.
    pub(crate) fn to_records(&self, published: Option<&Self>) -> Result<Vec<(String, Bytes)>> {
        let mut grants: BTreeMap<String, BTreeMap<NodeAddr, &RangeGrant>> = BTreeMap::new();
        for (receiver, grant) in &self.grants {
            let record = grants.entry(record::grants_key(*receiver)).or_default();
            record.insert(*receiver, grant);
        }
        let mut records = Vec::new();
        for (key, grants) in grants {
            records.push((key, record::encode(&grants)?));
        }
        for (block, owned) in &self.owned {
            if published.and_then(|published| published.owned.get(block)) != Some(owned) {
                records.push((record::range_key(*block), record::encode(owned)?));
            }
        }
        let requests = record::encode(&self.requests)?;
        records.push((record::RANGE_REQUESTS_KEY.to_owned(), requests));
        Ok(records)
    }
}

#[cfg(test)]
mod tests;
