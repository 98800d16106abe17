//! The records of all nodes, with the versions up to which they are complete.
//!
//! An owner numbers its changes. A *delta* contains the owner's records with versions in `(from, to]`. A receiver
//! that is complete up to `from` is complete up to `to` afterwards (its *watermark*).
//!
//! Records are signed, ranges are not. A range therefore affects only what a node still requests. It ends at the
//! newest record with a valid signature at most, and it never removes a record.
//!
//! A newer record replaces an older one with the same key. A *tombstone* is a record without a value, which removes
//! the older one. Tombstones are dropped when the owner has published its *inventory*: a signed list of the versions
//! of all its live records. All older versions that are not in the list are removed, and rejected later.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::roster::NodePublicKey;
use bytes::Bytes;

use crate::record::MAX_RECORDS_PER_NODE;
use crate::wire::{
    Delta, NodeDigest, SignedRecord, TARGET_MESSAGE_BYTES, decode, encode, hash_words,
};

pub(crate) const INVENTORY_KEY: &str = "~live";
/// Tombstones that an owner may have before it publishes an inventory.
const MAX_TOMBSTONES: usize = 1_024;
const MAX_RANGES_AFTER_GAP: usize = 32;

/// The records of one owner.
#[derive(Debug, Clone, Default)]
struct OwnerRecords {
    public_key: Option<NodePublicKey>,
    generation: u32,
    watermark: u64,
    records: BTreeMap<String, StoredRecord>,
    by_version: BTreeMap<u64, String>,
    tombstone_count: usize,
    inventory: Inventory,
    ranges_after_gap: Vec<(u64, u64)>,
}

/// The versions of an owner's live records.
#[derive(Debug, Clone, Default)]
struct Inventory {
    version: u64,
    /// Sorted.
    live_versions: Vec<u64>,
}

impl Inventory {
    /// Decodes the value of an inventory record with this version: the first live version, and the difference of each
    /// next one.
    fn decode(version: u64, value: &[u8]) -> Option<Self> {
        let mut live: Vec<u64> = decode(value)?;
        let mut last = 0_u64;
        for version in &mut live {
            last = last.checked_add(*version)?;
            *version = last;
        }
        Some(Self {
            version,
            live_versions: live,
        })
    }

    fn encode(live: impl Iterator<Item = u64>) -> Bytes {
        let mut last = 0;
        let differences: Vec<u64> = live
            .map(|version| version - std::mem::replace(&mut last, version))
            .collect();
        encode(&differences).into()
    }

    /// Whether the record with this version has been removed or replaced.
    fn has_removed(&self, version: u64) -> bool {
        version < self.version && self.live_versions.binary_search(&version).is_err()
    }
}

/// Deltas that another node lacks.
#[derive(Debug)]
pub(crate) struct MissingDeltas {
    pub(crate) deltas: Vec<Delta>,
    /// Whether there are no further deltas.
    pub(crate) is_complete: bool,
}

#[derive(Debug, Clone)]
struct StoredRecord {
    record: SignedRecord,
    stored_at: Duration,
}

/// Changes by key. The value is `None` for a removal.
pub(crate) type Changes = Vec<(String, Option<Bytes>)>;

/// The result of applying a delta.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DeltaResult {
    /// The delta is valid and made these changes, possibly none.
    Changes(Changes),
    /// A signature is invalid or a limit is exceeded. Nothing was applied.
    Rejected,
    /// The delta belongs to another generation of the owner.
    OtherGeneration,
}

/// The records of all owners. Clones share unchanged owners.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordStore {
    owners: BTreeMap<NodeAddr, Arc<OwnerRecords>>,
}

