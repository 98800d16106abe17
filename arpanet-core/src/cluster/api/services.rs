//! The instances of services, public ports, and the applications that the cluster endpoint reports.

use std::sync::Arc;

use crate::application::Applications;
use crate::cluster::handle::Cluster;
use crate::discovery::{Instance, Selector};
use crate::ingress::IngressStatus;
use crate::leadership::Group;
use crate::relocation::FailoverSettings;
use crate::watch::Change;
use crate::{Error, ErrorKind, InstanceId, Result};

/// All registered instances.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CatalogSnapshot {
    /// Instances of any health, sorted by id.
    pub instances: Vec<Instance>,
    /// Whether discovery is unreachable, and the instances are the last known ones.
    pub is_stale: bool,
}

/// # Services and ports
impl Cluster {
    /// Returns all instances, whether healthy or not. Includes those with the [aliases](Instance::aliases) of containers.
    ///
    /// # Errors
    /// Those of [`Discovery::watch`](crate::Discovery::watch).
    pub async fn catalog(&self) -> Result<CatalogSnapshot> {
        let mut watch = self.node().discovery.watch(Selector::All).await?;
        let mut catalog = CatalogSnapshot::default();
        while let Some(change) = watch.next().await {
            if let Change::Snapshot(set) = change {
                catalog.instances = set.into_values().collect();
                // A stale snapshot is followed by this change immediately.
                catalog.is_stale = matches!(watch.try_next(), Some(Some(Change::Stale)));
                break;
            }
        }
        Ok(catalog)
    }

    /// Returns the instances of [`catalog`](Self::catalog).
    ///
    /// # Errors
    /// Same as [`catalog`](Self::catalog).
    pub async fn instances(&self) -> Result<Vec<Instance>> {
        Ok(self.catalog().await?.instances)
    }

    /// Returns the DNS domain of the cluster, such as `consul`.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.node().identity.domain
    }

    /// Registers an instance on this node that does not belong to a container.
    ///
    /// It replaces an instance with the same id. It stays registered until [`deregister`](Self::deregister), or until the
    /// node leaves the cluster. While the node is [drained](Self::drain), lookups do not return it.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the instance belongs to another node, and those of
    /// [`Discovery::register`](crate::Discovery::register). After an error, nothing has changed.
    pub async fn register(&self, instance: Instance) -> Result<()> {
        let node = self.node();
        if instance.node != node.addr {
            let message = format!("{} belongs to node {}", instance.id, instance.node);
            return Err(Error::new(ErrorKind::InvalidInput, message)
                .with_hint("register the instance on its own node"));
        }
        let id = instance.id.clone();
        let previous = node.view().registrations.set(&id, Some(instance));
        let Some(error) = self
            .reconciler()
            .reconcile()
            .await
            .registration_errors
            .remove(&id)
        else {
            return Ok(());
        };
        node.view().registrations.set(&id, previous);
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
        self.reconciler().deregister(id).await?;
        self.node().wake_reconciler.notify_one();
        Ok(())
    }

    /// Returns the public ports of the whole cluster, sorted by number. The list is empty while this node is not in a cluster.
    ///
    /// [`Overlay::ingress_connections`](crate::Overlay::ingress_connections) counts their connections through this node.
    #[must_use]
    pub fn ingress(&self) -> Vec<IngressStatus> {
        self.node().view().ingress.ingress_ports()
    }

    /// Watches the URLs that keep each browser on one replica, by their addresses. A node without a replica of the proxy has none.
    #[doc(hidden)]
    #[must_use]
    pub fn watch_sticky_urls(
        &self,
    ) -> tokio::sync::watch::Receiver<
        std::collections::BTreeMap<std::net::SocketAddrV4, crate::ingress::StickyUrl>,
    > {
        self.node().view().ingress.sticky_urls.subscribe()
    }

    /// Returns the [published ports](crate::ingress::HomePorts) of the running containers of the whole cluster, sorted by home node and number.
    #[must_use]
    pub fn published_ports(&self) -> Vec<IngressStatus> {
        self.node().view().ingress.published_ports()
    }

    /// Returns the groups in which a member with a leader check runs, sorted by id. A role is at most about a second old.
    #[must_use]
    pub fn groups(&self) -> Vec<Group> {
        self.node().view().groups.all()
    }

    /// Returns the group with this [id](Group::id). An unknown group has no members.
    #[must_use]
    pub fn group(&self, id: &str) -> Group {
        let known = self.node().view().groups.get(id);
        known.unwrap_or_else(|| Group {
            id: id.to_owned(),
            ..Group::default()
        })
    }

    /// Returns the services and the data of all Docker engines. They are empty on a node without the cluster endpoint.
    #[must_use]
    pub fn applications(&self) -> Arc<Applications> {
        let current = self.parts.applications.borrow().clone();
        current.into_value()
    }

    /// Returns the settings for failover. A missing or invalid record stands for the defaults.
    #[must_use]
    pub fn failover_settings(&self) -> FailoverSettings {
        let record = self.record(FailoverSettings::KEY).unwrap_or_default();
        serde_json::from_str(&record).unwrap_or_default()
    }
}
