//! Finds the containers of this node that wait for a start which no command will request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use tokio::time::sleep;

use super::Inventories;
use crate::model::{AnyContainer, Caller, ContainerSummary};

/// Most containers start within this time, so their entry node is never asked.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Keeps [`Inventories::ended_callers`] current, and has the containers of these callers read again.
pub(super) async fn follow(inventories: Arc<Inventories>) {
    let (site, mut changes) = (&inventories.site, inventories.major_changes.subscribe());
    let caller_of = |known: &ContainerSummary| {
        Caller::of(known.labels()).filter(|_| known.state() == ServingState::Created)
    };
    let waiting =
        || BTreeSet::from_iter(site.inventory().containers.values().filter_map(caller_of));
    loop {
        let earlier = waiting();
        if earlier.is_empty() {
            inventories.ended_callers.lock().clear();
            let _ = changes.changed().await;
            continue;
        }
        sleep(POLL_INTERVAL).await;
        let mut ended = BTreeSet::new();
        for caller in &earlier & &waiting() {
            if site.has_ended(&caller).await {
                ended.insert(caller);
            }
        }
        let inventory = site.inventory();
        let abandoned = inventory
            .containers
            .values()
            .filter(|known| caller_of(known).is_some_and(|own| ended.contains(&own)));
        let ids = Vec::from_iter(abandoned.map(|known| known.id.clone()));
        *inventories.ended_callers.lock() = ended;
        inventories
            .queue
            .add(|changes| changes.container_ids.extend(ids));
    }
}
