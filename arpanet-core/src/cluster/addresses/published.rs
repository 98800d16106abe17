//! The ranges, requests and grants that all nodes have published.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::Ipv4Net;

use crate::admission::address_set::AddressSet;
use crate::admission::{RangeGrant, RangeRequests};
use crate::cluster::records::record;
use crate::discovery::RecordKey;
use crate::support::multimap::remove_from;
use crate::{AppNet, NodeAddr};

/// The decoded records about ranges.
#[derive(Debug, Default)]
pub(crate) struct PublishedRanges {
    /// Owned addresses, by /16 and owner.
    owned: BTreeMap<AppNet, BTreeMap<NodeAddr, AddressSet>>,
    requests: BTreeMap<NodeAddr, RangeRequests>,
    /// The grants of each node, by record key and receiver.
    grants: BTreeMap<NodeAddr, BTreeMap<RecordKey, BTreeMap<NodeAddr, RangeGrant>>>,
    /// Nodes with an open request, by the requested owner.
    requesting_nodes: BTreeMap<NodeAddr, BTreeSet<NodeAddr>>,
    /// Whether a record has changed. The allocator resets this.
    pub(super) has_changed: bool,
    /// /16s in which addresses may have lost their owner. The allocator clears this.
    pub(super) changed_blocks: BTreeSet<AppNet>,
}

impl PublishedRanges {
    /// Replaces or removes a record. A malformed one counts as removed. Ignores other keys.
    pub(crate) fn update(&mut self, owner: NodeAddr, key: &str, value: Option<&[u8]>) {
        if let Some(block) = key.strip_prefix(record::RANGE_PREFIX) {
            if let Ok(block) = block.parse() {
                self.set_owned(owner, block, value.and_then(record::decode));
            }
        } else if key == record::RANGE_REQUESTS_KEY {
            self.set_requests(owner, value.and_then(record::decode));
        } else if key.starts_with(record::RANGE_GRANTS_PREFIX) {
            self.set_grants(owner, key, value.and_then(record::decode));
        } else {
            return;
        }
        self.has_changed = true;
    }

    fn set_owned(&mut self, owner: NodeAddr, block: AppNet, addresses: Option<AddressSet>) {
        self.changed_blocks.insert(block);
        let owners = self.owned.entry(block).or_default();
        match addresses {
            Some(addresses) => owners.insert(owner, addresses),
            None => owners.remove(&owner),
        };
        if owners.is_empty() {
            self.owned.remove(&block);
        }
    }

    fn set_requests(&mut self, sender: NodeAddr, requests: Option<RangeRequests>) {
        for owner in self
            .requests
            .remove(&sender)
            .unwrap_or_default()
            .open
            .keys()
        {
            remove_from(&mut self.requesting_nodes, owner, &sender);
        }
        if let Some(requests) = requests {
            for owner in requests.open.keys() {
                self.requesting_nodes
                    .entry(*owner)
                    .or_default()
                    .insert(sender);
            }
            self.requests.insert(sender, requests);
        }
    }

    fn set_grants(
        &mut self,
        owner: NodeAddr,
        key: &str,
        grants: Option<BTreeMap<NodeAddr, RangeGrant>>,
    ) {
        let records = self.grants.entry(owner).or_default();
        let previous = match grants {
            Some(grants) => records.insert(key.to_owned(), grants),
            None => records.remove(key),
        };
        let block =
            |grant: RangeGrant| AppNet::new(Ipv4Net::new_assert(grant.range?.0, 16).trunc()).ok();
        self.changed_blocks
            .extend(previous.unwrap_or_default().into_values().filter_map(block));
    }

    /// Returns the addresses that a node owns in a /16. The node can be unreachable.
    pub(super) fn owned_range(&self, owner: NodeAddr, block: AppNet) -> Option<&AddressSet> {
        self.owned.get(&block)?.get(&owner)
    }

    /// Returns all /16s with published ranges.
    pub(super) fn owned_blocks(&self) -> BTreeSet<AppNet> {
        self.owned.keys().copied().collect()
    }

    pub(super) fn range_requests(&self, sender: NodeAddr) -> Option<&RangeRequests> {
        self.requests.get(&sender)
    }

    /// Iterates over the nodes that request addresses from `owner`, including unreachable ones.
    pub(crate) fn requesting_nodes(&self, owner: NodeAddr) -> impl Iterator<Item = NodeAddr> {
        self.requesting_nodes
            .get(&owner)
            .into_iter()
            .flatten()
            .copied()
    }

    pub(super) fn grant_to(&self, owner: NodeAddr, receiver: NodeAddr) -> Option<&RangeGrant> {
        self.grants
            .get(&owner)?
            .get(&record::grants_key(receiver))?
            .get(&receiver)
    }

    pub(super) fn grants_of(&self, owner: NodeAddr) -> impl Iterator<Item = &RangeGrant> {
        let records = self
            .grants
            .get(&owner)
            .into_iter()
            .flat_map(BTreeMap::values);
        records.flat_map(BTreeMap::values)
    }
}
