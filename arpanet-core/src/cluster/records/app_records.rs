//! Durable records of applications: small texts that all nodes store.
//!
//! Each key is a shared record with a logical time, and the latest version wins. A deletion leaves a tombstone.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::record;
use super::shared::SharedState;
use crate::{Error, ErrorKind, Result};

const MAX_KEY_BYTES: usize = 100;

const MAX_VALUE_BYTES: usize = 8 * 1024;

/// The number of records beyond which a node creates no other one.
const MAX_RECORDS: usize = 256;

/// The number of records that a node keeps. The sides of a partition can together exceed [`MAX_RECORDS`].
const MAX_MERGED_RECORDS: usize = 4 * MAX_RECORDS;

const MAX_TOMBSTONES: usize = 512;

/// The latest versions, by key without the prefix.
#[derive(Debug, Default)]
pub(crate) struct AppRecords(BTreeMap<String, RecordVersion>);

/// A version of a record. Of two versions, the greater one wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RecordVersion {
    /// Later than that of all records that the writer knew, so that the oldest tombstones can be dropped.
    logical_time: u64,
    /// `None` in a tombstone.
    #[serde(with = "base64_text")]
    value: Option<String>,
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

pub(crate) fn app_record_key(key: &str) -> String {
    format!("{}{key}", record::APP_PREFIX)
}

pub(crate) fn check_record_key(key: &str) -> Result<()> {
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

pub(crate) fn check_record_value(value: &str) -> Result<()> {
    let length = value.len();
    if length <= MAX_VALUE_BYTES {
        return Ok(());
    }
    let message =
        format!("the value of a record can have at most {MAX_VALUE_BYTES} bytes, not {length}");
    Err(Error::new(ErrorKind::InvalidInput, message)
        .with_hint("store the data elsewhere, and only its location in the record"))
}

impl AppRecords {
    /// Merges a stored or published version of a record. Ignores other keys and invalid records.
    pub(crate) fn merge(&mut self, shared: &mut SharedState, shared_key: &str, encoded: &[u8]) {
        if let Some(key) = shared_key.strip_prefix(record::APP_PREFIX)
            && let Some(version) = record::decode::<RecordVersion>(encoded)
            && check_record_key(key).is_ok()
            && version
                .value
                .as_deref()
                .map_or(Ok(()), check_record_value)
                .is_ok()
            && self.0.get(key) < Some(&version)
        {
            self.insert(shared, key, version);
        }
    }

    /// Inserts a version, and drops the oldest record or tombstone beyond their limit. All nodes drop the same one.
    pub(crate) fn insert(&mut self, shared: &mut SharedState, key: &str, version: RecordVersion) {
        let is_tombstone = version.value.is_none();
        let encoded = record::to_canonical_json(&version);
        shared.set(&app_record_key(key), Some(&encoded));
        self.0.insert(key.to_owned(), version);
        let limit = match is_tombstone {
            true => MAX_TOMBSTONES,
            false => MAX_MERGED_RECORDS,
        };
        let versions = self.0.iter();
        let same_kind = versions.filter(|(_, other)| other.value.is_none() == is_tombstone);
        if same_kind.clone().count() > limit
            && let Some((oldest, _)) = same_kind.min_by_key(|(_, other)| other.logical_time)
        {
            let oldest = oldest.clone();
            shared.set(&app_record_key(&oldest), None);
            self.0.remove(&oldest);
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.value.as_deref()
    }

    pub(crate) fn write(
        &mut self,
        shared: &mut SharedState,
        key: &str,
        value: Option<&str>,
    ) -> Result<()> {
        let current = self.get(key);
        if current == value {
            return Ok(());
        }
        let versions = self.0.values();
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
        self.insert(shared, key, version);
        Ok(())
    }

    /// Returns the values of the keys that start with `prefix`.
    pub(crate) fn with_prefix(&self, prefix: &str) -> BTreeMap<String, String> {
        let versions = self.0.range(prefix.to_owned()..);
        versions
            .take_while(|(key, _)| key.starts_with(prefix))
            .filter_map(|(key, version)| Some((key.clone(), version.value.clone()?)))
            .collect()
    }
}
