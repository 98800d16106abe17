//! Watches the new containers of a deploy after they have become ready, for the time of their label `arpanet.update.monitor`.

use std::time::Duration;

use arpanet_core::application::ServingState;
use tokio::time::{Instant, sleep};

use super::{listing, readiness};
use crate::docker::{ContainerKey, ContainerKeyBuf};
use crate::model::{AnyContainer, Defect, Member, policy};
use crate::transport::Site;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The hint for a new container with data that has failed.
pub(crate) const DATA_HINT: &str = "it stays, because a rollback cannot undo what it has written; correct the cause, or deploy another version";

/// The failure of a watched container.
pub(crate) struct Crash {
    pub(super) key: ContainerKeyBuf,
    /// A sentence with the container, the cause and the end of its log.
    pub(crate) description: String,
}

/// Fails as soon as one of these containers crashes or becomes unhealthy. Containers without the label, and stopped ones, are skipped.
///
/// Returns early if one of their nodes is lost, because a failover needs the lock that the caller might hold.
pub(crate) async fn watch(site: &Site, keys: &[&ContainerKey]) -> Result<(), Crash> {
    let started = Instant::now();
    loop {
        let (nodes, mut is_due) = (site.nodes(), false);
        let watched = nodes.containers().filter(|own| keys.contains(&own.key()));
        for (node, known) in Vec::from_iter(watched.filter_map(|own| nodes.container(&own.id))) {
            let time = policy::monitor_time(known.labels()).unwrap_or_default();
            let Some(time) = time.filter(|_| known.state().is_expected()) else {
                continue;
            };
            let Some(engine) = &node.engine else {
                return Ok(());
            };
            is_due |= started.elapsed() < time;
            let member = Member::published(node.address, known);
            // Only the inventory shows whether a command has sent the signal that has ended it.
            let has_crashed = known.state() == ServingState::Crashed && known.can_have_exited();
            let is_crash = |defect: &Defect| has_crashed || defect.blames_version();
            if known.can_have_defect()
                && let Some(defect) = listing::find_defect(&nodes, &member).await.filter(is_crash)
            {
                let description = readiness::describe(engine, &member, defect).await;
                let key = member.key;
                return Err(Crash { key, description });
            }
        }
        if !is_due {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
