//! Values that concurrent requests share by a name.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A value exists as long as one of its users holds it.
#[derive(Debug, Default)]
pub(crate) struct SharedByName<T>(Mutex<BTreeMap<String, Weak<T>>>);

impl<T: Default> SharedByName<T> {
    /// Returns the value that is in use, or else a new one.
    pub(crate) fn get(&self, name: &str) -> Arc<T> {
        let mut values = self.0.lock();
        values.retain(|_, value| value.strong_count() > 0);
        let entry = values.entry(name.to_owned()).or_default();
        let value = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&value);
        value
    }

    /// Returns the value that is in use, if there is one. Later users get a new one.
    pub(crate) fn take(&self, name: &str) -> Option<Arc<T>> {
        self.0.lock().remove(name)?.upgrade()
    }
}
