//! Keeps a stopped leader down until another member has taken over.
//!
//! A leader that is back before its group has noticed the stop leads again. If it has lost data with its memory, the others then copy that loss.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::leadership::{Group, Leadership};
use tokio::time::{Instant, sleep};

use super::groups::{self, ELECTION_TIME};
use crate::docker::{Container, ContainerKey};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, RunState};
use crate::services::spares;
use crate::services::start::Inspected;
use crate::transport::store::{self, Stored};
use crate::transport::{Change, LocalLock, Parameters, Verb};

/// Time in which a node learns that a leader on another node has stopped.
const RECORD_TIME: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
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
    let (site, engine, key) = (&inventories.site, &inventories.site.local, leader.key());
    let earlier_state = run_state(inventories, leader);
    // The spare lets the container survive a prune, and the file lets the next agent start it. A full disk must not prevent the restart.
    let _lock = site.mutex(LocalLock::DataUser(key)).try_lock_owned();
    let _ = engine.keep(leader.id()).await;
    let _ = store::write(site, Stored::Restart, key.as_str(), &earlier_state).await;
    let result = async {
        engine.act(Verb::Stop, leader.id(), parameters).await?;
        wait_while_electing(inventories, leader).await;
        start_again(inventories, key, earlier_state).await
    };
    let result = result.await;
    if result.as_ref().is_err_and(Error::is_unavailable) {
        inventories.restart_interrupted.notify_one();
    } else {
        let _ = store::remove(site, Stored::Restart, key.as_str()).await;
    }
    result.map(|()| Change::Made)
}

/// Completes the restarts that the end of an agent or of the engine has interrupted. Runs until it is cancelled.
pub(crate) async fn complete_restarts(inventories: Arc<Inventories>) {
    let site = &inventories.site;
    loop {
        let keys = store::list(site, Stored::Restart, None).await;
        if keys.is_empty() {
            inventories.restart_interrupted.notified().await;
            continue;
        }
        sleep(RETRY_INTERVAL).await;
        // The node must first learn of a stop or a removal that it has missed.
        if !inventories.are_current() || !site.cluster.has_quorum() {
            continue;
        }
        for key in keys {
            match complete_restart(&inventories, ContainerKey::new(&key)).await {
                Err(error) if !error.is_unavailable() => {
                    tracing::warn!(%error, "could not complete the restart of a leader");
                }
                _ => {}
            }
        }
    }
}

async fn complete_restart(inventories: &Inventories, key: &ContainerKey) -> Result<()> {
    let site = &inventories.site;
    let Ok(_lock) = site.mutex(LocalLock::DataUser(key)).try_lock_owned() else {
        return Ok(());
    };
    let result = match store::read(site, Stored::Restart, key.as_str()).await {
        Ok(Some(earlier_state)) => start_again(inventories, key, earlier_state).await,
        other => other.map(drop),
    };
    if !result.as_ref().is_err_and(Error::is_unavailable) {
        let _ = store::remove(site, Stored::Restart, key.as_str()).await;
    }
    result
}

fn run_state(inventories: &Inventories, container: &Container) -> Option<RunState> {
    let desired = inventories.desired(&container.unit());
    desired.run_state(container.number())
}

/// Starts a container that a restart has stopped. Fails if a command has stopped it, too, since it had the `earlier_state`.
async fn start_again(
    inventories: &Inventories,
    key: &ContainerKey,
    earlier_state: Option<RunState>,
) -> Result<()> {
    let engine = &inventories.site.local;
    let removed = || Error::conflict("the container was removed during its restart");
    let stopped = spares::find_inspected(inventories, key)
        .await?
        .ok_or_else(removed)?;
    let state = run_state(inventories, &stopped);
    let has_ended = state != earlier_state && matches!(state, None | Some(RunState::Stopped(_)));
    let removals = inventories.removals();
    if has_ended || removals.stops(&stopped) || removals.covers(&stopped) {
        let name = stopped.name();
        let message = format!("another command has stopped {name} during its restart");
        return Err(Error::conflict(message));
    }
    let live = Inspected::new(inventories, engine, &stopped);
    live.start(&[], &Parameters::default()).await?;
    let _ = engine.announce(&[stopped.id()]).await;
    Ok(())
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
