//! Lets the runs of jobs end before a drain or a restore.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::Inventories;
use super::job_ledger::split_id;
use crate::docker::labels;
use crate::error::{Error, Result};
use crate::model::AnyContainer;
use crate::transport::{LocalLock, Site};

const MAX_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// No job of a project starts while this value exists.
#[derive(Debug)]
pub(crate) struct JobPause {
    _reference: Arc<Mutex<()>>,
}

/// Whether this node has a [`JobPause`] for the project of a job.
pub(super) fn is_paused(site: &Site, id: &str) -> bool {
    let service = split_id(id).0;
    Arc::strong_count(&site.mutex(LocalLock::JobPause(service.project().unwrap_or_default()))) > 1
}

/// Keeps the jobs of a project from starting, and waits up to a minute for those that run.
///
/// # Errors
/// A conflict if a run takes longer.
pub(crate) async fn pause(inventories: &Inventories, project: &str) -> Result<JobPause> {
    let (site, deadline) = (&inventories.site, Instant::now() + MAX_WAIT);
    let _reference = site.mutex(LocalLock::JobPause(project));
    for id in inventories.jobs.ids() {
        if split_id(&id).0.project() != Some(project) {
            continue;
        }
        loop {
            // A start either precedes this write, or learns of the pause. Without a majority, this side starts nothing.
            let record = inventories.change_job(&id, |_, _| {}).await;
            let claim = record
                .unwrap_or_else(|_| inventories.jobs.record(&id))
                .claim;
            let Some(claim) =
                claim.filter(|own| own.starter.is_some() && site.nodes().has(own.run.node))
            else {
                break;
            };
            if Instant::now() >= deadline {
                let hint = format!(
                    "repeat the command after its end, or end it with docker --context arpanet2 stop {}",
                    claim.run.container
                );
                return Err(Error::conflict(format!("the job {id} is running")).with_hint(hint));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(JobPause { _reference })
}

/// Waits up to a minute until a live node has no container of a run.
pub(crate) async fn wait_on(site: &Site, node: NodeAddr) {
    let deadline = Instant::now() + MAX_WAIT;
    let has_run = || {
        let nodes = site.nodes();
        nodes.engine(node).is_some()
            && (nodes.containers_on(node)).any(|known| known.labels().has(labels::JOB))
    };
    while has_run() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}
