//! Keeps a stopped leader down until another member has taken over.
//!
//! A leader that is back before its group has noticed the stop leads again. If it has lost data with its memory, the others then copy that loss.

use std::time::Duration;

use arpanet_core::leadership::Leadership;
use tokio::time::{Instant, sleep};

use super::groups::{self, ELECTION_TIME};
use crate::docker::Container;
use crate::inventory::Inventories;
use crate::model::AnyContainer;

/// Time in which a node learns that a leader on another node has stopped.
const RECORD_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a container leads its group, and another member could take over.
pub(crate) fn can_hand_over(inventories: &Inventories, container: &Container) -> bool {
    groups::leads(&inventories.site, container) && has_heir(inventories, container)
}

fn has_heir(inventories: &Inventories, container: &Container) -> bool {
    let Some(group) = container.labels().led_group() else {
        return false;
    };
    let nodes = inventories.site.nodes();
    // A standby can fail its health check while it lacks a leader.
    groups::members(inventories, &nodes, group)
        .into_iter()
        .any(|(node, other)| other.replica() != container.replica() && groups::runs(node, other))
}

/// Waits until a stopped container may start. That is at once, unless its member was the leader, and the others are electing the next one.
pub(crate) async fn wait_for_election(inventories: &Inventories, container: &Container) {
    let Some(id) = container.labels().led_group() else {
        return;
    };
    let since = Instant::now();
    let must_wait = || {
        let group = inventories.site.cluster.group(id);
        let has_led = group.latest_leader.as_deref() == Some(container.replica().as_str());
        let is_open = match group.leadership() {
            Leadership::One(_) => since.elapsed() < RECORD_TIME,
            Leadership::None => group.leaderless_s < Some(ELECTION_TIME.as_secs()),
            Leadership::Several(_) => false,
        };
        has_led && is_open && has_heir(inventories, container)
    };
    while !container.is_running() && must_wait() {
        sleep(POLL_INTERVAL).await;
    }
}
