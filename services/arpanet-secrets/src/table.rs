//! The entries of one node, and the hashes by which two nodes find their differences. Without I/O.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::files::{Entry, Version};

const BUCKET_COUNT: usize = u64::BITS as usize;

pub(crate) type Versions = BTreeMap<String, Version>;

/// A set of buckets, with one bit for each. The hash of a key selects its bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Buckets(u64);

impl Buckets {
    pub(crate) const NONE: Self = Self(0);
    pub(crate) const ALL: Self = Self(u64::MAX);
}

struct Row {
    entry: Entry,
    bucket: usize,
    /// The [number of changes](Table::changes) after the one that has added it.
    change: u64,
}

pub(crate) struct Table {
    rows: BTreeMap<String, Row>,
    /// For each bucket, the XOR of the hashes of its keys and versions.
    hashes: [[u8; 8]; BUCKET_COUNT],
    /// The number of entries that [`insert`](Self::insert) has accepted.
    pub(crate) changes: u64,
}

impl Table {
    pub(crate) fn new(entries: Vec<Entry>) -> Self {
        let mut table = Self {
            rows: BTreeMap::new(),
            hashes: [[0; 8]; BUCKET_COUNT],
            changes: 0,
        };
        for entry in entries {
            table.replace(entry);
        }
        table
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Entry> {
        Some(&self.rows.get(key)?.entry)
    }

    /// Adds an entry, unless its key has this version or a later one. Returns whether it has added it.
    pub(crate) fn insert(&mut self, entry: Entry) -> bool {
        let is_later = (self.get(&entry.key)).is_none_or(|known| known.version < entry.version);
        if is_later {
            self.changes += 1;
            self.replace(entry);
        }
        is_later
    }

    fn replace(&mut self, entry: Entry) {
        let bucket = usize::from(Sha256::digest(&entry.key)[0]) % BUCKET_COUNT;
        let earlier = self.get(&entry.key).map(|known| known.version);
        for (time, node) in earlier.into_iter().chain([entry.version]) {
            let hash = Sha256::digest(format!("{time} {node} {}", entry.key));
            for (total, byte) in self.hashes[bucket].iter_mut().zip(hash) {
                *total ^= byte;
            }
        }
        let row = Row {
            entry,
            bucket,
            change: self.changes,
        };
        self.rows.insert(row.entry.key.clone(), row);
    }

    /// Returns the entries whose keys start with a prefix. With `since`, it skips those that it has had at this number of changes.
    pub(crate) fn select(&self, prefix: &str, since: Option<u64>) -> Vec<Entry> {
        let range = (Bound::Included(prefix), Bound::Unbounded);
        let rows = self.rows.range::<str, _>(range);
        rows.take_while(|(key, _)| key.starts_with(prefix))
            .filter(|(_, row)| Some(row.change) > since)
            .map(|(_, row)| row.entry.clone())
            .collect()
    }

    /// Returns the hashes of all buckets in hexadecimal digits.
    pub(crate) fn digest(&self) -> String {
        hex::encode(self.hashes.as_flattened())
    }

    /// Returns the buckets that differ from those in the [`digest`](Self::digest) of another node, or `None` if that has another format.
    pub(crate) fn compare(&self, digest: &str) -> Option<Buckets> {
        let mut remote = [[0; 8]; BUCKET_COUNT];
        hex::decode_to_slice(digest, remote.as_flattened_mut()).ok()?;
        let differing = (0..BUCKET_COUNT).filter(|index| remote[*index] != self.hashes[*index]);
        Some(Buckets(differing.map(|index| 1_u64 << index).sum()))
    }

    fn entries_in(&self, buckets: Buckets) -> impl Iterator<Item = &Entry> {
        let rows = self.rows.values();
        rows.filter(move |row| buckets.0 & (1 << row.bucket) != 0)
            .map(|row| &row.entry)
    }

    pub(crate) fn versions(&self, buckets: Buckets) -> Versions {
        let entries = self.entries_in(buckets);
        entries.map(|it| (it.key.clone(), it.version)).collect()
    }

    /// Returns the entries that another node lacks, given its versions in these buckets.
    pub(crate) fn later_than(&self, remote: &Versions, buckets: Buckets) -> Vec<Entry> {
        let is_later =
            |entry: &&Entry| (remote.get(&entry.key)).is_none_or(|it| *it < entry.version);
        self.entries_in(buckets).filter(is_later).cloned().collect()
    }
}
