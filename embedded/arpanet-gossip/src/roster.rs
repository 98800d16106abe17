//! The replicated roster, in which every entry is signed.
//!
//! An entry is valid if a member that admits others has signed it. A node can also sign its own removal, and a
//! client its own promotion in a recovery that the receiver expects. The initial
//! entries come from the join or the local disk and are trusted without a signature. [`Roster`] decides which of two
//! valid entries wins.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::roster::{ClusterId, MergeResult, NodePublicKey, RecoveryConfirmation, Role};
use arpanet_core::{NodeAddr, Roster, RosterEntry};
use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use crate::record::Signature;
use crate::wire::{encode, hash_words};

/// Entries that wait for their signer's own entry.
const MAX_PENDING_ENTRIES: usize = 64;

/// A roster entry with the signature of the member that admitted or removed the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedEntry {
    entry: RosterEntry,
    signer: NodeAddr,
    signature: Signature,
}

impl SignedEntry {
    pub(crate) fn sign(
        cluster: &ClusterId,
        entry: RosterEntry,
        signer: NodeAddr,
        key: &SigningKey,
    ) -> Self {
        let signature = Signature::sign(key, &entry_signed_bytes(cluster, &entry, signer));
        Self {
            entry,
            signer,
            signature,
        }
    }

    /// Signs an objection to `proposal`: this node is admitting the node in `entry`. The signature is valid for this
    /// proposal only.
    pub(crate) fn sign_objection(
        cluster: &ClusterId,
        entry: RosterEntry,
        signer: NodeAddr,
        key: &SigningKey,
        proposal: u64,
    ) -> Self {
        let signature = Signature::sign(
            key,
            &objection_signed_bytes(cluster, &entry, signer, proposal),
        );
        Self {
            entry,
            signer,
            signature,
        }
    }

    /// Returns the entry.
    #[must_use]
    pub const fn entry(&self) -> &RosterEntry {
        &self.entry
    }
}

fn entry_signed_bytes(cluster: &ClusterId, entry: &RosterEntry, signer: NodeAddr) -> Vec<u8> {
    let mut message = b"arpanet2 gossip roster v1\0".to_vec();
    message.extend_from_slice(cluster.as_bytes());
    message.extend_from_slice(&signer.index().to_be_bytes());
    message.extend_from_slice(&encode(entry));
    message
}

fn objection_signed_bytes(
    cluster: &ClusterId,
    entry: &RosterEntry,
    signer: NodeAddr,
    proposal: u64,
) -> Vec<u8> {
    let mut message = b"arpanet2 gossip objection v1\0".to_vec();
    message.extend_from_slice(cluster.as_bytes());
    message.extend_from_slice(&proposal.to_be_bytes());
    message.extend_from_slice(&signer.index().to_be_bytes());
    message.extend_from_slice(&encode(entry));
    message
}

/// The result of merging an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryMerge {
    /// The entry is in the roster now.
    Accepted,
    Unchanged,
    /// The roster has an entry that takes precedence.
    Superseded,
    /// The signature is invalid, or the signer may not admit others.
    InvalidSignature,
    /// The signer is not in the roster yet.
    UnknownSigner,
}

/// A roster with the signatures of its entries.
#[derive(Debug)]
pub(crate) struct SignedRoster {
    cluster: ClusterId,
    local_node: NodeAddr,
    roster: Arc<Roster>,
    signed_entries: BTreeMap<NodeAddr, SignedEntry>,
    pending_entries: Vec<SignedEntry>,
    expected_recovery: Option<RecoveryConfirmation>,
    /// The last report of each client, with the public key that has signed it.
    reports: BTreeMap<NodeAddr, (NodePublicKey, SignedEntry)>,
    hash: u64,
    removal_count: u64,
}

