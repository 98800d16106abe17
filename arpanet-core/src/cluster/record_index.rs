//! An index of all nodes' records. Each record is decoded once, when it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use bytes::Bytes;
use ipnet::Ipv4Net;

use super::ingress::IngressRecords;
use super::multimap::{decrement, remove_from};
use super::networks::{HostReports, NetworkTable, find_overlapping, is_legacy_key};
use super::record;
use crate::admission::address_set::block_of;
use crate::admission::{AddressSet, RangeGrant, RangeRequests};
use crate::discovery::{Record, RecordKey};
use crate::watch::Change;
use crate::{AppAddr, AppNet, Claim, ContainerName, NodeAddr};

#[derive(Debug)]
struct DecodedRecord {
    record: Record,
    content: RecordContent,
}

/// The decoded value of a record.
#[derive(Debug)]
enum RecordContent {
    Claim(Claim),
    /// Owned addresses in a /16.
    Range(AddressSet),
    RangeRequests(RangeRequests),
    RangeGrants(BTreeMap<NodeAddr, RangeGrant>),
    /// A malformed record, or one that is decoded where it is used.
    Other,
}

impl RecordContent {
    fn decode(owner: NodeAddr, key: &str, value: &[u8]) -> Self {
        let content = if key.starts_with(record::CLAIM_PREFIX) {
            // A node can publish claims only for itself.
            let claim = record::decode::<Claim>(value);
            claim.filter(|claim| claim.node == owner).map(Self::Claim)
        } else if key.starts_with(record::RANGE_PREFIX) {
            record::decode(value).map(Self::Range)
        } else if key == record::RANGE_REQUESTS_KEY {
            record::decode(value).map(Self::RangeRequests)
        } else if key.starts_with(record::RANGE_GRANTS_PREFIX) {
            record::decode(value).map(Self::RangeGrants)
        } else {
            None
        };
        content.unwrap_or(Self::Other)
    }

    const fn claim(&self) -> Option<&Claim> {
        match self {
            Self::Claim(claim) => Some(claim),
            _ => None,
        }
    }
}

/// Changes of the records. The reconciler resets each field when it handles the change.
#[derive(Debug, Default)]
pub(super) struct RecordChanges {
    /// Nodes whose announcement, plugins or addresses have changed.
    pub(super) nodes: BTreeSet<NodeAddr>,
    /// Addresses whose claims have changed.
    pub(super) claims: BTreeSet<Ipv4Addr>,
    /// Whether a claim has changed, which can affect the redirects.
    pub(super) redirects: bool,
    /// Keys of the records that belong to no single node.
    pub(super) shared_records: BTreeSet<RecordKey>,
    /// Address ranges, requests or grants.
    pub(super) ranges: bool,
    /// /16s in which addresses may have lost their owner.
    pub(super) blocks: BTreeSet<AppNet>,
    /// Networks with a new name, or with their first claim.
    pub(super) new_nets: BTreeSet<AppNet>,
    /// Whether a name now stands for another network, or for none.
    pub(super) network_names: bool,
}

/// The records of all nodes, with indexes of their contents.
#[derive(Debug, Default)]
pub(super) struct RecordIndex {
    by_owner: BTreeMap<NodeAddr, BTreeMap<RecordKey, DecodedRecord>>,
    /// Claims by address, and whether their node is suspended. Most addresses have one claim.
    claims: BTreeMap<Ipv4Addr, Vec<(Claim, bool)>>,
    /// See [`Cluster::set_hidden_containers`](super::Cluster::set_hidden_containers).
    hidden: BTreeSet<(NodeAddr, ContainerName)>,
    pub(super) changes: RecordChanges,
    /// Number of claims in each network.
    claims_per_net: BTreeMap<AppNet, usize>,
    /// Number of claims for each flat address.
    flat_claims: BTreeMap<Ipv4Addr, usize>,
    /// Number of claims with former addresses, by their own address.
    successor_claims: BTreeMap<Ipv4Addr, usize>,
    /// Number of claims with each logical time.
    logical_times: BTreeMap<u64, usize>,
    pub(super) networks: NetworkTable,
    pub(super) reports: HostReports,
    pub(super) ingress: IngressRecords,
    /// Nodes that publish a shared key, for lookups by key.
    publishers: BTreeMap<RecordKey, BTreeSet<NodeAddr>>,
    /// Nodes with an open address request, by the requested owner.
    requesting_nodes: BTreeMap<NodeAddr, BTreeSet<NodeAddr>>,
}

