//! Watches of a changing set: a snapshot, followed by merged changes.
//!
//! A backend updates the set in a [`WatchHub`], and each reader has a [`Watch`]. For slow readers, changes of the same
//! key are merged, so that pending changes need no more memory than the set itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use crate::task::spawn_boxed;
use futures_util::Stream;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::task::AbortOnDropHandle;

/// A change that a watch reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[serde(bound(deserialize = "K: Deserialize<'de> + Ord, V: Deserialize<'de>"))]
#[non_exhaustive]
pub enum Change<K, V> {
    /// The complete set. It is always the first change, and can follow again after missed changes.
    Snapshot(BTreeMap<K, V>),
    /// A new or changed value.
    Upsert(K, V),
    /// A removed value.
    Removed(K),
    /// The data source is unreachable. The last known values remain valid.
    Stale,
    /// The data source is reachable again. Missed changes or a snapshot follow.
    Fresh,
}

impl<K: Ord, V> Change<K, V> {
    /// Updates a copy of the watched set.
    pub fn apply_to(self, set: &mut BTreeMap<K, V>) {
        match self {
            Self::Snapshot(snapshot) => *set = snapshot,
            Self::Upsert(key, value) => drop(set.insert(key, value)),
            Self::Removed(key) => drop(set.remove(&key)),
            Self::Stale | Self::Fresh => {}
        }
    }
}

type Filter<K, V> = Box<dyn Fn(&K, &V) -> bool + Send + Sync>;

struct Subscriber<K, V> {
    filter: Filter<K, V>,
    state: Mutex<Pending<K, V>>,
    changed: AtomicWaker,
}

struct Pending<K, V> {
    snapshot_due: bool,
    known_keys: BTreeSet<K>,
    changed: BTreeMap<K, Option<V>>,
    stale_changes: VecDeque<bool>,
    closed: bool,
    /// See [`Watch::ignoring`].
    is_ignored: fn(&K) -> bool,
}

impl<K: Ord + Clone, V: Clone> Subscriber<K, V> {
    /// Records a change. Values that do not match the filter count as removed.
    fn record(&self, key: &K, value: Option<&V>) {
        let matching = value.filter(|value| (self.filter)(key, value));
        let mut state = self.state.lock();
        if state.snapshot_due || (state.is_ignored)(key) {
            return;
        }
        match matching {
            Some(value) => {
                state.changed.insert(key.clone(), Some(value.clone()));
            }
            None if state.known_keys.contains(key) => {
                state.changed.insert(key.clone(), None);
            }
            None => {
                // The reader has nothing to read, so it is not woken.
                state.changed.remove(key);
                return;
            }
        }
        drop(state);
        self.changed.wake();
    }
}

/// The current set and its watches. Clones share the same set.
#[derive(derive_more::Debug)]
#[debug("WatchHub")]
pub struct WatchHub<K, V> {
    inner: Arc<Mutex<HubState<K, V>>>,
}

struct HubState<K, V> {
    set: BTreeMap<K, V>,
    subscribers: Vec<Weak<Subscriber<K, V>>>,
    stale: bool,
}

impl<K, V> Clone for WatchHub<K, V> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> Default for WatchHub<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> WatchHub<K, V> {
    /// Creates an empty set.
    #[must_use]
    pub fn new() -> Self {
        Self {
            inner: Arc::new(Mutex::new(HubState {
                set: BTreeMap::new(),
                subscribers: Vec::new(),
                stale: false,
            })),
        }
    }

    /// Inserts or replaces a value. An unchanged value is not reported.
    pub fn upsert(&self, key: K, value: V) {
        let mut hub = self.inner.lock();
        if hub.set.get(&key) == Some(&value) {
            return;
        }
        hub.for_each_subscriber(|reader| reader.record(&key, Some(&value)));
        hub.set.insert(key, value);
    }

    /// Removes a value. A second call does nothing.
    pub fn remove(&self, key: &K) {
        let mut hub = self.inner.lock();
        if hub.set.remove(key).is_some() {
            hub.for_each_subscriber(|reader| reader.record(key, None));
        }
    }

    /// Removes an entry, and sets another one. A reader that takes all available changes gets both or none.
    pub fn rename(&self, earlier: &K, key: K, value: V) {
        let mut hub = self.inner.lock();
        hub.set.remove(earlier);
        hub.for_each_subscriber(|reader| {
            reader.record(earlier, None);
            reader.record(&key, Some(&value));
        });
        hub.set.insert(key, value);
    }

    /// Replaces the whole set. Watches report only the differences.
    pub fn replace(&self, set: BTreeMap<K, V>) {
        let removed: Vec<K> = self
            .inner
            .lock()
            .set
            .keys()
            .filter(|key| !set.contains_key(key))
            .cloned()
            .collect();
        removed.iter().for_each(|key| self.remove(key));
        set.into_iter()
            .for_each(|(key, value)| self.upsert(key, value));
    }

