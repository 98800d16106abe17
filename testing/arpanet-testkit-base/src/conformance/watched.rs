//! Follows a watch during a test.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use super::contract_test::{TestResult, Violation, expect_eq, retry_until};
use arpanet_core::watch::{Change, Watch};

/// The current state of a watched set.
pub(super) struct Watched<K, V> {
    watch: Watch<K, V>,
    timeout: Duration,
    pub(super) set: BTreeMap<K, V>,
    /// Number of inserted, changed and removed values.
    pub(super) changes: usize,
}

impl<K: Ord + Clone + Debug, V: Clone> Watched<K, V> {
    /// Expects a snapshot as the first change. `timeout` limits later waits.
    pub(super) async fn new(mut watch: Watch<K, V>, timeout: Duration) -> TestResult<Self> {
        let Some(Change::Snapshot(set)) = watch.next().await else {
            return Err(Violation::new("a watch did not start with a snapshot"));
        };
        Ok(Self {
            watch,
            timeout,
            set,
            changes: 0,
        })
    }

    /// Applies all pending changes.
    pub(super) fn update(&mut self) -> &BTreeMap<K, V> {
        while let Some(Some(change)) = self.watch.try_next() {
            match change {
                Change::Snapshot(set) => self.set = set,
                Change::Upsert(key, value) => {
                    self.set.insert(key, value);
                    self.changes += 1;
                }
                Change::Removed(key) => {
                    self.set.remove(&key);
                    self.changes += 1;
                }
                _ => {}
            }
        }
        &self.set
    }

    /// Waits until a field of a value is as expected, or until the key is missing if `expected` is `None`.
    pub(super) async fn wait_for<T: PartialEq + Debug>(
        &mut self,
        key: &K,
        field: impl Fn(&V) -> T,
        expected: Option<T>,
    ) -> TestResult {
        retry_until(self.timeout, async || {
            let found = self.update().get(key).map(&field);
            expect_eq(&format!("{key:?} in the watch"), &found, &expected)
        })
        .await
    }
}
