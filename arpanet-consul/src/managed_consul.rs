//! [`Discovery`] with a Consul process that this crate manages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::discovery::{
    Discovery, DiscoveryCapabilities, Instance, Member, Selector, ServiceSummary, WriteResult,
};
use arpanet_core::watch::Watch;
use arpanet_core::{InstanceId, NodeAddr, Result, ServiceName};
use arpanet_macros::async_impl;

use crate::agent::ConsulAgent;
use crate::discovery::ConsulDiscovery;

/// [`ConsulDiscovery`] together with its Consul process.
///
/// - `stop` keeps the process running, and the next start finds it.
/// - `leave` takes a client out of Consul's cluster. A server stops but remains a member, because its data is needed
///   when it returns. After [`remove_member`](Discovery::remove_member) of this node, a server leaves, too.
#[derive(Debug)]
pub struct ManagedConsul {
    agent: Arc<ConsulAgent>,
    discovery: ConsulDiscovery,
    is_removed: AtomicBool,
}

impl ManagedConsul {
    /// Combines a process with the backend that uses its socket. Nothing is started yet.
    #[must_use]
    pub fn new(agent: Arc<ConsulAgent>, discovery: ConsulDiscovery) -> Self {
        Self {
            agent,
            discovery,
            is_removed: AtomicBool::new(false),
        }
    }
}

#[async_impl]
impl Discovery for ManagedConsul {
    fn name(&self) -> &'static str {
        self.discovery.name()
    }

    fn capabilities(&self) -> DiscoveryCapabilities {
        self.discovery.capabilities()
    }

    async fn start(&self, membership: &Membership) -> Result<()> {
        self.is_removed.store(false, Ordering::Relaxed);
        self.agent.start(membership).await?;
        self.discovery.start(membership).await
    }

    async fn register(&self, instance: Instance) -> Result<WriteResult> {
        self.discovery.register(instance).await
    }

    async fn deregister(&self, id: &InstanceId) -> Result<()> {
        self.discovery.deregister(id).await
    }

    async fn lookup(&self, service: &ServiceName) -> Result<Vec<Instance>> {
        self.discovery.lookup(service).await
    }

    async fn services(&self) -> Result<Vec<ServiceSummary>> {
        self.discovery.services().await
    }

    async fn members(&self) -> Result<Vec<Member>> {
        self.discovery.members().await
    }

    async fn watch(&self, selector: Selector) -> Result<Watch<InstanceId, Instance>> {
        self.discovery.watch(selector).await
    }

    async fn watch_members(&self) -> Result<Watch<NodeAddr, Member>> {
        self.discovery.watch_members().await
    }

    async fn remove_member(&self, node: NodeAddr) -> Result<()> {
        if self.agent.node().await == Some(node) {
            // Also needed if discovery failed to start, because the process can be a server already.
            self.is_removed.store(true, Ordering::Relaxed);
            return Ok(());
        }
        self.discovery.remove_member(node).await
    }

    async fn leave(&self, limit: Duration) -> Result<()> {
        // Without a leader, each instance would reach its timeout.
        let removed = match tokio::time::timeout(limit, self.discovery.leave(limit)).await {
            Ok(removed) => removed,
            Err(_) => {
                tracing::warn!("services could not be removed from Consul in time");
                Ok(())
            }
        };
        let is_client = self.agent.node().await.is_some() && !self.agent.is_server().await;
        let leaves_cluster = is_client || self.is_removed.swap(false, Ordering::Relaxed);
        let stopped = match leaves_cluster {
            true => self.agent.leave().await,
            false => self.agent.stop().await,
        };
        removed.and(stopped)
    }

    async fn stop(&self) -> Result<()> {
        let stopped = self.discovery.stop().await;
        self.agent.detach().await;
        stopped
    }
}
