//! Stops the restarts of a service's replicas at the first one that does not come back, so that a broken configuration does not spread.
//!
//! Docker's API restarts single containers, so no request shows where a command begins, or whether the user has corrected the cause.
//! The failed replica is therefore the test: it restarts again before the next working one does.

use std::time::Duration;

use arpanet_core::application::ServingState;
use tokio::time::{Instant, sleep};

use super::groups;
use crate::docker::{Container, ContainerId, ContainerIdBuf};
use crate::error::{Error, Fault, Result};
use crate::model::{AnyContainer, ContainerSummary, Place, RunState};
use crate::services::start::Inspected;
use crate::services::{Services, workloads};
use crate::transport::{Engine, LocalLock, Nodes, Parameters, Verb};

/// How long the entry node stores a [`FailedRestart`].
pub(in crate::services) const FAILURE_TIME: Duration = Duration::from_secs(10 * 60);
/// Compose requests all restarts at once. Those of working replicas wait for this time, so that a broken replica gets the first turn.
const HEAD_START: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
pub(in crate::services) struct FailedRestart {
    container: ContainerIdBuf,
    time: Instant,
    error: Error,
}

/// Returns the other containers of a service or a group that should run.
pub(super) fn peers_of<'a>(nodes: &'a Nodes, container: &Container) -> Vec<&'a ContainerSummary> {
    let peers = container.peers();
    Vec::from_iter(nodes.containers().filter(|other| {
        other.id != container.id()
            && other.state().is_expected()
            && other.place() == Place::Current
            && other.peers() == peers
    }))
}

/// Whether the inventories show a container as running and ready.
pub(crate) fn is_working(nodes: &Nodes, id: &ContainerId) -> bool {
    nodes
        .container(id)
        .is_some_and(|(_, known)| known.state() == ServingState::Running)
}

/// Restarts an inspected container for a client of Docker's API, and then each one that is derived from it.
///
/// # Errors
/// [`Fault::NOT_READY`] if the container or an earlier replica has not come back.
pub(crate) async fn restart(
    services: &Services,
    engine: &Engine,
    container: &Container,
    parameters: &Parameters,
) -> Result<()> {
    let (site, inventories) = (&services.site, &services.inventories);
    let (peers, arrival, nodes) = (container.peers(), Instant::now(), site.nodes());
    let others = peers_of(&nodes, container);
    let works = is_working(&nodes, container.id());
    if works && !others.iter().all(|other| is_working(&nodes, &other.id)) {
        sleep(HEAD_START).await;
    }
    let _group_turn = groups::take_turn_of(inventories, container).await?;
    let _turn = site.mutex(LocalLock::Restart(&peers)).lock_owned().await;
    let mut queue = vec![(engine.clone(), container.id().to_owned())];
    if let Some(failure) = services.failed_restarts.get(&peers).flatten() {
        if failure.time > arrival {
            return Err(failure.error);
        }
        let nodes = site.nodes();
        if works && failure.container != container.id()
&& let Some((node, failed)) = nodes.container(&failure.container)
&& failed.state().is_expected() && failed.place() == Place::Current
// The desired state has a stop earlier than the inventory does.
&& !matches!(inventories.desired(&failed.unit()).run_state(failed.number()), Some(RunState::Stopped(_)))
            && let Some(engine) = &node.engine
        {
            queue.insert(0, (engine.clone(), failure.container));
        }
    }
    if container.workload().has_derived() {
        let copies = workloads::derived(inventories, &container.family()).into_iter();
        queue.extend(copies.filter_map(|(node, copy)| Some((node.engine?, copy.id))));
    }
    for (engine, id) in queue {
        let inspected = match engine.inspect(&id).await {
            Err(_) if id != container.id() => continue,
            inspected => inspected?,
        };
        let live = Inspected::new(inventories, &engine, &inspected);
        let result = live.end_run(Verb::Restart, parameters).await;
        // An engine can also refuse the start after it has stopped the container.
        let error = result
            .clone()
            .err()
            .filter(|error| ![Fault::Unavailable, Fault::NotFound].contains(&error.fault));
        let failure = error.map(|error| FailedRestart {
            container: id,
            time: Instant::now(),
            error,
        });
        services.failed_restarts.insert(peers.clone(), failure);
        result?;
    }
    Ok(())
}
