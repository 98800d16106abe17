//! The [event watcher's](crate::event_watcher) last inspection of each running container, until something changes that container.
//!
//! A container that has just started gets its name servers, its health check and its labels. Each of these would inspect it again.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::ContainerName;
use bollard::models::ContainerInspectResponse;
use parking_lot::Mutex;

use crate::resolver::is_running;
use crate::spec::container_name;

pub(crate) type Inspection = Arc<ContainerInspectResponse>;

/// The inspections by the ids of their containers.
#[derive(Debug, Default)]
pub(crate) struct WatchedContainers(Mutex<BTreeMap<String, Inspection>>);

impl WatchedContainers {
    /// Ignores a container that does not run, because that can change without an event.
    pub(crate) fn insert(&self, id: &str, inspection: Inspection) {
        if is_running(&inspection) {
            self.0.lock().insert(id.to_owned(), inspection);
        }
    }

    pub(crate) fn get(&self, id: &str) -> Option<Inspection> {
        self.0.lock().get(id).cloned()
    }

    pub(crate) fn find(&self, name: &ContainerName) -> Option<Inspection> {
        let has_name = |known: &&Inspection| container_name(known).is_ok_and(|own| own == *name);
        self.0.lock().values().find(has_name).cloned()
    }

    /// Applies a renaming. Returns false unless the inspection is from before it.
    pub(crate) fn rename(&self, id: &str, earlier: &str, name: &str) -> bool {
        let mut all = self.0.lock();
        let known = all.get_mut(id);
        let known = known.filter(|known| known.name.as_deref() == Some(earlier));
        known.is_some_and(|known| {
            Arc::make_mut(known).name = Some(format!("/{name}"));
            true
        })
    }

    pub(crate) fn forget(&self, id: &str) {
        self.0.lock().remove(id);
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finds_only_running_containers_under_their_current_names() {
        let watched = WatchedContainers::default();
        for (id, is_running) in [("a", true), ("b", false)] {
            let json =
                json!({"Id": id, "Name": format!("/{id}1"), "State": {"Running": is_running}});
            watched.insert(id, Arc::new(serde_json::from_value(json).unwrap()));
        }
        let has = |name: &str| watched.find(&name.parse().unwrap()).is_some();
        assert!(has("a1") && !has("b1"));
        assert!(!watched.rename("a", "/a0", "a3") && watched.rename("a", "/a1", "a2"));
        assert_eq!(["a1", "a2", "a3"].map(has), [false, true, false]);
        watched.forget("a");
        assert!(!has("a2"));
    }
}
