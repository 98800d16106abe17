//! Keeps a stopped leader down until another member has taken over.
//!
//! A leader that is back before its group has noticed the stop leads again. If it has lost data with its memory, the others then copy that loss.

use std::time::Duration;

use arpanet_core::leadership::{Group, Leadership};
use tokio::time::{Instant, sleep};

use super::groups::{self, ELECTION_TIME};
use crate::docker::Container;
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, RunState};
use crate::services::spares;
use crate::services::start::Inspected;
use crate::transport::{Change, LocalLock, Parameters, Verb};

/// Time in which a node learns that a leader on another node has stopped.
const RECORD_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a container is a running leader of this node, and another member could take over.
///
/// It is false for a container with `--rm`, which a stop would remove.
pub(crate) fn can_hand_over(inventories: &Inventories, container: &Container) -> bool {
    let site = &inventories.site;
    let group = (container.labels().led_group()).map(|id| site.cluster.group(id));
    container.is_running()
        && !container.is_transient()
        && site.inventory().containers.contains_key(container.id())
        && group.is_some_and(|group| has_led_last(&group, container))
        && has_heir(inventories, container)
}

/// Whether a container's member was the latest leader. That stays true after its stop, and after a failed check.
fn has_led_last(group: &Group, container: &Container) -> bool {
    group.latest_leader.as_deref() == Some(container.replica().as_str())
}

/// Stops a leader of this node, and starts it after the election.
pub(crate) async fn restart(
    inventories: &Inventories,
    leader: &Container,
    parameters: &Parameters,
) -> Result<Change> {
    let (site, engine) = (&inventories.site, &inventories.site.local);
    let run_state = || {
        inventories
            .desired(&leader.unit())
            .run_state(leader.number())
    };
    let earlier_state = run_state();
    // The spare lets the container survive a prune.
    let _lock = site
        .mutex(LocalLock::DataUser(leader.key()))
        .try_lock_owned();
    let _ = engine.keep(leader.id()).await;
    engine.act(Verb::Stop, leader.id(), parameters).await?;
    wait_while_electing(inventories, leader).await;
    let is_stopped = matches!(run_state(), Some(RunState::Stopped(_)));
    if is_stopped && run_state() != earlier_state {
        let message = format!(
            "another command has stopped {} during its restart",
            leader.name()
        );
        return Err(Error::conflict(message));
    }
    let removed = || Error::conflict(format!("{} was removed during its restart", leader.name()));
    let listed = spares::find(inventories, leader.key()).await?;
    let stopped = engine.inspect(listed.ok_or_else(removed)?.id()).await?;
    let live = Inspected::new(inventories, engine, &stopped);
    live.start(&[], &Parameters::default()).await?;
    let _ = engine.announce(&[stopped.id()]).await;
    Ok(Change::Made)
}

/// Whether another member runs, and could become the leader.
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
    if !container.is_running() {
        wait_while_electing(inventories, container).await;
    }
}

async fn wait_while_electing(inventories: &Inventories, container: &Container) {
    let Some(id) = container.labels().led_group() else {
        return;
    };
    let since = Instant::now();
    let must_wait = || {
        let group = inventories.site.cluster.group(id);
        let is_open = match group.leadership() {
            Leadership::One(_) => since.elapsed() < RECORD_TIME,
            Leadership::None => group.leaderless_s < Some(ELECTION_TIME.as_secs()),
            Leadership::Several(_) => false,
        };
        has_led_last(&group, container) && is_open && has_heir(inventories, container)
    };
    while must_wait() {
        sleep(POLL_INTERVAL).await;
    }
}
