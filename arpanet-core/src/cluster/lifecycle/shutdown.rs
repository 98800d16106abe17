//! Shutdown of a node. All steps are tried, even if some fail.

use std::time::Duration;

use super::Lifecycle;
use crate::Result;
use crate::cluster::node_view::NodeView;
use crate::cluster::reconcile::AppliedState;
use crate::cluster::{Cluster, NodeInner};

/// Time that a stopping node waits until its membership is stored.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a leaving node has to notify the others.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How a node shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownMode {
    Stop,
    Leave,
    Decommission,
}

impl Cluster {
    /// Stops the node without notifying the others, for example to upgrade the software. A second call does nothing.
    ///
    /// Its containers keep running, and [`resume`](Self::resume) starts it again.
    ///
    /// # Errors
    /// The first error, after all steps have been tried.
    pub async fn stop(&self) -> Result<()> {
        self.shut_down(ShutdownMode::Stop).await
    }

    /// Leaves the cluster. A second call does nothing.
    ///
    /// All registrations are removed, and the host's network configuration is restored. The node keeps its address in the
    /// roster, so [`resume`](Self::resume) can start it again.
    ///
    /// # Errors
    /// The first error, after all steps have been tried.
    pub async fn leave(&self) -> Result<()> {
        self.shut_down(ShutdownMode::Leave).await
    }

    /// Removes the node from the cluster permanently. A second call does nothing.
    ///
    /// This frees the node's address, removes the containers that the cluster has created, and undoes all changes to the
    /// host. This includes changes by earlier processes.
    ///
    /// # Errors
    /// The first error, after all steps have been tried.
    pub async fn decommission(&self) -> Result<()> {
        self.shut_down(ShutdownMode::Decommission).await
    }

    async fn shut_down(&self, mode: ShutdownMode) -> Result<()> {
        let node = &self.node;
        let mut lifecycle = node.lifecycle.lock().await;
        let mut results = Vec::new();
        if let Lifecycle::Up { tasks, .. } = &*lifecycle {
            for task in tasks {
                task.abort();
            }
            results.push(node.admission.stop().await);
            for subsystem in node.subsystems.iter().rev() {
                results.push(subsystem.stop().await);
            }
            match mode {
                ShutdownMode::Stop => {
                    results.push(node.discovery.stop().await);
                    results.push(node.overlay.stop().await);
                }
                ShutdownMode::Leave => results.push(node.discovery.leave(LEAVE_TIMEOUT).await),
                ShutdownMode::Decommission => {
                    results.push(node.discovery.remove_member(node.addr).await);
                    results.push(node.discovery.leave(LEAVE_TIMEOUT).await);
                }
            }
        }
        if mode == ShutdownMode::Decommission {
            results.push(node.remove_managed_containers().await);
        }
        if mode != ShutdownMode::Stop {
            results.push(node.restore_resolvers().await);
            results.push(node.overlay.reset().await);
        }
        if mode == ShutdownMode::Decommission {
            node.membership.close();
            // A later write would restore the membership.
            node.membership.idle().await;
            results.push(node.store.clear().await);
        } else {
            node.flush_membership().await;
            node.membership.close();
        }
        *lifecycle = Lifecycle::Down;
        node.clear_state().await;
        results.into_iter().collect()
    }
}

impl NodeInner {
    /// Clears the state of the last cluster.
    pub(crate) async fn clear_state(&self) {
        *self.applied.lock().await = AppliedState::default();
        self.resolvers.clear();
        self.event_feed.lock().take();
        *self.view() = NodeView::default();
        self.applications.send_replace(Default::default());
        self.connected_peers.send_replace(Default::default());
        self.foreign_subnets.send_replace(Default::default());
        self.containers_synced.send_replace(false);
    }

    /// Waits until the membership is stored, for a limited time.
    async fn flush_membership(&self) {
        match tokio::time::timeout(FLUSH_TIMEOUT, self.membership.flush()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "could not store the latest changes of the membership");
            }
            Err(_) => tracing::warn!("timed out while storing the membership"),
        }
    }
}
