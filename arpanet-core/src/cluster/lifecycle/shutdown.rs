//! Shutdown of a node. All steps are tried, even if some fail.

use std::time::Duration;

use crate::Result;
use crate::cluster::containers::LOGICAL_TIME_LABEL;
use crate::cluster::handle::{Cluster, LazyApplications};
use crate::cluster::node::{Lifecycle, NodeContext};

/// Time that a stopping node waits until its membership is stored.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a leaving node has to notify the others.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How a node shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownMode {
    Stop,
    Leave,
    Decommission,
}

pub(crate) async fn shut_down(cluster: &Cluster, mode: ShutdownMode) -> Result<()> {
    let (node, settings) = (cluster.node(), &cluster.parts.startup);
    let mut lifecycle = node.lifecycle.lock().await;
    let mut results = Vec::new();
    if let Lifecycle::Up { tasks, .. } = &*lifecycle {
        for task in tasks {
            task.abort();
        }
        results.push(node.admission.stop().await);
        for subsystem in settings.subsystems.iter().rev() {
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
        results.push(remove_managed_containers(node).await);
    }
    if mode != ShutdownMode::Stop {
        results.push(cluster.reconciler().restore_resolvers().await);
        results.push(node.overlay.reset().await);
    }
    if mode == ShutdownMode::Decommission {
        node.membership.close();
        // A later write would restore the membership.
        node.membership.idle().await;
        results.push(settings.store.clear().await);
    } else {
        flush_membership(node).await;
        node.membership.close();
    }
    *lifecycle = Lifecycle::Down;
    clear_state(cluster).await;
    results.into_iter().collect()
}

/// Clears the state of the last cluster.
pub(super) async fn clear_state(cluster: &Cluster) {
    // The feed would report the empty view as the removal of everything.
    cluster.parts.event_feed.lock().take();
    cluster.reconciler().clear().await;
    cluster
        .parts
        .applications
        .send_replace(LazyApplications::default());
}

/// Waits until the membership is stored, for a limited time.
async fn flush_membership(node: &NodeContext) {
    match tokio::time::timeout(FLUSH_TIMEOUT, node.membership.flush()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(%error, "could not store the latest changes of the membership");
        }
        Err(_) => tracing::warn!("timed out while storing the membership"),
    }
}

/// Removes the containers that the cluster has created on this host.
async fn remove_managed_containers(node: &NodeContext) -> Result<()> {
    let Some(runtime) = &node.runtime else {
        return Ok(());
    };
    let mut results = Vec::new();
    for container in runtime.list().await? {
        if container.spec.labels.contains_key(LOGICAL_TIME_LABEL) {
            results.push(runtime.remove(&container.name).await);
        }
    }
    results.into_iter().collect()
}
