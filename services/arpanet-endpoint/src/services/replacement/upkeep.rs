//! Ends what clients and other nodes have left on this one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use tokio::time::Instant;

use super::driver::Driver;
use super::{members, retirement};
use crate::docker::labels;
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, Place, ServiceId};
use crate::services::Services;
use crate::services::reconciler::{Duty, Wake};
use crate::services::relocation::failover;
use crate::transport::{LocalLock, Node};

/// How often a node checks whether it must continue the deploys of its containers.
const RESUME_INTERVAL: Duration = Duration::from_secs(3);

/// Retires the replaced containers of this node, removes its abandoned ones, and continues their deploys.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    /// When the unsettled services are continued. Their clients get the first chance.
    due: Option<Instant>,
}

impl Duty for Upkeep {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, mut unsettled) = (&services.site, BTreeSet::new());
        for known in site.inventory().containers.values() {
            match known.place() {
                Place::Current if !has_failed_over(&services.inventories, known) => continue,
                Place::Current => drop(members::remove(&site.local, &known.id).await),
                Place::Temporary if known.state() == ServingState::Crashed => {
                    drop(members::remove(&site.local, &known.id).await)
                }
                Place::Old if known.is_running => retirement::begin(site, &known.id),
                _ => {}
            }
            unsettled.insert(known.unit());
        }
        if self.due.take_if(|time| *time <= Instant::now()).is_some() {
            for service in &unsettled {
                resume(&services.inventories, service);
            }
        }
        let next = self.due.unwrap_or_else(|| Instant::now() + RESUME_INTERVAL);
        self.due = (!unsettled.is_empty()).then_some(next);
        Wake::AtChange(self.due.map(|time| time - Instant::now()))
    }
}

/// Whether a container of this node has a successor from the time when the node was no member. The cluster has given up its removal.
fn has_failed_over(inventories: &Inventories, own: &ContainerSummary) -> bool {
    let (site, nodes) = (&inventories.site, inventories.site.nodes());
    let joined_millis = u64::try_from(inventories.joined).unwrap_or_default();
    let joined = joined_millis.saturating_mul(1_000_000);
    let time =
        |container: &ContainerSummary| labels::time_of_id(container.key()).unwrap_or_default();
    let is_successor = |other: &ContainerSummary| {
        other.name == own.name && other.is_placed() && other.is_running && time(other) > time(own)
    };
    let others = nodes
        .iter()
        .filter(|node| node.address != site.local.node && node.engine.is_some());
    own.is_placed()
        && own.data.is_none()
        && time(own) < joined
        && failover::is_requested(site, own)
        && others.flat_map(Node::containers).any(is_successor)
}

/// Applies the steps that need no client in the background, unless that is under way.
fn resume(inventories: &Arc<Inventories>, service: &ServiceId) {
    let mutex = inventories.site.mutex(LocalLock::Resumption(service));
    let Ok(lock) = mutex.try_lock_owned() else {
        return;
    };
    let (shared, service) = (Arc::clone(inventories), service.clone());
    inventories.site.spawn(async move {
        let run = async {
            let mut driver = Driver::lock(&shared, service.clone()).await?;
            driver.run(None).await
        };
        if let Err(error) = run.await {
            tracing::debug!(%error, %service, "could not continue a deploy");
        }
        drop(lock);
    });
}
