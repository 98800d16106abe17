//! Durable records of applications: small texts that all nodes store.
//!
//! Each key is a shared record with a logical time, and the latest version wins. A deletion leaves a tombstone.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::node_view::NodeView;
use super::{Cluster, record};
use crate::{Error, ErrorKind, Result};

const MAX_KEY_BYTES: usize = 100;
const MAX_VALUE_BYTES: usize = 8 * 1024;
/// The number of records beyond which a node creates no other one.
const MAX_RECORDS: usize = 256;
/// The number of records that a node keeps. The sides of a partition can together exceed [`MAX_RECORDS`].
const MAX_MERGED_RECORDS: usize = 4 * MAX_RECORDS;
const MAX_TOMBSTONES: usize = 512;

/// The latest versions, by key without the prefix.
pub(super) type AppRecords = BTreeMap<String, RecordVersion>;

/// A version of a record. Of two versions, the greater one wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct RecordVersion {
    /// Later than that of all records that the writer knew, so that the oldest tombstones can be dropped.
    logical_time: u64,
    /// `None` in a tombstone.
    #[serde(with = "base64_text")]
    pub(super) value: Option<String>,
}

/// Encodes a text as base64. With JSON's escapes, it could grow beyond the size of a record.
mod base64_text {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    pub(super) fn serialize<S: Serializer>(
        text: &Option<String>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let encoded = text.as_ref().map(|text| STANDARD.encode(text));
        encoded.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<String>, D::Error> {
        let decode = |encoded: String| {
            let bytes = STANDARD.decode(encoded).map_err(de::Error::custom)?;
            String::from_utf8(bytes).map_err(de::Error::custom)
        };
        Option::deserialize(deserializer)?.map(decode).transpose()
    }
}

fn shared_key(key: &str) -> String {
    format!("{}{key}", record::APP_PREFIX)
}

fn check_key(key: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_part = |part: &str| !part.is_empty() && part.bytes().all(is_allowed);
    let message = match key.len() {
        1..=MAX_KEY_BYTES if key.split('/').all(is_part) => return Ok(()),
        1..=MAX_KEY_BYTES => format!("{key:?} is not a valid key of a record"),
        length => format!("the key of a record must have 1 to {MAX_KEY_BYTES} bytes, not {length}"),
    };
    Err(Error::new(ErrorKind::InvalidInput, message).with_hint(
        "use ASCII letters, digits, dots, underscores and hyphens, with single slashes between them, as in apps/web",
    ))
}

fn check_value(value: &str) -> Result<()> {
    let length = value.len();
    if length <= MAX_VALUE_BYTES {
        return Ok(());
    }
    let message =
        format!("the value of a record can have at most {MAX_VALUE_BYTES} bytes, not {length}");
    Err(Error::new(ErrorKind::InvalidInput, message)
        .with_hint("store the data elsewhere, and only its location in the record"))
}

impl NodeView {
    /// Merges a stored or published version of a record. Ignores other keys and invalid records.
    pub(super) fn merge_app_record(&mut self, shared_key: &str, encoded: &[u8]) {
        if let Some(key) = shared_key.strip_prefix(record::APP_PREFIX)
            && let Some(version) = record::decode::<RecordVersion>(encoded)
            && check_key(key).is_ok()
            && version.value.as_deref().map_or(Ok(()), check_value).is_ok()
            && self.app_records.get(key) < Some(&version)
        {
            self.insert_app_record(key, version);
        }
    }

    /// Inserts a version, and drops the oldest record or tombstone beyond their limit. All nodes drop the same one.
    fn insert_app_record(&mut self, key: &str, version: RecordVersion) {
        let is_tombstone = version.value.is_none();
        let encoded = record::to_canonical_json(&version);
        self.shared.set(&shared_key(key), Some(&encoded));
        self.app_records.insert(key.to_owned(), version);
        let limit = match is_tombstone {
            true => MAX_TOMBSTONES,
            false => MAX_MERGED_RECORDS,
        };
        let versions = self.app_records.iter();
        let same_kind = versions.filter(|(_, other)| other.value.is_none() == is_tombstone);
        if same_kind.clone().count() > limit
            && let Some((oldest, _)) = same_kind.min_by_key(|(_, other)| other.logical_time)
        {
            let oldest = oldest.clone();
            self.shared.set(&shared_key(&oldest), None);
            self.app_records.remove(&oldest);
        }
    }