impl SignedRoster {
    /// Creates a roster from trusted entries and known signatures.
    pub(crate) fn new(
        cluster: ClusterId,
        local_node: NodeAddr,
        roster: Roster,
        signed_entries: Vec<SignedEntry>,
    ) -> Self {
        let mut signed_roster = Self {
            cluster,
            local_node,
            roster: Arc::new(roster),
            signed_entries: BTreeMap::new(),
            pending_entries: Vec::new(),
            expected_recovery: None,
            reports: BTreeMap::new(),
            hash: 0,
            removal_count: 0,
        };
        for signed_entry in signed_entries {
            // The signer may be gone, while members that were away can still verify its signature.
            if signed_entry.entry.node == local_node && signed_roster.contains(&signed_entry.entry)
            {
                signed_roster
                    .signed_entries
                    .insert(local_node, signed_entry);
                continue;
            }
            signed_roster.merge(signed_entry);
            while signed_roster.merge_next_pending().is_some() {}
        }
        signed_roster.update_hash();
        signed_roster
    }

    /// Creates a roster without signatures that many simulated nodes share.
    #[cfg(feature = "simulation")]
    pub(crate) fn preset(
        cluster: ClusterId,
        local_node: NodeAddr,
        roster: Arc<Roster>,
        (hash, removal_count): (u64, u64),
    ) -> Self {
        Self {
            roster,
            hash,
            removal_count,
            ..Self::new(cluster, local_node, Roster::new(), Vec::new())
        }
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Whether a member with this address admits others.
    pub(crate) fn admits(&self, node: NodeAddr) -> bool {
        let holder = self.roster.holder(node);
        holder.is_some_and(|holder| holder.role.admits())
    }

    /// Whether the roster has this entry, apart from its endpoint.
    fn contains(&self, entry: &RosterEntry) -> bool {
        let existing = self.roster.entry(entry.node).cloned();
        existing.is_some_and(|existing| existing.with_endpoint(entry.endpoint) == *entry)
    }

    /// Returns an entry with its signature. If there is none, or its signer was demoted, a node that admits others
    /// signs the entry itself, because it trusts its roster.
    pub(crate) fn signed_entry(&self, node: NodeAddr, key: &SigningKey) -> Option<SignedEntry> {
        let stored = self.signed_entries.get(&node);
        let is_usable = |signed: &SignedEntry| {
            let signer = self.roster.holder(signed.signer);
            node == self.local_node || signer.is_none_or(|signer| signer.role.admits())
        };
        let own_public_key = NodePublicKey::from_bytes(key.verifying_key().to_bytes());
        let admits = || {
            self.roster
                .holder(self.local_node)
                .is_some_and(|local_node| {
                    local_node.role.admits() && local_node.public_key == own_public_key
                })
        };
        match stored.is_some_and(is_usable) || !admits() {
            true => stored.cloned(),
            false => self.sign(node, key),
        }
    }

    /// Signs the current entry of an address, without storing the signature.
    fn sign(&self, node: NodeAddr, key: &SigningKey) -> Option<SignedEntry> {
        let entry = self.roster.entry(node)?.clone();
        Some(SignedEntry::sign(
            &self.cluster,
            entry,
            self.local_node,
            key,
        ))
    }

    /// Returns the entry of an address for its former holder: with the stored signature, and with that of this node,
    /// because the former holder may not know the signer.
    pub(crate) fn removal_proofs(&self, node: NodeAddr, key: &SigningKey) -> Vec<SignedEntry> {
        let stored = self.signed_entries.get(&node).cloned();
        let stored = stored.filter(|stored| stored.signer != self.local_node);
        stored.into_iter().chain(self.sign(node, key)).collect()
    }

    /// Sets the recovery to accept. Returns the promotion if it has arrived before.
    pub(crate) fn expect_recovery(
        &mut self,
        confirmation: Option<RecoveryConfirmation>,
    ) -> Option<SignedEntry> {
        self.expected_recovery = confirmation;
        let (_, report) = self.reports.get(&confirmation?.node)?;
        Some(report.clone())
    }

    /// Iterates over the reports that still differ from the roster, each with its signer.
    pub(crate) fn reports(&self) -> impl Iterator<Item = (NodeAddr, &RosterEntry)> {
        let reports = self.reports.values().filter(|(public_key, report)| {
            let signer = self.roster.holder(report.signer);
            signer.is_some_and(|signer| signer.public_key == *public_key)
                && self.is_newer(&report.entry)
        });
        reports.map(|(_, report)| (report.signer, &report.entry))
    }

    fn is_newer(&self, entry: &RosterEntry) -> bool {
        let existing = self.roster.entry(entry.node);
        existing.is_some_and(|existing| existing.generation < entry.generation)
    }

    /// Whether an entry takes this node's address from it.
    fn evicts_local_node(&self, entry: &RosterEntry) -> bool {
        let local = self.roster.holder(self.local_node);
        entry.node == self.local_node
            && self.is_newer(entry)
            && local.is_some_and(|local| entry.removed || local.public_key != entry.public_key)
    }

    /// Whether a node has signed its own removal.
    pub(crate) fn has_left(&self, node: NodeAddr) -> bool {
        let signed = self.signed_entries.get(&node);
        signed.is_some_and(|signed| signed.entry.removed && signed.signer == node)
    }

    pub(crate) fn signed_entries(&self) -> impl Iterator<Item = &SignedEntry> {
        self.signed_entries.values()
    }

    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }

