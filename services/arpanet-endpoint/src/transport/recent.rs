//! Values that are valid for a fixed time.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A map whose entries expire `lifetime` after their last insertion.
#[derive(Debug)]
pub(crate) struct Recent<K, V = ()> {
    lifetime: Duration,
    entries: Mutex<BTreeMap<K, (Instant, V)>>,
}

impl<K: Ord, V: Clone> Recent<K, V> {
    pub(crate) fn new(lifetime: Duration) -> Self {
        let entries = Mutex::default();
        Self { lifetime, entries }
    }

    pub(crate) fn insert(&self, key: K, value: V) {
        let mut entries = self.entries.lock();
        entries.retain(|_, (time, _)| time.elapsed() < self.lifetime);
        entries.insert(key, (Instant::now(), value));
    }

    /// Changes the value of a key, or else the default value, and inserts it again.
    pub(crate) fn update(&self, key: K, change: impl FnOnce(&mut V))
    where
        V: Default,
    {
        let mut entries = self.entries.lock();
        entries.retain(|_, (time, _)| time.elapsed() < self.lifetime);
        let mut value = entries
            .remove(&key)
            .map_or_else(V::default, |(_, value)| value);
        change(&mut value);
        entries.insert(key, (Instant::now(), value));
    }

    pub(crate) fn remove(&self, key: &K) {
        self.entries.lock().remove(key);
    }

    pub(crate) fn clear(&self) {
        self.entries.lock().clear();
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (time, value) = self.entries.lock().get(key)?.clone();
        (time.elapsed() < self.lifetime).then_some(value)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_expires_after_its_last_insertion() {
        let second = Duration::from_secs(1);
        let recent = Recent::new(2 * second);
        recent.insert("a", 1);
        recent.insert("b", 1);
        sleep(second).await;
        recent.insert("b", 2);
        assert_eq!((recent.get("a"), recent.get("b")), (Some(1), Some(2)));
        sleep(second).await;
        assert_eq!((recent.get("a"), recent.get("b")), (None, Some(2)));
    }
}
