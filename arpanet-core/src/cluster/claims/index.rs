//! The claims of all nodes, by address and by node.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::Ipv4Net;

use crate::addresses::overlap::find_overlapping;
use crate::admission::address_set::block_of;
use crate::cluster::records::record;
use crate::discovery::{Record, RecordKey};
use crate::support::multimap::decrement;
use crate::{AppAddr, AppNet, Claim, ContainerName, NodeAddr};

/// A claim, and whether its node is suspended.
#[derive(Debug)]
pub(super) struct ClaimEntry {
    pub(super) claim: Claim,
    pub(super) is_suspended: bool,
}

/// Changes of the claims. The reconciler resets each field when it handles the change.
#[derive(Debug, Default)]
struct ClaimChanges {
    /// Nodes whose routes have changed.
    nodes: BTreeSet<NodeAddr>,
    /// Addresses whose claims have changed.
    claims: BTreeSet<Ipv4Addr>,
    /// Whether a claim has changed, which can affect the redirects.
    redirects: bool,
    /// Networks with their first claim.
    new_nets: BTreeSet<AppNet>,
}

/// The claims of all nodes. Each one is decoded once, when its record changes.
#[derive(Debug, Default)]
pub(crate) struct ClaimIndex {
    pub(super) by_owner: BTreeMap<NodeAddr, BTreeMap<RecordKey, Arc<ClaimEntry>>>,
    /// Most addresses have one claim.
    pub(super) by_ip: BTreeMap<Ipv4Addr, Vec<Arc<ClaimEntry>>>,
    /// The containers that get no traffic. `None` until they are known.
    hidden: Option<BTreeSet<(NodeAddr, ContainerName)>>,
    changes: ClaimChanges,
    /// Number of claims in each network.
    claims_per_net: BTreeMap<AppNet, usize>,
    /// Number of claims for each flat address.
    flat_claims: BTreeMap<Ipv4Addr, usize>,
    /// Number of claims with former addresses, by their own address.
    successor_claims: BTreeMap<Ipv4Addr, usize>,
    /// Number of claims with each logical time.
    logical_times: BTreeMap<u64, usize>,
}

impl ClaimIndex {
    /// Adds the claim of a new record. Ignores other keys, and malformed claims.
    pub(crate) fn add_record(&mut self, owner: NodeAddr, key: &str, record: &Record) {
        if !key.starts_with(record::CLAIM_PREFIX) {
            return;
        }
        // A node can publish claims only for itself.
        let Some(claim) =
            record::decode::<Claim>(&record.value).filter(|claim| claim.node == owner)
        else {
            return;
        };
        let ip = claim.addr.ip();
        self.mark_claim_changed(&claim, record.suspended);
        if let Some(net) = claim.net() {
            let claims = self.claims_per_net.entry(net).or_default();
            self.changes.new_nets.extend((*claims == 0).then_some(net));
            *claims += 1;
        } else {
            *self.flat_claims.entry(ip).or_default() += 1;
        }
        *self.logical_times.entry(claim.logical_time).or_default() += 1;
        if !claim.former_addresses.is_empty() {
            *self.successor_claims.entry(ip).or_default() += 1;
        }
        let entry = Arc::new(ClaimEntry {
            claim,
            is_suspended: record.suspended,
        });
        self.by_ip.entry(ip).or_default().push(Arc::clone(&entry));
        self.by_owner
            .entry(owner)
            .or_default()
            .insert(key.to_owned(), entry);
    }

    /// Removes the claim of a record, if it has one.
    pub(crate) fn remove_record(&mut self, owner: NodeAddr, key: &str) {
        let Some(entry) = self
            .by_owner
            .get_mut(&owner)
            .and_then(|all| all.remove(key))
        else {
            return;
        };
        let (claim, ip) = (&entry.claim, entry.claim.addr.ip());
        match claim.net() {
            Some(net) => decrement(&mut self.claims_per_net, &net),
            None => decrement(&mut self.flat_claims, &ip),
        }
        decrement(&mut self.logical_times, &claim.logical_time);
        if !claim.former_addresses.is_empty() {
            decrement(&mut self.successor_claims, &ip);
        }
        if let Some(claims_of_ip) = self.by_ip.get_mut(&ip) {
            if let Some(position) = claims_of_ip.iter().position(|it| Arc::ptr_eq(it, &entry)) {
                claims_of_ip.swap_remove(position);
            }
            if claims_of_ip.is_empty() {
                self.by_ip.remove(&ip);
            }
        }
        self.mark_claim_changed(claim, entry.is_suspended);
    }

    /// Notes the addition or removal of a claim. Call this before the addition, or after the removal.
    ///
    /// A deploy claims each address under several names. Only the first and the last of these claims change the routes to their node.
    fn mark_claim_changed(&mut self, claim: &Claim, is_suspended: bool) {
        let ip = claim.addr.ip();
        self.changes.redirects = true;
        self.changes.claims.insert(ip);
        let others = self.by_ip.get(&ip).map_or(&[][..], Vec::as_slice);
        let has_same_route = |entry: &Arc<ClaimEntry>| {
            let other = &entry.claim;
            (other.node, other.addr, &other.network) == (claim.node, claim.addr, &claim.network)
                && !is_suspended
                && !entry.is_suspended
        };
        if others.is_empty() || !others.iter().all(has_same_route) {
            let rivals = others.iter().map(|other| other.claim.node);
            self.changes.nodes.extend(rivals.chain([claim.node]));
        }
    }