    /// See [`Roster::removal_count`].
    pub(crate) const fn removal_count(&self) -> u64 {
        self.removal_count
    }

    /// Iterates over the hashes of all entries, starting at this address.
    pub(crate) fn hashes_from(&self, from: u16) -> impl Iterator<Item = (u16, u64)> {
        self.roster
            .entries()
            .map(|entry| (entry.node.index(), entry_hash(entry)))
            .filter(move |(node, _)| *node >= from)
    }

    /// Signs and merges an entry of this node; `None` if another one takes precedence.
    pub(crate) fn sign_and_merge(
        &mut self,
        entry: RosterEntry,
        key: &SigningKey,
    ) -> Option<SignedEntry> {
        if Arc::make_mut(&mut self.roster).merge(entry.clone()) == MergeResult::Superseded {
            return None;
        }
        let entry = self.roster.entry(entry.node).cloned()?;
        let signed = SignedEntry::sign(&self.cluster, entry, self.local_node, key);
        self.signed_entries
            .insert(signed.entry.node, signed.clone());
        self.update_hash();
        Some(signed)
    }

    /// Removes a node. Signs the removal and all entries that only the removed node had signed, because its
    /// signatures are no longer valid. Returns the entries to broadcast.
    pub(crate) fn remove(&mut self, node: NodeAddr, key: &SigningKey) -> Vec<SignedEntry> {
        let Some(entry) = Arc::make_mut(&mut self.roster).remove(node).cloned() else {
            return Vec::new();
        };
        let unsigned: Vec<RosterEntry> = self
            .signed_entries
            .values()
            .filter(|signed_entry| {
                signed_entry.signer == node
                    && signed_entry.entry.node != node
                    && node != self.local_node
                    // Members that do not know this node can verify only the signature of another node.
                    && signed_entry.entry.node != self.local_node
            })
            .map(|signed_entry| signed_entry.entry.clone())
            .collect();
        let signed: Vec<SignedEntry> = std::iter::once(entry)
            .chain(unsigned)
            .map(|entry| SignedEntry::sign(&self.cluster, entry, self.local_node, key))
            .collect();
        for signed in &signed {
            self.signed_entries
                .insert(signed.entry.node, signed.clone());
        }
        self.update_hash();
        signed
    }

    /// Merges an entry from another member.
    pub(crate) fn merge(&mut self, signed: SignedEntry) -> EntryMerge {
        let result = self.merge_one(&signed);
        match result {
            EntryMerge::UnknownSigner
                if self.pending_entries.len() < MAX_PENDING_ENTRIES
                    && !self.pending_entries.contains(&signed) =>
            {
                self.pending_entries.push(signed);
            }
            EntryMerge::Accepted => self.update_hash(),
            _ => {}
        }
        result
    }