    /// Applies a change of another watch.
    pub(crate) fn apply(&self, change: Change<K, V>) {
        match change {
            Change::Snapshot(set) => self.replace(set),
            Change::Upsert(key, value) => self.upsert(key, value),
            Change::Removed(key) => self.remove(&key),
            Change::Stale => self.set_stale(true),
            Change::Fresh => self.set_stale(false),
        }
    }

    /// Sets whether the data source is unreachable.
    pub fn set_stale(&self, stale: bool) {
        let mut hub = self.inner.lock();
        if std::mem::replace(&mut hub.stale, stale) != stale {
            hub.for_each_subscriber(|reader| {
                reader.state.lock().stale_changes.push_back(stale);
                reader.changed.wake();
            });
        }
    }

    /// Closes all watches after their pending changes.
    pub fn close(&self) {
        let mut hub = self.inner.lock();
        hub.for_each_subscriber(|reader| {
            reader.state.lock().closed = true;
            reader.changed.wake();
        });
        hub.subscribers.clear();
    }

    /// Returns a value.
    #[must_use]
    pub fn get(&self, key: &K) -> Option<V> {
        self.inner.lock().set.get(key).cloned()
    }

    /// Returns a copy of the set.
    #[must_use]
    pub fn snapshot(&self) -> BTreeMap<K, V> {
        self.inner.lock().set.clone()
    }

    /// Reads the set without copying it. `read` must not call methods of this hub, because the hub is locked.
    pub fn with<R>(&self, read: impl FnOnce(&BTreeMap<K, V>) -> R) -> R {
        read(&self.inner.lock().set)
    }

    /// Watches all values.
    #[must_use]
    pub fn watch(&self) -> Watch<K, V> {
        self.watch_where(|_, _| true)
    }

    /// Watches the values that match a filter. A value that no longer matches is reported as removed.
    #[must_use]
    pub fn watch_where(
        &self,
        filter: impl Fn(&K, &V) -> bool + Send + Sync + 'static,
    ) -> Watch<K, V> {
        let mut hub = self.inner.lock();
        let reader = Arc::new(Subscriber {
            filter: Box::new(filter),
            state: Mutex::new(Pending {
                snapshot_due: true,
                known_keys: BTreeSet::new(),
                changed: BTreeMap::new(),
                stale_changes: VecDeque::from_iter(hub.stale.then_some(true)),
                closed: false,
                is_ignored: |_| false,
            }),
            changed: AtomicWaker::new(),
        });
        hub.subscribers.retain(|reader| reader.strong_count() > 0);
        hub.subscribers.push(Arc::downgrade(&reader));
        Watch {
            subscriber: reader,
            hub: Arc::clone(&self.inner),
            _source: None,
        }
    }
}

impl<K, V> HubState<K, V> {
    fn for_each_subscriber(&mut self, action: impl Fn(&Subscriber<K, V>)) {
        self.subscribers
            .retain(|reader| reader.upgrade().inspect(|reader| action(reader)).is_some());
    }
}

/// Receives the changes of a set, also as a [`Stream`]. Dropping the watch ends it.
#[derive(derive_more::Debug)]
#[debug("Watch")]
pub struct Watch<K, V> {
    subscriber: Arc<Subscriber<K, V>>,
    hub: Arc<Mutex<HubState<K, V>>>,
    _source: Option<AbortOnDropHandle<()>>,
}

impl<K: Ord + Clone, V: Clone> Stream for Watch<K, V> {
    type Item = Change<K, V>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.subscriber.changed.register(context.waker());
        self.try_next().map_or(Poll::Pending, Poll::Ready)
    }
}

impl<K: Ord + Clone, V: Clone> Watch<K, V> {
    /// Runs the task that updates the hub until this watch is dropped.
    pub(crate) fn fed_by(mut self, source: impl Future<Output = ()> + Send + 'static) -> Self {
        self._source = Some(AbortOnDropHandle::new(spawn_boxed(source)));
        self
    }

    /// Leaves keys out of a watch that has not been read yet.
    pub(crate) fn ignoring(self, is_ignored: fn(&K) -> bool) -> Self {
        self.subscriber.state.lock().is_ignored = is_ignored;
        self
    }

    /// Waits for the next change. The first one is a [`Change::Snapshot`]. Returns `None` after the hub was closed.
    ///
    /// No change is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Change<K, V>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Waits until [`try_next`](Self::try_next) returns a result, without consuming it.
    pub async fn ready(&self) {
        let poll = |context: &mut Context<'_>| {
            self.subscriber.changed.register(context.waker());
            let state = self.subscriber.state.lock();
            let has_changes = !state.stale_changes.is_empty() || !state.changed.is_empty();
            match state.snapshot_due || state.closed || has_changes {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        };
        std::future::poll_fn(poll).await;
    }

