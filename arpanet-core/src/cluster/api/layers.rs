//! Gives access to the layers below a node, and to its other interfaces.

use std::sync::Arc;

use super::local_api::LocalApi;
use crate::cluster::handle::Cluster;
use crate::cluster::plumbing::Plumbing;
use crate::{ClusterApi, Discovery, Error, ErrorKind, KeyValue, Overlay, Result, Runtime};

/// # Layers
impl Cluster {
    /// Returns the discovery layer, for lookups and watches.
    #[must_use]
    pub fn discovery(&self) -> &Arc<dyn Discovery> {
        &self.node().discovery
    }

    /// Returns the overlay layer.
    #[must_use]
    pub fn overlay(&self) -> &Arc<dyn Overlay> {
        &self.node().overlay
    }

    /// Returns the container runtime.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] if the node has none.
    pub fn runtime(&self) -> Result<&Arc<dyn Runtime>> {
        self.node().runtime()
    }

    /// Returns the key-value store, which also provides locks and leader election.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] if the node has none. It needs consensus, which gossip does not provide.
    pub fn key_value(&self) -> Result<&Arc<dyn KeyValue>> {
        self.parts.key_value.as_ref().ok_or_else(|| {
            let discovery = self.node().discovery.name();
            let message = format!("the discovery backend {discovery} has no key-value store");
            Error::new(ErrorKind::Unsupported, message)
        })
    }

    /// Returns the calls for nodes, networks and records that the client of an agent has, too.
    #[must_use]
    pub fn api(&self) -> Arc<dyn ClusterApi> {
        Arc::new(LocalApi(self.clone()))
    }

    /// Returns the calls for network drivers, agents and the cluster endpoint.
    #[must_use]
    pub const fn plumbing(&self) -> Plumbing<'_> {
        Plumbing(self)
    }
}
