//! Lets the runs of jobs end before a drain, a restore, a deploy on their data, or the removal of that.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::Inventories;
use super::queue::stop_command;
use crate::docker::{ContainerId, Labels};
use crate::error::{Error, Result};
use crate::model::{AnyContainer, ContainerSummary, ServiceId, revision_of};
use crate::transport::{LocalLock, RemovalOptions, Site, history};

const MAX_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// No job of a project or a service starts while this value exists.
#[derive(Debug)]
pub(crate) struct JobPause {
    _reference: Arc<Mutex<()>>,
}

/// Whether this node has a [`JobPause`] for the project or the service of a job.
pub(crate) fn is_paused(site: &Site, id: &str) -> bool {
    let mut scopes = id.match_indices('/').map(|(end, _)| &id[..end]);
    scopes.any(|scope| Arc::strong_count(&site.mutex(LocalLock::JobPause(scope))) > 1)
}

/// Keeps the jobs of a project or a service from starting, and waits up to a minute for those that run.
///
/// # Errors
/// A conflict if a run takes longer, or its node is down.
pub(crate) async fn pause(inventories: &Inventories, scope: &str) -> Result<JobPause> {
    let (site, deadline) = (&inventories.site, Instant::now() + MAX_WAIT);
    let (_reference, prefix) = (site.mutex(LocalLock::JobPause(scope)), format!("{scope}/"));
    for id in inventories.jobs.ids() {
        if !id.starts_with(&prefix) {
            continue;
        }
        loop {
            let written = inventories.change_job(&id, |record, _| {
                record.paused_by.insert(site.local.node);
                record.revoke_unstarted();
            });
            // Without a majority, this side starts nothing.
            let record = (written.await).unwrap_or_else(|_| inventories.jobs.record(&id));
            let nodes = site.nodes();
            let Some((node, run)) =
                (record.claim).and_then(|own| Some((nodes.get(own.run.node)?, own.run)))
            else {
                break;
            };
            let name = &node.name;
            if node.engine.is_none() {
                return Err(Error::conflict(format!(
                    "the job {id} might be running on {name}, which is down"
                ))
                .with_hint(format!(
                    "start {name} and its agent; if it is lost, run arpanet2 forget {name}"
                )));
            } else if Instant::now() >= deadline {
                let hint = format!(
                    "repeat the command after its end, or end it with docker --context arpanet2 stop {}",
                    run.container
                );
                return Err(Error::conflict(format!("the job {id} is running")).with_hint(hint));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(JobPause { _reference })
}

/// Pauses the jobs of a service if a new container with these labels would bring another revision onto their data.
pub(crate) async fn pause_for_deploy(
    inventories: &Inventories,
    all_labels: Labels<'_>,
) -> Result<Option<JobPause>> {
    let Some(service) = ServiceId::declared(all_labels).filter(|_| !all_labels.is_command()) else {
        return Ok(None);
    };
    let desired = inventories.desired(&service);
    let is_needed = desired.current().is_some_and(|current| {
        current.notes.has_jobs
            && current.has_exclusive_data()
            && current.id != revision_of(all_labels)
    });
    if !is_needed {
        return Ok(None);
    }
    pause(inventories, desired.name()).await.map(Some)
}

/// Whether a command or the end of its engine has stopped a container of this node. Many programs exit with 0 then, although their work is not done.
pub(crate) async fn was_stopped(inventories: &Inventories, id: &ContainerId) -> bool {
    // The inventory might not have the event yet, and the engine might not have it any more.
    let events = history::recent(&inventories.site.local, ["kill"]).await;
    let refreshed = inventories.refresh_containers(&[id]).await;
    let inventory = inventories.site.inventory();
    let known = inventory.containers.get(id);
    (events.iter().filter_map(stop_command)).any(|(stopped, _)| *stopped == *id)
        || known.is_some_and(|known| known.is_stopped_by_command() || known.is_interrupted())
        || refreshed.is_err_and(|error| error.is_unavailable())
}

/// Removes the runs whose service no longer exists. Compose does not see them, and would skip their volumes and networks.
pub(crate) async fn remove_orphans(inventories: &Inventories) {
    let nodes = inventories.site.nodes();
    let is_orphan = |known: &ContainerSummary| {
        known.labels().job().is_some()
            && ServiceId::declared(known.labels())
                .is_some_and(|service| !inventories.desired(&service).exists())
    };
    for (node, known) in Vec::from_iter(nodes.containers_with_nodes()) {
        if let Some(engine) = node.engine.as_ref().filter(|_| is_orphan(known)) {
            let options = RemovalOptions {
                force: true,
                with_volumes: true,
                ..RemovalOptions::PLAIN
            };
            // The removal of its volume or network reports a run that stays.
            let _ = engine.remove(&known.id, options).await;
        }
    }
}

/// Waits up to a minute until a live node has no container of a run.
pub(crate) async fn wait_on(site: &Site, node: NodeAddr) {
    let deadline = Instant::now() + MAX_WAIT;
    let has_run = || {
        let nodes = site.nodes();
        nodes.engine(node).is_some()
            && (nodes.containers_on(node)).any(|known| known.labels().job().is_some())
    };
    while has_run() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}