impl RecordIndex {
    /// Applies a change of the records watch.
    pub(super) fn apply_change(&mut self, change: Change<(NodeAddr, RecordKey), Record>) {
        match change {
            Change::Snapshot(set) => {
                let removed: Vec<(NodeAddr, RecordKey)> = self
                    .by_owner
                    .iter()
                    .flat_map(|(owner, decoded)| decoded.keys().map(|key| (*owner, key.clone())))
                    .filter(|key| !set.contains_key(key))
                    .collect();
                for (owner, key) in removed {
                    self.remove(owner, &key);
                }
                for ((owner, key), record) in set {
                    self.insert(owner, key, record);
                }
            }
            Change::Upsert((owner, key), record) => self.insert(owner, key, record),
            Change::Removed((owner, key)) => self.remove(owner, &key),
            // The last known records stay valid.
            Change::Stale | Change::Fresh => {}
        }
    }

    pub(super) fn insert(&mut self, owner: NodeAddr, key: RecordKey, record: Record) {
        if self.get(owner, &key) == Some(&record) {
            return;
        }
        self.remove(owner, &key);
        self.mark_changed(owner, &key);
        let content = RecordContent::decode(owner, &key, &record.value);
        if let RecordContent::Claim(claim) = &content {
            self.mark_claim_changed(claim, record.suspended);
            let claims_of_ip = self.claims.entry(claim.addr.ip()).or_default();
            claims_of_ip.push((claim.clone(), record.suspended));
            if let Some(net) = claim.net() {
                let claims = self.claims_per_net.entry(net).or_default();
                self.changes.new_nets.extend((*claims == 0).then_some(net));
                *claims += 1;
            } else {
                *self.flat_claims.entry(claim.addr.ip()).or_default() += 1;
            }
            *self.logical_times.entry(claim.logical_time).or_default() += 1;
            if !claim.former_addresses.is_empty() {
                *self.successor_claims.entry(claim.addr.ip()).or_default() += 1;
            }
        }
        if let RecordContent::RangeRequests(requests) = &content {
            for requested_owner in requests.open.keys() {
                self.requesting_nodes
                    .entry(*requested_owner)
                    .or_default()
                    .insert(owner);
            }
        }
        self.merge_networks(&key, &record.value);
        self.reports.update(owner, &key, &record.value);
        self.ingress.update(owner, &key, Some(&record));
        if is_shared(&key) {
            let nodes = self.publishers.entry(key.clone()).or_default();
            nodes.insert(owner);
        }
        let decoded = DecodedRecord { record, content };
        self.by_owner.entry(owner).or_default().insert(key, decoded);
    }

    /// Adds the networks of a record to the table. Ignores other records.
    pub(super) fn merge_networks(&mut self, key: &str, value: &[u8]) {
        if key.starts_with(record::NETWORKS_PREFIX) {
            self.networks.merge_record(value);
        } else if is_legacy_key(key) {
            self.networks.merge_legacy_record(key, value);
        }
    }

    /// Makes the reconciler check all claims in a subnet again, and the routes to their nodes.
    pub(super) fn mark_claims_changed(&mut self, net: AppNet) {
        let block = block_of(net).cidr();
        let claims = self.claims.range(block.network()..=block.broadcast());
        for (claim, _) in claims.flat_map(|(_, claims)| claims) {
            if claim.net().is_some_and(|other| other.overlaps(net)) {
                self.changes.claims.insert(claim.addr.ip());
                self.changes.nodes.insert(claim.node);
            }
        }
    }

    fn remove(&mut self, owner: NodeAddr, key: &str) {
        let Some(decoded) = self.by_owner.get_mut(&owner).and_then(|of| of.remove(key)) else {
            return;
        };
        self.mark_changed(owner, key);
        self.reports.update(owner, key, &[]);
        self.ingress.update(owner, key, None);
        if is_shared(key) {
            remove_from(&mut self.publishers, key, &owner);
        }
        if let RecordContent::RangeRequests(requests) = &decoded.content {
            for requested_owner in requests.open.keys() {
                remove_from(&mut self.requesting_nodes, requested_owner, &owner);
            }
        }
        if let RecordContent::RangeGrants(grants) = &decoded.content {
            let block = |grant: &RangeGrant| {
                AppNet::new(Ipv4Net::new_assert(grant.range?.0, 16).trunc()).ok()
            };
            self.changes
                .blocks
                .extend(grants.values().filter_map(block));
        }
        let RecordContent::Claim(claim) = decoded.content else {
            return;
        };
        match claim.net() {
            Some(net) => decrement(&mut self.claims_per_net, &net),
            None => decrement(&mut self.flat_claims, &claim.addr.ip()),
        }
        decrement(&mut self.logical_times, &claim.logical_time);
        if !claim.former_addresses.is_empty() {
            decrement(&mut self.successor_claims, &claim.addr.ip());
        }
        if let Some(claims_of_ip) = self.claims.get_mut(&claim.addr.ip()) {
            if let Some(position) = claims_of_ip.iter().position(|(other, _)| *other == claim) {
                claims_of_ip.swap_remove(position);
            }
            if claims_of_ip.is_empty() {
                self.claims.remove(&claim.addr.ip());
            }
        }
        self.mark_claim_changed(&claim, decoded.record.suspended);
    }