    /// Makes the reconciler check all claims in a subnet again, and the routes to their nodes.
    pub(crate) fn mark_claims_changed(&mut self, net: AppNet) {
        let block = block_of(net).cidr();
        let claims = self.by_ip.range(block.network()..=block.broadcast());
        for claim in claims.flat_map(|(_, all)| all).map(|entry| &entry.claim) {
            if claim.net().is_some_and(|other| other.overlaps(net)) {
                self.changes.claims.insert(claim.addr.ip());
                self.changes.nodes.insert(claim.node);
            }
        }
    }

    /// Makes the reconciler check the claims to an address again.
    pub(crate) fn mark_address_changed(&mut self, ip: Ipv4Addr) {
        self.changes.claims.insert(ip);
    }

    pub(super) const fn changed_addresses(&self) -> &BTreeSet<Ipv4Addr> {
        &self.changes.claims
    }

    pub(crate) fn take_changed_addresses(&mut self) -> BTreeSet<Ipv4Addr> {
        take(&mut self.changes.claims)
    }

    /// Returns the nodes whose routes have changed since the last call.
    pub(crate) fn take_changed_nodes(&mut self) -> BTreeSet<NodeAddr> {
        take(&mut self.changes.nodes)
    }

    /// Returns the networks that have got their first claim since the last call.
    pub(crate) fn take_new_nets(&mut self) -> BTreeSet<AppNet> {
        take(&mut self.changes.new_nets)
    }

    /// Whether the redirects may have changed since the last call.
    pub(crate) fn take_redirect_change(&mut self) -> bool {
        take(&mut self.changes.redirects)
    }

    /// Replaces the hidden containers, and returns those that were added or removed.
    pub(crate) fn replace_hidden(
        &mut self,
        hidden: BTreeSet<(NodeAddr, ContainerName)>,
    ) -> BTreeSet<(NodeAddr, ContainerName)> {
        let changed = &self.hidden.take().unwrap_or_default() ^ &hidden;
        self.hidden = Some(hidden);
        for (node, container) in &changed {
            let claims = self.claims_of(*node);
            let claims = claims.filter(|claim| claim.container == *container);
            for ip in Vec::from_iter(claims.map(|claim| claim.addr.ip())) {
                let rivals = self.by_ip.get(&ip).into_iter().flatten();
                self.changes.nodes.extend(rivals.map(|it| it.claim.node));
                self.changes.claims.insert(ip);
                self.changes.redirects = true;
            }
        }
        changed
    }

    /// Whether [`replace_hidden`](Self::replace_hidden) has been called.
    pub(crate) const fn are_hidden_known(&self) -> bool {
        self.hidden.is_some()
    }

    fn hidden(&self) -> Option<&BTreeSet<(NodeAddr, ContainerName)>> {
        self.hidden.as_ref().filter(|hidden| !hidden.is_empty())
    }

    pub(crate) fn is_hidden(&self, node: NodeAddr, container: &ContainerName) -> bool {
        self.hidden()
            .is_some_and(|hidden| hidden.contains(&(node, container.clone())))
    }

    /// Whether a claim is that of a hidden container, or the reservation of its address.
    pub(crate) fn is_of_hidden(&self, claim: &Claim) -> bool {
        self.hidden().is_some()
            && (self.claims_in(claim.addr.ip().into()))
                .any(|it| it.node == claim.node && self.is_hidden(it.node, &it.container))
    }

    pub(super) fn claim(&self, owner: NodeAddr, key: &str) -> Option<&Claim> {
        Some(&self.by_owner.get(&owner)?.get(key)?.claim)
    }

    /// Iterates over a node's claims.
    pub(crate) fn claims_of(&self, owner: NodeAddr) -> impl Iterator<Item = &Claim> {
        let entries = self.by_owner.get(&owner).into_iter().flatten();
        entries.map(|(_, entry)| &entry.claim)
    }

    /// Iterates over the claims in a CIDR, including those of suspended nodes.
    pub(crate) fn claims_in(&self, cidr: Ipv4Net) -> impl Iterator<Item = &Claim> {
        let claims = self.by_ip.range(cidr.network()..=cidr.broadcast());
        claims.flat_map(|(_, all)| all).map(|entry| &entry.claim)
    }

    /// Returns the claimed addresses in a CIDR, including those of suspended nodes.
    pub(crate) fn claimed_addresses(&self, cidr: Ipv4Net) -> BTreeSet<Ipv4Addr> {
        self.claims_in(cidr).map(|claim| claim.addr.ip()).collect()
    }

    /// Iterates over the networks that have claims.
    pub(crate) fn claimed_nets(&self) -> impl Iterator<Item = AppNet> {
        self.claims_per_net.keys().copied()
    }

    /// Returns a claim in a different network that overlaps `net`.
    pub(crate) fn overlapping_claim(&self, net: AppNet) -> Option<(AppNet, &Claim)> {
        let other = find_overlapping(&self.claims_per_net, net)?;
        Some((
            other,
            self.claims_in(other.cidr())
                .find(|claim| claim.net() == Some(other))?,
        ))
    }

    /// Iterates over those claims of reachable nodes.
    pub(crate) fn claims_with_former_addresses(&self) -> impl Iterator<Item = &Claim> {
        let claims = self.successor_claims.keys();
        let claims = claims.flat_map(|ip| self.current_claims(*ip));
        claims.filter(|claim| !claim.former_addresses.is_empty())
    }

    /// Returns the flat (/8) addresses in use.
    pub(crate) fn flat_addresses(&self) -> Vec<AppAddr> {
        let is_flat = |claim: &Claim| claim.net().is_none();
        self.flat_claims
            .keys()
            .filter_map(|ip| self.holder(*ip))
            .filter(|claim| is_flat(claim))
            .map(|claim| claim.addr)
            .collect()
    }

    /// Returns the next logical time, which is later than that of every known claim.
    pub(crate) fn next_logical_time(&self) -> u64 {
        record::next_logical_time(self.logical_times.keys().next_back().copied())
    }
}
