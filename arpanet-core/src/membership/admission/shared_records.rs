//! The part of a membership that belongs to the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The records that belong to no single node, such as those of networks and drained nodes. Each value is a JSON text.
///
/// Cloning takes constant time, and so does the comparison with an unchanged clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedRecords(Arc<BTreeMap<Arc<str>, Arc<str>>>);

impl SharedRecords {
    /// Whether there is no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether both are empty, or clones of each other. Takes constant time.
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || (self.is_empty() && other.is_empty())
    }

    /// Returns the value of a record.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|value| &**value)
    }

    /// Iterates over the keys and values, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (&**key, &**value))
    }

    /// Sets or removes a record. Returns whether that has changed it.
    pub fn set(&mut self, key: &str, value: Option<&str>) -> bool {
        if self.get(key) == value {
            return false;
        }
        let records = Arc::make_mut(&mut self.0);
        match value {
            Some(value) => records.insert(key.into(), value.into()),
            None => records.remove(key),
        };
        true
    }
}

impl Serialize for SharedRecords {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for SharedRecords {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let records = BTreeMap::<String, String>::deserialize(deserializer)?.into_iter();
        let records = records.map(|(key, value)| (key.into(), value.into()));
        Ok(Self(Arc::new(records.collect())))
    }
}
