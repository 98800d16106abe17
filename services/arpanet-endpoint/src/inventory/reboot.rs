//! Corrects the stored inventory of this node after a reboot, in which all its containers have ended.
//!
//! Docker responds only after it has started all containers with a restart policy, which can take minutes.

use std::time::Duration;

use arpanet_core::application::ServingState;

use crate::model::{Condition, Inventory};
use crate::transport::Site;

/// An engine that responds within this time is about to list its containers.
const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// Marks the engine as stopped until it has listed its containers, and these as starting until their checks have passed.
///
/// Does nothing after a restart of the agent alone, which leaves the containers attached. Returns whether the result must be
/// published now, because the engine does not respond.
pub(super) async fn correct(site: &Site, inventory: &mut Inventory) -> bool {
    if !inventory.containers.values().any(|known| known.is_running)
        || !(site.cluster.overlay().attached().await).is_ok_and(|attached| attached.is_empty())
    {
        return false;
    }
    if let Some(info) = &mut inventory.info {
        info.is_stopped = true;
    }
    let running = (inventory.containers.values_mut()).filter(|known| known.is_running);
    for details in running.filter_map(|known| known.details.as_mut()) {
        details.condition = Condition::new(ServingState::Starting);
    }
    site.local.hangs_at("/_ping", PING_TIMEOUT).await
}