impl RecordStore {
    /// Sets the generation of an owner. Removes the records of another public key and returns these changes.
    pub(crate) fn set_generation(
        &mut self,
        owner: NodeAddr,
        generation: u32,
        public_key: NodePublicKey,
    ) -> Changes {
        let known = self.owners.entry(owner).or_default();
        if known.generation == generation {
            return Changes::new();
        }
        if known.public_key == Some(public_key) {
            // The node has another role or name, and its containers must stay reachable.
            Arc::make_mut(known).generation = generation;
            return Changes::new();
        }
        let replacement = OwnerRecords {
            public_key: Some(public_key),
            generation,
            ..OwnerRecords::default()
        };
        Arc::unwrap_or_clone(std::mem::replace(known, Arc::new(replacement))).into_removals()
    }

    pub(crate) fn remove_owner(&mut self, owner: NodeAddr) -> Changes {
        self.owners
            .remove(&owner)
            .map(|owner| Arc::unwrap_or_clone(owner).into_removals())
            .unwrap_or_default()
    }

    /// Returns the newest known version of an owner. Versions before it may be missing.
    pub(crate) fn newest_version(&self, owner: NodeAddr) -> u64 {
        self.owners
            .get(&owner)
            .map_or(0, |owner| owner.newest_version())
    }

    /// Whether changes of this owner are missing.
    pub(crate) fn has_gap(&self, owner: NodeAddr) -> bool {
        self.owners
            .get(&owner)
            .is_some_and(|owner| !owner.ranges_after_gap.is_empty())
    }

    /// Iterates over an owner's live records with their versions.
    pub(crate) fn live_records_of(
        &self,
        owner: NodeAddr,
    ) -> impl Iterator<Item = (&str, u64, &Bytes)> {
        self.owners
            .get(&owner)
            .into_iter()
            .flat_map(|owner| owner.records.values())
            .filter_map(|stored| {
                let record = &stored.record;
                Some((record.key.as_str(), record.version, record.value.as_ref()?))
            })
    }

    /// Returns the value of a live record.
    pub(crate) fn get(&self, owner: NodeAddr, key: &str) -> Option<&Bytes> {
        let stored = self.owners.get(&owner)?.records.get(key)?;
        stored.record.value.as_ref()
    }

    /// Returns the version of a record, or of its tombstone.
    pub(crate) fn version(&self, owner: NodeAddr, key: &str) -> Option<u64> {
        Some(self.owners.get(&owner)?.records.get(key)?.record.version)
    }

    /// Whether the owner can have another live record.
    pub(crate) fn has_room(&self, owner: NodeAddr) -> bool {
        self.owners
            .get(&owner)
            .is_none_or(|owner| owner.records.len() - owner.tombstone_count < MAX_RECORDS_PER_NODE)
    }

    /// Inserts a record of the local node, which must have the highest version, and returns the delta to broadcast.
    pub(crate) fn insert_local(
        &mut self,
        local_node: NodeAddr,
        record: SignedRecord,
        now: Duration,
    ) -> Delta {
        let owner = Arc::make_mut(self.owners.entry(local_node).or_default());
        let (from, to) = (owner.watermark, record.version);
        owner.insert(record.clone(), now);
        owner.watermark = to;
        owner.ranges_after_gap.clear();
        Delta {
            owner: local_node.index(),
            generation: owner.generation,
            from,
            to,
            records: vec![record],
        }
    }

    /// Applies a delta from another member. `verify` checks the signature of each new record.
    pub(crate) fn apply(
        &mut self,
        owner: NodeAddr,
        delta: &Delta,
        now: Duration,
        verify: impl Fn(&SignedRecord) -> bool,
    ) -> DeltaResult {
        let Some(known) = self.owners.get_mut(&owner) else {
            return DeltaResult::OtherGeneration;
        };
        if known.generation != delta.generation {
            return DeltaResult::OtherGeneration;
        }
        if delta.from > delta.to {
            return DeltaResult::Rejected;
        }
        let mut new_records = Vec::new();
        for record in &delta.records {
            if record.version <= delta.from || !record.is_within_limits() {
                return DeltaResult::Rejected;
            }
            let existing = known.records.get(&record.key);
            let is_new = existing.is_none_or(|existing| record.version > existing.record.version)
                && !known.inventory.has_removed(record.version);
            if is_new {
                if !verify(record) {
                    return DeltaResult::Rejected;
                }
                new_records.push(record);
            }
        }
        if known.records.len() + new_records.len() > MAX_RECORDS_PER_NODE + 2 * MAX_TOMBSTONES {
            return DeltaResult::Rejected;
        }
        let highest_signed = new_records.iter().map(|record| record.version).max();
        let newest = known.newest_version().max(highest_signed.unwrap_or(0));
        if delta.to > newest {
            return DeltaResult::Rejected;
        }
        let known = Arc::make_mut(known);
        let mut changes = Changes::new();
        for record in new_records {
            let replaced = known.insert(record.clone(), now);
            if replaced != record.value {
                changes.push((record.key.clone(), record.value.clone()));
            }
        }
        known.advance_watermark(delta.from, delta.to);
        changes.extend(known.apply_inventory());
        DeltaResult::Changes(changes)
    }