    fn app_record(&self, key: &str) -> Option<&str> {
        self.app_records.get(key)?.value.as_deref()
    }

    fn write_app_record(&mut self, key: &str, value: Option<&str>) -> Result<()> {
        let current = self.app_record(key);
        if current == value {
            return Ok(());
        }
        let versions = self.app_records.values();
        let count = versions.clone().filter(|it| it.value.is_some()).count();
        if current.is_none() && count >= MAX_RECORDS {
            let message = format!("a cluster can have at most {MAX_RECORDS} records");
            return Err(Error::new(ErrorKind::Exhausted, message)
                .with_hint("delete a record, or combine several in one"));
        }
        let version = RecordVersion {
            logical_time: record::next_logical_time(versions.map(|it| it.logical_time).max()),
            value: value.map(str::to_owned),
        };
        self.insert_app_record(key, version);
        Ok(())
    }
}

impl Cluster {
    /// Creates or replaces a durable record of the application, such as the desired state of a service. A second call does nothing.
    ///
    /// All nodes store the records, and each of them can read and change them. So they are no place for secrets. When this returns,
    /// this node has stored the record, and has sent it to all live members. Cancellation does not undo the change.
    ///
    /// The last write to a key wins. If both sides of a partition write it, all nodes later keep the same one of the values.
    ///
    /// | limit | value |
    /// | --- | --- |
    /// | key | 1 to 100 ASCII letters, digits and `._-`, with single slashes between them |
    /// | value | 8,192 bytes |
    /// | records | 256 |
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] for an invalid key or an oversized value, and [`ErrorKind::Exhausted`] for too many records
    /// - [`ErrorKind::Unavailable`] while this node is not in a cluster
    /// - those of the store. The change then applies, but a power failure can undo it.
    pub async fn put_record(&self, key: &str, value: &str) -> Result<()> {
        check_value(value)?;
        self.write_record(key, Some(value)).await
    }

    /// Deletes a durable record. A second call does nothing.
    ///
    /// The cluster stores the last 512 deletions. A node that has missed more of them can bring deleted records back.
    ///
    /// # Errors
    /// Same as [`put_record`](Self::put_record).
    pub async fn delete_record(&self, key: &str) -> Result<()> {
        self.write_record(key, None).await
    }

    /// Returns this node's copy of a durable record. Changes of other nodes appear shortly after they arrive.
    #[must_use]
    pub fn record(&self, key: &str) -> Option<String> {
        self.node.view().app_record(key).map(str::to_owned)
    }

    /// Returns this node's copies of the durable records whose keys start with `prefix`.
    #[must_use]
    pub fn records(&self, prefix: &str) -> BTreeMap<String, String> {
        let view = self.node.view();
        let versions = view.app_records.range(prefix.to_owned()..);
        versions
            .take_while(|(key, _)| key.starts_with(prefix))
            .filter_map(|(key, version)| Some((key.clone(), version.value.clone()?)))
            .collect()
    }

    async fn write_record(&self, key: &str, value: Option<&str>) -> Result<()> {
        check_key(key)?;
        self.node.view().check_can_share()?;
        let shared_key = shared_key(key);
        // A write must supersede those that have returned on other nodes, even if the reconciler has not applied them yet.
        let published = self.node.published_values(&shared_key).await?;
        {
            let mut view = self.node.view();
            view.check_can_share()?;
            for (_, encoded) in published {
                view.merge_app_record(&shared_key, &encoded);
            }
            view.write_app_record(key, value)?;
        }
        self.node.commit_shared_record(&shared_key).await
    }
}
