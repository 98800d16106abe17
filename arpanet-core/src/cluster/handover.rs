//! The steps by which a container takes over the traffic of another one; see [`replacement`](crate::replacement).

use std::time::Duration;

use tokio::time::timeout;

use super::Cluster;
use crate::health::ContainerHealth;
use crate::runtime::Container;
use crate::{AppAddr, Claim, ContainerName, NodeAddr, Result, label};

impl Cluster {
    /// Gives a running container of this node its traffic, although it has the suffix [`Next`](crate::replacement::Suffix::Next), or its
    /// engine has not run the first health check yet. Clients that use one of the `former` addresses reach it, too.
    ///
    /// Returns when the other nodes have the change. It is stored, and lasts until the container stops. A second call changes nothing.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) for an unknown container, and those of the runtime and of discovery.
    pub async fn mark_ready(&self, name: &ContainerName, former: &[AppAddr]) -> Result<()> {
        let runtime = self.runtime()?;
        let has_former = |it: &Container| it.former_addresses().eq(former.iter().copied());
        let mark = async |it: &Container| {
            if !has_former(it) {
                let value = Vec::from_iter(former.iter().map(AppAddr::to_string)).join(",");
                (runtime.set_label(name, label::FORMER_ADDRESSES, Some(value))).await?;
            }
            runtime.set_label(name, label::READY, it.run_id()).await?;
            runtime.inspect(name).await
        };
        let known = self.node.view().containers.get(name).cloned();
        let mut container = match known.filter(|it| it.namespace.is_some()) {
            Some(known) => mark(&known).await?,
            None => runtime.inspect(name).await?,
        };
        // This node has not seen the current run of the container yet.
        if !container.is_marked_ready() || !has_former(&container) {
            container = mark(&container).await?;
        }
        self.node.view().containers.insert(name.clone(), container);
        let mut report = self.node.reconcile().await;
        self.node.wake_reconciler.notify_one();
        report.container_errors.remove(name).map_or(Ok(()), Err)
    }

    /// Whether [`mark_ready`](Self::mark_ready) applies to the container of this node with this id.
    #[must_use]
    pub fn is_marked_ready(&self, id: &str) -> bool {
        let view = self.node.view();
        (view.containers.values()).any(|it| it.id == id && it.is_marked_ready())
    }

    /// Returns the health of a container of this node without the engine's check, or `None` if it has no other check.
    ///
    /// A container that this node has not seen running yet is starting.
    #[must_use]
    pub fn check_result(&self, name: &ContainerName) -> Option<ContainerHealth> {
        let view = self.node.view();
        match view
            .containers
            .get(name)
            .filter(|it| it.namespace.is_some())
        {
            Some(container) => view.checks.health_without_engine(container),
            None => Some(ContainerHealth::Starting { why: None }),
        }
    }

    /// Returns the claims of a container on any node, as far as they have arrived.
    #[must_use]
    pub fn claims_of(&self, node: NodeAddr, name: &ContainerName) -> Vec<Claim> {
        let view = self.node.view();
        let claims = view.records.claims_of(node).map(|it| it.1);
        claims.filter(|it| it.container == *name).cloned().collect()
    }

    /// Waits until this node has a claim of a container with this name, and has applied all records. Returns false after `limit`.
    pub async fn wait_for_container(
        &self,
        node: NodeAddr,
        name: &ContainerName,
        limit: Duration,
    ) -> bool {
        let mut reconciled = self.node.reconcile_count.subscribe();
        let applied = async {
            while self.claims_of(node, name).is_empty() && reconciled.changed().await.is_ok() {}
            let report = self.node.reconcile().await;
            if !report.is_ok() || report.needs_retry {
                self.node.wake_reconciler.notify_one();
            }
            // A node that has just started keeps the redirects of its previous process for a moment.
            while self.node.lacks_redirects().await && reconciled.changed().await.is_ok() {}
        };
        timeout(limit, applied).await.is_ok()
    }
}
