//! Fixed addresses of containers, which automatic assignment avoids while the containers are stopped. Without I/O.
//!
//! A node never assigns or grants the addresses of its own containers. It publishes those outside of its ranges, as one record for each
//! /16. The owner of the range stores them, because no node has the records of a host that is down after all nodes were off.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Bound::{Excluded, Unbounded};

use ipnet::Ipv4Net;

use super::state::Allocator;
use crate::admission::address_set::{AddressSet, address_at, block_of, offset};
use crate::cluster::containers::{LOGICAL_TIME_LABEL, active_namespace, effective_addresses};
use crate::cluster::records::record;
use crate::discovery::{Record, RecordKey};
use crate::runtime::Container;
use crate::watch::Change;
use crate::{AppAddr, AppNet, NodeAddr};

/// Addresses by their /16.
pub(crate) type AddressesByBlock = BTreeMap<AppNet, AddressSet>;

/// The fixed addresses of other nodes.
#[derive(Debug, Default)]
pub(crate) struct FixedAddresses {
    /// `None` until the stored addresses are loaded.
    by_node: Option<BTreeMap<NodeAddr, AddressesByBlock>>,
    /// Nodes whose records have changed since the last reconciliation.
    changed: BTreeSet<NodeAddr>,
    /// See [`IpamState::fixed_addresses`](crate::admission::IpamState::fixed_addresses).
    pub(super) stored: BTreeMap<NodeAddr, AddressesByBlock>,
}

impl FixedAddresses {
    pub(crate) fn note_change(&mut self, change: &Change<(NodeAddr, RecordKey), Record>) {
        match change {
            Change::Upsert((node, key), _) | Change::Removed((node, key))
                if key.starts_with(record::FIXED_PREFIX) || key == record::RANGE_REQUESTS_KEY =>
            {
                self.changed.insert(*node);
            }
            Change::Snapshot(records) => self.changed.extend(records.keys().map(|(node, _)| node)),
            _ => {}
        }
    }

    /// Whether a container of another host keeps this address.
    pub(crate) fn contains(&self, addr: AppAddr) -> bool {
        let (block, at) = (addr.net().map(block_of), offset(addr.ip()));
        let nodes = self.by_node.iter().flatten();
        let mut sets = nodes.filter_map(|(_, blocks)| blocks.get(&block?));
        sets.any(|set| set.runs_within(at, at).next().is_some())
    }
}

/// Whether the container is stopped, and the cluster has not assigned this address to it.
fn is_stopped_with_fixed_address(container: &Container, addr: AppAddr) -> bool {
    active_namespace(container).is_none()
        && !container.spec.labels.contains_key(LOGICAL_TIME_LABEL)
        && effective_addresses(&container.spec).contains(&(addr, None))
}

impl Allocator<'_> {
    /// Returns the addresses of this host's containers that other nodes could assign.
    pub(crate) fn addresses_outside_of_ranges(&self) -> AddressesByBlock {
        let mut outside = AddressesByBlock::new();
        let addrs = &self.local_claims.container_addrs;
        let mut next = addrs.first();
        while let Some(addr) = next
            && let Ok(block) = AppNet::new(Ipv4Net::new_assert(addr.ip(), 16).trunc())
        {
            let bounds = |at| AppAddr::bounds(address_at(block, at).into());
            for (first, last) in self.owned_in(self.local_node, block).complement().runs() {
                for addr in addrs.range(*bounds(first).start()..=*bounds(last).end()) {
                    let at = offset(addr.ip());
                    outside.entry(block).or_default().insert(at, at);
                }
            }
            next = addrs
                .range((Excluded(*bounds(u16::MAX).end()), Unbounded))
                .next();
        }
        outside
    }

    /// Reads the changed records of other nodes, and stores their addresses in this node's ranges.
    pub(crate) fn update_fixed_addresses(&mut self) {
        let mut changed = std::mem::take(&mut self.addresses.fixed.changed);
        changed.remove(&self.local_node);
        let known = self.addresses.fixed.by_node.take();
        let mut by_node = known.unwrap_or_else(|| self.addresses.fixed.stored.clone());
        for node in &changed {
            let blocks = by_node.entry(*node).or_default();
            // A node publishes its requests after its fixed addresses. Without requests, it has left or is starting.
            if self
                .records
                .get(*node, record::RANGE_REQUESTS_KEY)
                .is_some()
            {
                blocks.clear();
            }
            blocks.extend(
                self.records
                    .keys_of(*node, record::FIXED_PREFIX)
                    .filter_map(|key| {
                        let block = key.strip_prefix(record::FIXED_PREFIX)?.parse().ok()?;
                        Some((block, record::decode(&self.records.get(*node, key)?.value)?))
                    }),
            );
        }
        let count = by_node.len();
        by_node.retain(|node, blocks| {
            !blocks.is_empty() && self.members.roster().holder(*node).is_some()
        });
        if !changed.is_empty() || by_node.len() != count || self.addresses.published.has_changed {
            let owned = |(block, set): (&AppNet, &AddressSet)| {
                let owned = set.intersection(&self.owned_in(self.local_node, *block));
                (!owned.is_empty()).then_some((*block, owned))
            };
            let stored = by_node.iter().filter_map(|(node, blocks)| {
                let blocks: AddressesByBlock = blocks.iter().filter_map(owned).collect();
                (!blocks.is_empty()).then_some((*node, blocks))
            });
            self.addresses.fixed.stored = stored.collect();
        }
        self.addresses.fixed.by_node = Some(by_node);
    }

    /// Adds the addresses of all hosts' containers to `in_use`. Omits the fixed ones of stopped containers if no other address is free.
    pub(crate) fn add_container_addresses(&self, net: AppNet, in_use: &mut BTreeSet<Ipv4Addr>) {
        let (block, (first, last)) = (block_of(net), self.assignable_range(net).bounds());
        let assignable = address_at(block, first)..=address_at(block, last);
        let nodes = self.addresses.fixed.by_node.iter().flatten();
        let mut fixed: BTreeSet<Ipv4Addr> = nodes
            .filter_map(|(_, blocks)| blocks.get(&block))
            .flat_map(|set| set.runs_within(first, last))
            .flat_map(|(first, last)| first..=last)
            .map(|at| address_at(block, at))
            .collect();
        for (addr, names) in self.containers.addresses_in(net.cidr()) {
            let mut containers = names.iter().filter_map(|name| self.containers.get(name));
            match containers.all(|container| is_stopped_with_fixed_address(container, *addr)) {
                true => fixed.insert(addr.ip()),
                false => in_use.insert(addr.ip()),
            };
        }
        fixed.extend(
            self.local_claims
                .restarts
                .kept_addresses(self.containers)
                .map(AppAddr::ip),
        );
        fixed.retain(|ip| assignable.contains(ip) && !in_use.contains(ip));
        if in_use.range(assignable).count() + fixed.len() <= usize::from(last - first) {
            in_use.append(&mut fixed);
        }
    }
}
