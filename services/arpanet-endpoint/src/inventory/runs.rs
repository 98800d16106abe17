//! Follows the starts and exits of this node's containers.
//!
//! Docker forgets the last exit when it restarts a container. So the node collects exits from the engine's events, and publishes them in its inventory.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::docker::{Container, ContainerId, ContainerIdBuf, Json};
use crate::model::{Inventory, RunTracker, Runs};

/// The runs of this node's containers, by their ids.
#[derive(Debug)]
pub(super) struct RunLog(BTreeMap<ContainerIdBuf, RunTracker>);

impl RunLog {
    /// Continues the runs in the inventory that the previous agent has stored.
    pub(super) fn new(stored: &Inventory) -> Self {
        let all = stored.containers.iter();
        Self(
            all.map(|(id, known)| (id.clone(), RunTracker::new(known.runs())))
                .collect(),
        )
    }

    pub(super) fn apply(&mut self, event: &Value) {
        let id = ContainerId::new(event["Actor"]["ID"].text());
        match event["Action"].text() {
            "destroy" => drop(self.0.remove(id)),
            _ => self.0.entry(id.to_owned()).or_default().apply(event),
        }
    }

    /// See [`RunTracker::catch_up`].
    pub(super) fn catch_up(&mut self, inspected: &Container) {
        self.0
            .entry(inspected.id().to_owned())
            .or_default()
            .catch_up(inspected);
    }

    pub(super) fn get(&self, id: &ContainerId) -> Runs {
        self.0.get(id).map(|own| own.runs).unwrap_or_default()
    }
}