    /// Merges one entry whose signer has become known, and returns its node. Returns `None` if there is none left.
    pub(crate) fn merge_next_pending(&mut self) -> Option<NodeAddr> {
        loop {
            let has_signer = |signed: &SignedEntry| self.roster.holder(signed.signer).is_some();
            let index = self.pending_entries.iter().position(has_signer)?;
            let signed = self.pending_entries.remove(index);
            let node = signed.entry.node;
            if self.merge(signed) == EntryMerge::Accepted {
                return Some(node);
            }
        }
    }

    fn merge_one(&mut self, signed: &SignedEntry) -> EntryMerge {
        if self.signed_entries.get(&signed.entry.node) == Some(signed) {
            return EntryMerge::Unchanged;
        }
        let existing = self.roster.entry(signed.entry.node);
        let is_known = existing == Some(&signed.entry);
        let signer = self.roster.holder(signed.signer);
        let is_self_removal = signed.signer == signed.entry.node
            && signed.entry.removed
            && signer.is_some_and(|signer| {
                signer.public_key == signed.entry.public_key
                    && signer.logical_time == signed.entry.logical_time
                    && signer.generation.checked_add(1) == Some(signed.entry.generation)
            });
        let Some(signer) = signer else {
            return if is_known {
                EntryMerge::Unchanged
            } else {
                EntryMerge::UnknownSigner
            };
        };
        let promotion = signer.with_next_role(Role::Server);
        let is_recovery = promotion.with_endpoint(signed.entry.endpoint) == signed.entry;
        let is_authorized = signer.role.admits()
            || is_self_removal
            || (is_recovery && self.expected_recovery == Some(signer.into()));
        let is_report = is_recovery || self.evicts_local_node(&signed.entry);
        if !(is_authorized || is_report)
            || !signed.signature.is_valid(
                &signer.public_key,
                &entry_signed_bytes(&self.cluster, &signed.entry, signed.signer),
            )
        {
            return EntryMerge::InvalidSignature;
        }
        if !is_authorized {
            let report = (signer.public_key, signed.clone());
            self.reports.insert(signed.signer, report);
            return EntryMerge::InvalidSignature;
        }
        let has_valid_signature = self
            .signed_entries
            .get(&signed.entry.node)
            .is_some_and(|stored| self.admits(stored.signer));
        match Arc::make_mut(&mut self.roster).merge(signed.entry.clone()) {
            MergeResult::Applied => {
                self.signed_entries
                    .insert(signed.entry.node, signed.clone());
                EntryMerge::Accepted
            }
            MergeResult::Unchanged => {
                let is_own_signature =
                    signed.signer == self.local_node && signed.entry.node == self.local_node;
                if is_known && !has_valid_signature && !is_own_signature {
                    self.signed_entries
                        .insert(signed.entry.node, signed.clone());
                }
                EntryMerge::Unchanged
            }
            MergeResult::Superseded => EntryMerge::Superseded,
        }
    }

    /// Whether a member that admits others has signed this objection for this proposal.
    pub(crate) fn is_valid_objection(&self, signed: &SignedEntry, proposal: u64) -> bool {
        let message = objection_signed_bytes(&self.cluster, &signed.entry, signed.signer, proposal);
        self.roster.holder(signed.signer).is_some_and(|signer| {
            signer.role.admits() && signed.signature.is_valid(&signer.public_key, &message)
        })
    }

    fn update_hash(&mut self) {
        (self.hash, self.removal_count) = hash_and_removal_count(&self.roster);
    }
}

pub(crate) fn hash_and_removal_count(roster: &Roster) -> (u64, u64) {
    let hash = roster
        .entries()
        .fold(0_u64, |sum, entry| sum.wrapping_add(entry_hash(entry)));
    (hash, roster.removal_count())
}

fn entry_hash(entry: &RosterEntry) -> u64 {
    let (words, _) = entry.public_key.as_bytes().as_chunks();
    let word = |index: usize| u64::from_be_bytes(words[index]);
    hash_words(&[
        u64::from(entry.node.index()),
        u64::from(entry.generation) << 1 | u64::from(entry.removed),
        entry.logical_time,
        word(0) ^ word(1).rotate_left(1),
        word(2) ^ word(3).rotate_left(1),
    ])
}

#[cfg(test)]
#[path = "roster_tests.rs"]
mod tests;