    /// Whether an owner has too many tombstones, or one that is older than `lifetime`.
    pub(crate) fn needs_inventory(
        &self,
        owner: NodeAddr,
        now: Duration,
        lifetime: Duration,
    ) -> bool {
        self.owners.get(&owner).is_some_and(|owner| {
            let is_old = |stored: &StoredRecord| {
                stored.record.value.is_none() && stored.stored_at + lifetime <= now
            };
            owner.tombstone_count > MAX_TOMBSTONES
                || owner.tombstone_count > 0 && owner.records.values().any(is_old)
        })
    }

    /// Returns the value of the local node's next inventory. It lists live records whose keys match `is_listed`.
    pub(crate) fn inventory(
        &self,
        local_node: NodeAddr,
        is_listed: impl Fn(&str) -> bool,
    ) -> Bytes {
        let records = self.owners.get(&local_node).into_iter();
        let records = records.flat_map(|owner| &owner.by_version);
        let live = records.filter(|(_, key)| is_listed(key) && self.get(local_node, key).is_some());
        Inventory::encode(live.map(|(version, _)| *version))
    }

    /// Removes records that an owner's latest inventory does not list.
    pub(crate) fn apply_inventory(&mut self, owner: NodeAddr) -> Changes {
        let owner = self.owners.get_mut(&owner);
        owner.map_or_else(Changes::new, |owner| Arc::make_mut(owner).apply_inventory())
    }

    /// Returns a hash of all watermarks.
    pub(crate) fn hash(&self) -> u64 {
        self.owners
            .iter()
            .filter(|(_, owner)| owner.watermark > 0)
            .fold(0, |sum, (node, owner)| {
                sum.wrapping_add(hash_words(&[
                    u64::from(node.index()),
                    u64::from(owner.generation),
                    owner.watermark,
                ]))
            })
    }

    /// Iterates over the digests of all owners, starting at this address.
    pub(crate) fn digests_from(&self, from: u16) -> impl Iterator<Item = NodeDigest> {
        let from = NodeAddr::from_index(from.max(1));
        from.into_iter()
            .flat_map(|from| self.owners.range(from..))
            .map(|(node, owner)| NodeDigest {
                owner: node.index(),
                generation: owner.generation,
                version: owner.watermark,
            })
    }

    pub(crate) fn digest(&self, owner: NodeAddr) -> Option<NodeDigest> {
        self.owners.get(&owner).map(|known| NodeDigest {
            owner: owner.index(),
            generation: known.generation,
            version: known.watermark,
        })
    }

    /// Returns the deltas that a node with this digest lacks, at most `limit`.
    pub(crate) fn missing_deltas(&self, digest: NodeDigest, limit: usize) -> MissingDeltas {
        let owner = NodeAddr::from_index(digest.owner).and_then(|node| self.owners.get(&node));
        let owner = owner.filter(|owner| owner.generation == digest.generation);
        match owner.filter(|owner| owner.watermark > digest.version) {
            Some(owner) => owner.deltas(digest, limit),
            None => MissingDeltas {
                deltas: Vec::new(),
                is_complete: true,
            },
        }
    }
}