    /// Notes the addition or removal of a claim. Call this before the addition, or after the removal.
    ///
    /// A deploy claims each address under several names. Only the first and the last of these claims change the routes to their node.
    fn mark_claim_changed(&mut self, claim: &Claim, is_suspended: bool) {
        let ip = claim.addr.ip();
        self.changes.redirects = true;
        self.changes.claims.insert(ip);
        let others = self.claims.get(&ip).map_or(&[][..], Vec::as_slice);
        let has_same_route = |(other, is_other_suspended): &(Claim, bool)| {
            (other.node, other.addr, &other.network) == (claim.node, claim.addr, &claim.network)
                && !is_suspended
                && !is_other_suspended
        };
        if others.is_empty() || !others.iter().all(has_same_route) {
            let rivals = others.iter().map(|(other, _)| other.node);
            self.changes.nodes.extend(rivals.chain([claim.node]));
        }
    }

    fn mark_changed(&mut self, owner: NodeAddr, key: &str) {
        if key.starts_with(record::NETWORKS_PREFIX) || is_merged_by_key(key) {
            self.changes.shared_records.insert(key.to_owned());
        } else if let Some(block) = key.strip_prefix(record::RANGE_PREFIX) {
            self.changes.ranges = true;
            self.changes.blocks.extend(block.parse::<AppNet>());
        } else if key.starts_with(record::RANGE_GRANTS_PREFIX) || key == record::RANGE_REQUESTS_KEY
        {
            self.changes.ranges = true;
        } else if key == record::ANNOUNCEMENT_KEY || key == record::NODE_KEY {
            self.changes.nodes.insert(owner);
        }
    }

    /// Returns the addresses that a node owns in a /16. The node can be unreachable.
    pub(super) fn owned_range(&self, owner: NodeAddr, block: AppNet) -> Option<&AddressSet> {
        match self.content(owner, &record::range_key(block))? {
            RecordContent::Range(range) => Some(range),
            _ => None,
        }
    }

    /// Returns all /16s with published ranges.
    pub(super) fn owned_blocks(&self) -> BTreeSet<AppNet> {
        let keys = self.publishers.keys();
        let blocks = keys.filter_map(|key| key.strip_prefix(record::RANGE_PREFIX));
        blocks.filter_map(|block| block.parse().ok()).collect()
    }

    /// Returns a node's address requests.
    pub(super) fn range_requests(&self, owner: NodeAddr) -> Option<&RangeRequests> {
        match self.content(owner, record::RANGE_REQUESTS_KEY)? {
            RecordContent::RangeRequests(requests) => Some(requests),
            _ => None,
        }
    }

    /// Iterates over the reachable nodes that request addresses from `owner`.
    pub(super) fn requesting_nodes(&self, owner: NodeAddr) -> impl Iterator<Item = NodeAddr> {
        let nodes = self
            .requesting_nodes
            .get(&owner)
            .into_iter()
            .flatten()
            .copied();
        nodes.filter(|node| self.is_current(*node, record::RANGE_REQUESTS_KEY))
    }

    /// Returns the grant of `owner` to `receiver`.
    pub(super) fn grant_to(&self, owner: NodeAddr, receiver: NodeAddr) -> Option<&RangeGrant> {
        match self.content(owner, &record::grants_key(receiver))? {
            RecordContent::RangeGrants(grants) => grants.get(&receiver),
            _ => None,
        }
    }

    /// Iterates over all grants of a node.
    pub(super) fn grants_of(&self, owner: NodeAddr) -> impl Iterator<Item = &RangeGrant> {
        self.keys_of(owner, record::RANGE_GRANTS_PREFIX)
            .filter_map(move |key| match self.content(owner, key)? {
                RecordContent::RangeGrants(grants) => Some(grants.values()),
                _ => None,
            })
            .flatten()
    }

    pub(super) fn node_record(&self, owner: NodeAddr) -> Option<record::NodeRecord> {
        record::decode(&self.get(owner, record::NODE_KEY)?.value)
    }

