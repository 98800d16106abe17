//! Instances that are registered manually, without a container.

use super::Cluster;
use super::node_view::NodeView;
use crate::discovery::{Health, Instance};
use crate::{Error, ErrorKind, InstanceId, Result};

impl NodeView {
    /// Returns a manually registered instance. It is critical while the node is drained.
    pub(super) fn effective_registration(&self, id: &InstanceId) -> Option<Instance> {
        let instance = self.registrations.get(id)?.clone();
        Some(match self.is_drained(instance.node) {
            true => instance.health(Health::Critical),
            false => instance,
        })
    }
}

impl Cluster {
    /// Registers an instance on this node that does not belong to a container.
    ///
    /// It replaces an instance with the same id. It stays registered until [`deregister`](Self::deregister), or until the
    /// node leaves the cluster. While the node is [drained](Self::drain), lookups do not return it.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the instance belongs to another node, and those of
    /// [`Discovery::register`](crate::Discovery::register). After an error, nothing has changed.
    pub async fn register(&self, instance: Instance) -> Result<()> {
        let node = &self.node;
        if instance.node != node.addr {
            let message = format!("{} belongs to node {}", instance.id, instance.node);
            return Err(Error::new(ErrorKind::InvalidInput, message)
                .with_hint("register the instance on its own node"));
        }
        let id = instance.id.clone();
        let previous = node.view().registrations.insert(id.clone(), instance);
        node.view().changed_registrations.insert(id.clone());
        let Some(error) = node.reconcile().await.registration_errors.remove(&id) else {
            return Ok(());
        };
        {
            let mut view = node.view();
            view.changed_registrations.insert(id.clone());
            match previous {
                Some(previous) => view.registrations.insert(id, previous),
                None => view.registrations.remove(&id),
            };
        }
        // The failed registration can have had an effect, so the reconciler cleans it up.
        node.wake_reconciler.notify_one();
        Err(error)
    }

    /// Deregisters an instance of this node. A second call does nothing.
    ///
    /// Instances of running containers are registered again.
    ///
    /// # Errors
    /// Those of [`Discovery::deregister`](crate::Discovery::deregister).
    pub async fn deregister(&self, id: &InstanceId) -> Result<()> {
        let node = &self.node;
        {
            let mut applied = node.applied.lock().await;
            let previous = node.view().registrations.remove(id);
            applied.containers_current &= !applied.is_container_instance(id);
            if let Err(error) = node.discovery.deregister(id).await {
                node.view()
                    .registrations
                    .extend(previous.map(|previous| (id.clone(), previous)));
                return Err(error);
            }
            applied.instances.remove(id);
        }
        node.wake_reconciler.notify_one();
        Ok(())
    }
}
