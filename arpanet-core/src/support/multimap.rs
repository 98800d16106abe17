//! Sorted maps with several values per key, and counters. Both drop their empty entries.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn remove_from<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V: Ord>(
    map: &mut BTreeMap<K, BTreeSet<V>>,
    key: &Q,
    value: &V,
) {
    if let Some(values) = map.get_mut(key) {
        values.remove(value);
        if values.is_empty() {
            map.remove(key);
        }
    }
}

pub(crate) fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}