    /// Whether the record exists and its node is reachable.
    pub(super) fn is_current(&self, owner: NodeAddr, key: &str) -> bool {
        self.get(owner, key).is_some_and(|record| !record.suspended)
    }

    fn content(&self, owner: NodeAddr, key: &str) -> Option<&RecordContent> {
        Some(&self.by_owner.get(&owner)?.get(key)?.content)
    }

    /// Iterates over the networks that have claims.
    pub(super) fn claimed_nets(&self) -> impl Iterator<Item = AppNet> {
        self.claims_per_net.keys().copied()
    }

    /// Returns a claim in a different network that overlaps `net`.
    pub(super) fn overlapping_claim(&self, net: AppNet) -> Option<(AppNet, &Claim)> {
        let other = find_overlapping(&self.claims_per_net, net)?;
        Some((
            other,
            self.claims_in(other.cidr())
                .find(|claim| claim.net() == Some(other))?,
        ))
    }

    pub(super) fn get(&self, owner: NodeAddr, key: &str) -> Option<&Record> {
        Some(&self.by_owner.get(&owner)?.get(key)?.record)
    }

    /// Iterates over the shared records whose keys start with `prefix`. Returns the remainder of the key, and the record.
    pub(super) fn shared_with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Record)> {
        let keys = self.publishers.range(prefix.to_owned()..);
        let keys =
            keys.map_while(move |(key, nodes)| Some((key, key.strip_prefix(prefix)?, nodes)));
        keys.flat_map(move |(key, suffix, nodes)| {
            let records = nodes.iter().filter_map(|node| self.get(*node, key));
            records.map(move |record| (suffix, record))
        })
    }

    /// Iterates over the records of all nodes with this shared key.
    pub(super) fn publishers_of<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a Record> {
        let nodes = self.publishers.get(key).into_iter().flatten();
        nodes.filter_map(|node| self.get(*node, key))
    }

    /// Returns the values that reachable nodes publish under a shared key.
    pub(super) fn current_values(&self, key: &str) -> Vec<(NodeAddr, Bytes)> {
        let nodes = self.publishers.get(key).into_iter().flatten();
        let records = nodes.filter_map(|node| Some((*node, self.get(*node, key)?)));
        let current = records.filter(|(_, record)| !record.suspended);
        current.map(|(node, it)| (node, it.value.clone())).collect()
    }

    pub(super) fn claim(&self, owner: NodeAddr, key: &str) -> Option<&Claim> {
        self.content(owner, key)?.claim()
    }

    /// Iterates over a node's claims and their keys.
    pub(super) fn claims_of(&self, owner: NodeAddr) -> impl Iterator<Item = (&RecordKey, &Claim)> {
        self.by_owner
            .get(&owner)
            .into_iter()
            .flat_map(|records| records.range(record::CLAIM_PREFIX.to_owned()..))
            .take_while(|(key, _)| key.starts_with(record::CLAIM_PREFIX))
            .filter_map(|(key, decoded)| Some((key, decoded.content.claim()?)))
    }

    /// Iterates over a node's record keys that start with `prefix`, including malformed records.
    pub(super) fn keys_of<'a>(
        &'a self,
        owner: NodeAddr,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a RecordKey> {
        let decoded = self.by_owner.get(&owner).into_iter();
        let records = decoded.flat_map(move |decoded| decoded.range(prefix.to_owned()..));
        let keys = records.map(|(key, _)| key);
        keys.take_while(move |key| key.starts_with(prefix))
    }

    /// Iterates over the claims in a CIDR, including those of suspended nodes.
    pub(super) fn claims_in(&self, cidr: Ipv4Net) -> impl Iterator<Item = &Claim> {
        let claims = self.claims.range(cidr.network()..=cidr.broadcast());
        claims
            .flat_map(|(_, claims)| claims)
            .map(|(claim, _)| claim)
    }

    /// Returns the claimed addresses in a CIDR, including those of suspended nodes.
    pub(super) fn claimed_addresses(&self, cidr: Ipv4Net) -> BTreeSet<Ipv4Addr> {
        self.claims_in(cidr).map(|claim| claim.addr.ip()).collect()
    }

    /// Replaces the hidden containers, and returns those that were added or removed.
    pub(super) fn replace_hidden(
        &mut self,
        hidden: BTreeSet<(NodeAddr, ContainerName)>,
    ) -> BTreeSet<(NodeAddr, ContainerName)> {
        let changed = &self.hidden ^ &hidden;
        self.hidden = hidden;
        for (node, container) in &changed {
            let claims = self.claims_of(*node).map(|(_, claim)| claim);
            let claims = claims.filter(|claim| claim.container == *container);
            for ip in Vec::from_iter(claims.map(|claim| claim.addr.ip())) {
                let rivals = self.claims.get(&ip).into_iter().flatten();
                self.changes.nodes.extend(rivals.map(|(it, _)| it.node));
                self.changes.claims.insert(ip);
                self.changes.redirects = true;
            }
        }
        changed
    }

    pub(super) fn is_hidden(&self, node: NodeAddr, container: &ContainerName) -> bool {
        !self.hidden.is_empty() && self.hidden.contains(&(node, container.clone()))
    }

    /// Whether a claim is that of a hidden container, or the reservation of its address.
    pub(super) fn is_of_hidden(&self, claim: &Claim) -> bool {
        !self.hidden.is_empty()
            && (self.claims_in(claim.addr.ip().into()))
                .any(|it| it.node == claim.node && self.is_hidden(it.node, &it.container))
    }

    /// Iterates over the claims of reachable nodes to an address, without those of hidden containers.
    pub(super) fn current_claims(&self, ip: Ipv4Addr) -> impl Iterator<Item = &Claim> {
        let claims = self.claims.get(&ip).into_iter().flatten();
        let reachable = claims.filter(|it| !it.1).map(|it| &it.0);
        reachable.filter(|claim| !self.is_of_hidden(claim))
    }

    /// Returns the claim with the highest precedence, and whether its node is suspended.
    ///
    /// Reachable nodes come first, and among them the containers that are not hidden.
    fn winning_claim<'a>(&self, claims_of_ip: &'a [(Claim, bool)]) -> Option<&'a (Claim, bool)> {
        let class =
            |(claim, is_suspended): &(Claim, bool)| (*is_suspended, self.is_of_hidden(claim));
        (claims_of_ip.iter())
            .min_by(|a, b| (class(a).cmp(&class(b))).then_with(|| a.0.cmp_precedence(&b.0)))
    }

    /// Iterates over those claims of reachable nodes.
    pub(super) fn claims_with_former_addresses(&self) -> impl Iterator<Item = &Claim> {
        let claims = self.successor_claims.keys();
        let claims = claims.flat_map(|ip| self.current_claims(*ip));
        claims.filter(|claim| !claim.former_addresses.is_empty())
    }

    /// Returns the claim that holds an address. Claims of suspended nodes are ignored.
    pub(super) fn holder(&self, ip: Ipv4Addr) -> Option<&Claim> {
        let (claim, is_suspended) = self.winning_claim(self.claims.get(&ip)?)?;
        (!is_suspended).then_some(claim)
    }

    /// Returns the claim that holds each address. Claims of suspended nodes are included if nobody else has claimed the
    /// address.
    pub(super) fn winning_claims(&self) -> BTreeMap<Ipv4Addr, Claim> {
        let claims = self.claims.iter();
        claims
            .filter_map(|(ip, claims_of_ip)| {
                Some((*ip, self.winning_claim(claims_of_ip)?.0.clone()))
            })
            .collect()
    }

    /// Iterates over the claims whose address a node holds.
    ///
    /// A suspended node keeps its routes unless another node has claimed the address. It can then return without a change of
    /// routes.
    pub(super) fn held_claims(&self, owner: NodeAddr) -> impl Iterator<Item = &Claim> {
        self.claims_of(owner)
            .filter(move |(key, claim)| match self.holder(claim.addr.ip()) {
                Some(holder) => holder == *claim,
                None => self.get(owner, key).is_some_and(|record| record.suspended),
            })
            .map(|(_, claim)| claim)
    }

    /// Returns the flat (/8) addresses in use.
    pub(super) fn flat_addresses(&self) -> Vec<AppAddr> {
        let is_flat = |claim: &Claim| claim.net().is_none();
        self.flat_claims
            .keys()
            .filter_map(|ip| self.holder(*ip))
            .filter(|claim| is_flat(claim))
            .map(|claim| claim.addr)
            .collect()
    }

    /// Returns the next logical time, which is later than that of every known claim.
    pub(super) fn next_logical_time(&self) -> u64 {
        record::next_logical_time(self.logical_times.keys().next_back().copied())
    }
}

/// Whether a key is looked up across all of its publishers.
fn is_shared(key: &str) -> bool {
    is_merged_by_key(key) || key.starts_with(record::RANGE_PREFIX) || is_legacy_key(key)
}

/// Whether nodes merge all published values of a key into one stored value.
fn is_merged_by_key(key: &str) -> bool {
    [
        record::DRAIN_PREFIX,
        record::APP_PREFIX,
        record::TOKEN_PREFIX,
    ]
    .iter()
    .any(|prefix| key.starts_with(prefix))
}

#[cfg(test)]
mod tests;