impl OwnerRecords {
    /// Returns the newest known version. Versions before it may be missing.
    fn newest_version(&self) -> u64 {
        let last = self.by_version.last_key_value().map_or(0, |(v, _)| *v);
        self.watermark.max(last)
    }

    fn into_removals(self) -> Changes {
        self.records
            .into_values()
            .filter(|stored| stored.record.value.is_some())
            .map(|stored| (stored.record.key, None))
            .collect()
    }

    /// Returns the records after `start`, in at most `limit` deltas.
    fn deltas(&self, start: NodeDigest, limit: usize) -> MissingDeltas {
        let end = self.watermark;
        let mut deltas = Vec::new();
        let mut current = Delta {
            owner: start.owner,
            generation: self.generation,
            from: start.version,
            to: start.version,
            records: Vec::new(),
        };
        let mut size = 0;
        for (version, key) in self.by_version.range((Excluded(start.version), Unbounded)) {
            let Some(stored) = self.records.get(key) else {
                continue;
            };
            let record = &stored.record;
            if size > 0 && size + record.encoded_size() > TARGET_MESSAGE_BYTES {
                let next = Delta {
                    from: current.to,
                    to: current.to,
                    records: Vec::new(),
                    ..current.clone()
                };
                deltas.push(std::mem::replace(&mut current, next));
                size = 0;
                if deltas.len() >= limit {
                    return MissingDeltas {
                        deltas,
                        is_complete: false,
                    };
                }
            }
            size += record.encoded_size();
            current.records.push(record.clone());
            // Records beyond the watermark are included, but the range does not cover them, because others may be
            // missing there.
            current.to = (*version).min(end).max(current.to);
        }
        current.to = end;
        deltas.push(current);
        MissingDeltas {
            deltas,
            is_complete: true,
        }
    }

    /// Inserts a record, and returns the value that it replaces.
    fn insert(&mut self, record: SignedRecord, now: Duration) -> Option<Bytes> {
        self.by_version.insert(record.version, record.key.clone());
        self.tombstone_count += usize::from(record.value.is_none());
        let stored = StoredRecord {
            record,
            stored_at: now,
        };
        let replaced = self.records.insert(stored.record.key.clone(), stored)?;
        self.by_version.remove(&replaced.record.version);
        self.tombstone_count -= usize::from(replaced.record.value.is_none());
        replaced.record.value
    }

    /// Removes records that a new inventory does not list.
    fn apply_inventory(&mut self) -> Changes {
        let Some(stored) = self.records.get(INVENTORY_KEY) else {
            return Changes::new();
        };
        let SignedRecord { version, value, .. } = &stored.record;
        if *version <= self.inventory.version {
            return Changes::new();
        }
        let inventory = value.as_ref().and_then(|v| Inventory::decode(*version, v));
        let Some(inventory) = inventory else {
            return Changes::new();
        };
        self.inventory = inventory;
        let removed = self.by_version.range(..self.inventory.version);
        let removed: Vec<u64> = removed
            .map(|(version, _)| *version)
            .filter(|version| self.inventory.has_removed(*version))
            .collect();
        let mut changes = Changes::new();
        for version in removed {
            let key = self.by_version.remove(&version);
            let Some((key, stored)) = key.and_then(|key| self.records.remove_entry(&key)) else {
                continue;
            };
            if stored.record.value.is_some() {
                changes.push((key, None));
            } else {
                self.tombstone_count -= 1;
            }
        }
        changes
    }

    fn advance_watermark(&mut self, from: u64, to: u64) {
        if from > self.watermark {
            if self.ranges_after_gap.len() < MAX_RANGES_AFTER_GAP {
                self.ranges_after_gap.push((from, to));
            }
            return;
        }
        self.watermark = self.watermark.max(to);
        while let Some(index) = self
            .ranges_after_gap
            .iter()
            .position(|(from, _)| *from <= self.watermark)
        {
            let (_, to) = self.ranges_after_gap.swap_remove(index);
            self.watermark = self.watermark.max(to);
        }
    }
}

#[cfg(test)]
#[path = "store_tests.rs"]
mod tests;
