//! Instances that are registered manually, without a container.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use crate::InstanceId;
use crate::discovery::{Health, Instance};

/// The instances that callers have registered. Dereferences to them by id.
#[derive(Debug, Default, derive_more::Deref)]
pub(crate) struct Registrations {
    #[deref]
    by_id: BTreeMap<InstanceId, Instance>,
    /// Registrations that have not been applied yet.
    changed: BTreeSet<InstanceId>,
}

impl Registrations {
    /// Sets or removes an instance, and returns the previous one. The reconciler applies the change.
    pub(crate) fn set(&mut self, id: &InstanceId, instance: Option<Instance>) -> Option<Instance> {
        self.changed.insert(id.clone());
        self.set_applied(id, instance)
    }

    /// Same as [`set`](Self::set), for a change that the caller applies to discovery.
    pub(crate) fn set_applied(
        &mut self,
        id: &InstanceId,
        instance: Option<Instance>,
    ) -> Option<Instance> {
        match instance {
            Some(instance) => self.by_id.insert(id.clone(), instance),
            None => self.by_id.remove(id),
        }
    }

    pub(crate) const fn changed(&self) -> &BTreeSet<InstanceId> {
        &self.changed
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<InstanceId> {
        take(&mut self.changed)
    }

    /// Returns an instance as it must be registered. It is critical while the node is drained.
    pub(crate) fn effective(&self, id: &InstanceId, is_node_drained: bool) -> Option<Instance> {
        let instance = self.by_id.get(id)?.clone();
        Some(match is_node_drained {
            true => instance.health(Health::Critical),
            false => instance,
        })
    }
}
