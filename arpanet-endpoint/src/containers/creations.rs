//! The containers that this endpoint is creating. Clients create several at once, before any engine lists them.

use std::collections::BTreeSet;
use std::time::Duration;

use arpanet_core::NodeAddr;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Time until a node's reported memory includes a new container.
const SETTLING_TIME: Duration = Duration::from_secs(30);

/// A container that occupies a place on a node.
#[derive(Debug, Clone)]
pub(super) struct Occupant {
    /// The value of the label `arpanet.placement.id`, or else the container's id.
    pub(super) id: String,
    pub(super) node: NodeAddr,
    pub(super) group: String,
    pub(super) project: String,
    pub(super) ports: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Creation {
    pub(super) occupant: Occupant,
    /// `None` while it is under way.
    pub(super) completed: Option<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct Creations(Mutex<Vec<Creation>>);

impl Creations {
    /// Returns the creations that are under way or recent. The caller adds its own before it releases the lock.
    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<Creation>> {
        let mut creations = self.0.lock();
        creations.retain(|it| it.completed.is_none_or(|at| at.elapsed() < SETTLING_TIME));
        creations
    }

    pub(super) fn finish(&self, id: &str, has_succeeded: bool) {
        self.0.lock().retain_mut(|creation| {
            if creation.occupant.id == id {
                creation.completed = Some(Instant::now());
            }
            has_succeeded || creation.occupant.id != id
        });
    }
}
