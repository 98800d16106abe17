//! Stops the containers that clients have stopped while they were lost, as soon as their engine responds.
//!
//! Both the node that has recorded a stop and the container's node apply it. The latter then publishes it as settled, so that a later
//! start holds, also while the first node is down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Services;
use super::reconciler::{Duty, Wake};
use crate::error::{Fault, Optional, Result};
use crate::inventory::StoredState;
use crate::model::Stop;
use crate::transport::requests::Refresh;
use crate::transport::{Engine, Selection};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct PendingStops;

impl Duty for PendingStops {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, inventories) = (&services.site, &services.inventories);
        let (nodes, own) = (site.nodes(), inventories.own());
        let pending = inventories.removals().stops;
        let (mut done, mut pause) = (&own.stops - &pending, None);
        for stop in pending {
            let is_local = stop.node == site.local.node;
            let is_due = own.stops.contains(&stop) || (is_local && !site.is_hidden());
            let Some(engine) = nodes.engine(stop.node).filter(|_| is_due) else {
                continue;
            };
            let applied = async {
                apply(engine, &stop).await?;
                match is_local {
                    true => inventories.settle(BTreeSet::from([stop.id.clone()])).await,
                    false => Ok(()),
                }
            };
            match applied.await {
                Ok(()) => drop(done.insert(stop)),
                Err(_) => pause = Some(RETRY_INTERVAL),
            }
        }
        if !own.stops.is_disjoint(&done) {
            let withdraw = |state: &mut StoredState| state.stops = &state.stops - &done;
            let _ = inventories.change(withdraw).await;
        }
        Wake::AtMajorChange(pause)
    }
}

async fn apply(engine: &Engine, stop: &Stop) -> Result<()> {
    for container in engine.containers(Selection::Key(&stop.key)).await? {
        engine.stop(container.id()).await.unless(Fault::NotFound)?;
        let ids = [container.id().to_owned()];
        engine.ask(Refresh::with(ids, true, true)).await?;
    }
    Ok(())
}
