//! Requests and responses of the key-value store.

use arpanet_core::kv::{Entry, Key};
use serde::{Deserialize, Serialize};

use crate::ErrorReport;

/// The response header that contains the revision of an entry.
pub const REVISION_HEADER: &str = "arpanet2-revision";

/// Selects an entry.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct KeyQuery {
    /// The key.
    pub key: String,
    /// The revision that the entry must have, or 0 if it must not exist. Only for writes.
    pub expect: Option<u64>,
}

/// Selects entries.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PrefixQuery {
    /// The prefix of their keys.
    #[serde(default)]
    pub prefix: String,
}

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum KvChange {
    /// All current entries. It replaces everything that was sent before.
    Snapshot(Vec<KvEntry>),
    /// An entry was created or changed.
    Put(KvEntry),
    /// The entry with this key was deleted.
    Deleted(String),
    /// The store is unreachable, and entries can be outdated.
    Stale,
    /// The store is reachable again.
    Fresh,
}

/// An entry, as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct KvEntry {
    /// The key.
    pub key: String,
    /// The value if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in hexadecimal digits if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hex: Option<String>,
    /// The revision, which increases with each change.
    pub revision: u64,
}

impl KvEntry {
    /// Creates an entry from the bytes of its value.
    #[must_use]
    pub fn new(key: impl ToString, value: &[u8], revision: u64) -> Self {
        let text = std::str::from_utf8(value).ok().map(str::to_owned);
        let hex = text.is_none().then(|| hex::encode(value));
        Self {
            key: key.to_string(),
            value: text,
            hex,
            revision,
        }
    }
}

impl From<(&Key, &Entry)> for KvEntry {
    fn from((key, entry): (&Key, &Entry)) -> Self {
        Self::new(key, &entry.value, entry.revision.0)
    }
}

/// An event of a lock request. The client holds the lock until it closes the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum LockEvent {
    /// The client holds the lock, with this fencing token.
    Acquired(u64),
    /// The client still holds the lock. Sent after each renewal, normally every 2 s. After 10 s without an event, the client has to stop its work.
    Renewed,
    /// The lock was lost, or could not be acquired.
    Lost(ErrorReport),
}
