//! Starts the replicas of the service API that this node's engine has stopped after a crash.
//!
//! The policy `always` would let the engine do that, but would also start replaced and stopped replicas after each reboot.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::Services;
use super::reconciler::{Duty, Wake};
use super::start::Inspected;
use crate::error::Result;
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, Place};
use crate::transport::ClusterLock;

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct InterruptedReplicas;

impl Duty for InterruptedReplicas {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (inventories, inventory) = (&services.inventories, services.site.inventory());
        let all = inventory.containers.values();
        let due = Vec::from_iter(all.filter(|known| is_due(known)));
        let starts = due.iter().map(|known| async move {
            if let Err(error) = start(inventories, known).await {
                tracing::warn!(container = known.name, fault = ?error.fault, "could not start a replica after a restart of its engine");
            }
        });
        join_all(Vec::from_iter(starts)).await;
        match due.is_empty() {
            true => Wake::AtLocalChange(None),
            false => Wake::After(RETRY_INTERVAL),
        }
    }
}

/// The deploy of a replica decides about its other containers.
fn is_due(known: &ContainerSummary) -> bool {
    known.is_interrupted() && known.labels().has_revision() && known.place() == Place::Current
}

/// Does nothing if a client or a failover has ended the replica while its engine was down.
async fn start(inventories: &Inventories, known: &ContainerSummary) -> Result<()> {
    let (site, key) = (&inventories.site, known.key());
    let _lease = site.lock(ClusterLock::Service(known.unit())).await?;
    inventories.refresh_containers(&[&known.id]).await?;
    inventories.check_not_moving(&known.name, |moving| moving.has_container(key))?;
    let removals = inventories.removals();
    let is_ended = removals.covers(known) || removals.stops.iter().any(|stop| stop.key == key);
    if is_ended
        || !site
            .inventory()
            .containers
            .get(&known.id)
            .is_some_and(is_due)
    {
        return Ok(());
    }
    let container = site.local.inspect(&known.id).await?;
    let started = Inspected::new(inventories, &site.local, &container)
        .try_start(&[])
        .await?;
    // The inventory has the result. The engine's error can contain secrets.
    tracing::warn!(
        container = known.name,
        has_started = started.is_ok(),
        "a restart of its engine has stopped a replica"
    );
    inventories.refresh_containers(&[&known.id]).await
}