    /// Returns what [`next`](Self::next) would return now, or `None` if it would wait.
    pub fn try_next(&mut self) -> Option<Option<Change<K, V>>> {
        // Lock order: hub, then subscriber, as in all writers.
        let hub = self.hub.lock();
        let mut state = self.subscriber.state.lock();
        if std::mem::take(&mut state.snapshot_due) {
            let set: BTreeMap<K, V> = hub
                .set
                .iter()
                .filter(|(key, value)| (self.subscriber.filter)(key, value))
                .filter(|(key, _)| !(state.is_ignored)(key))
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            state.known_keys = set.keys().cloned().collect();
            return Some(Some(Change::Snapshot(set)));
        }
        if let Some(stale) = state.stale_changes.pop_front() {
            return Some(Some(if stale { Change::Stale } else { Change::Fresh }));
        }
        if let Some((key, value)) = state.changed.pop_first() {
            return Some(Some(match value {
                Some(value) => {
                    state.known_keys.insert(key.clone());
                    Change::Upsert(key, value)
                }
                None => {
                    state.known_keys.remove(&key);
                    Change::Removed(key)
                }
            }));
        }
        state.closed.then_some(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sends_a_snapshot_and_then_merged_changes() {
        let hub = WatchHub::new();
        hub.upsert("a", 1);
        let mut watch = hub.watch();
        assert_eq!(
            watch.next().await,
            Some(Change::Snapshot(BTreeMap::from([("a", 1)])))
        );
        hub.upsert("b", 1);
        hub.upsert("b", 2);
        hub.upsert("c", 1);
        hub.remove(&"c");
        hub.remove(&"a");
        assert_eq!(watch.next().await, Some(Change::Removed("a")));
        assert_eq!(watch.next().await, Some(Change::Upsert("b", 2)));
        assert_eq!(watch.try_next(), None);
    }

    #[tokio::test]
    async fn keeps_one_change_per_key_for_slow_readers() {
        let hub = WatchHub::new();
        let mut watch = hub.watch();
        watch.next().await;
        for round in 0..10_000 {
            hub.upsert(round % 10, round);
        }
        let mut count = 0;
        while watch.try_next().is_some() {
            count += 1;
        }
        assert_eq!(count, 10);
    }

    #[tokio::test]
    async fn reports_values_that_no_longer_match_as_removed() {
        let hub = WatchHub::new();
        let mut watch = hub.watch_where(|_, value| *value > 0);
        watch.next().await;
        hub.upsert("a", 1);
        assert_eq!(watch.next().await, Some(Change::Upsert("a", 1)));
        hub.upsert("b", 0);
        hub.upsert("a", 0);
        assert_eq!(watch.next().await, Some(Change::Removed("a")));
        assert_eq!(watch.try_next(), None);
    }

    #[tokio::test]
    async fn reports_staleness_and_closing_in_order() {
        let hub = WatchHub::<u8, u8>::new();
        let mut watch = hub.watch();
        watch.next().await;
        hub.set_stale(true);
        hub.set_stale(true);
        hub.set_stale(false);
        hub.upsert(1, 1);
        hub.close();
        assert_eq!(watch.next().await, Some(Change::Stale));
        assert_eq!(watch.next().await, Some(Change::Fresh));
        assert_eq!(watch.next().await, Some(Change::Upsert(1, 1)));
        assert_eq!(watch.next().await, None);
    }

    #[test]
    fn wakes_no_reader_for_keys_that_it_does_not_get() {
        #[derive(Default)]
        struct Wakes(Mutex<u32>);
        impl std::task::Wake for Wakes {
            fn wake(self: Arc<Self>) {
                *self.0.lock() += 1;
            }
        }
        let (hub, wakes) = (WatchHub::new(), Arc::new(Wakes::default()));
        hub.upsert("ignored", 1);
        let watch = hub.watch_where(|key, _| *key != "filtered");
        let mut watch = watch.ignoring(|key| *key == "ignored");
        assert_eq!(watch.try_next(), Some(Some(Change::Snapshot([].into()))));
        let waker = Arc::clone(&wakes).into();
        let poll = Pin::new(&mut watch).poll_next(&mut Context::from_waker(&waker));
        assert!(poll.is_pending());
        for key in ["filtered", "ignored"] {
            hub.upsert(key, 2);
            hub.remove(&key);
        }
        assert_eq!((*wakes.0.lock(), watch.try_next()), (0, None));
        hub.upsert("a", 1);
        assert_eq!(*wakes.0.lock(), 1);
    }

    #[tokio::test]
    async fn wakes_waiting_readers() {
        let hub = WatchHub::new();
        let mut watch = hub.watch();
        watch.next().await;
        let waiting = tokio::spawn(async move { watch.next().await });
        tokio::task::yield_now().await;
        hub.upsert(1, 1);
        assert_eq!(waiting.await.unwrap(), Some(Change::Upsert(1, 1)));
    }
}
