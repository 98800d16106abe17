//! Runs a job on request, and passes its output and its exit code to the caller.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::deployment::{LogLine, Operation};
use arpanet_core::job::{JobOutcome, JobRun};
use arpanet_core::runtime::LogOptions;
use arpanet_core::{Error, ErrorKind, Result};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use super::launch;
use crate::deployments::{Events, command, history, not_found, spawn_operation};
use crate::docker::Status;
use crate::model::ServiceId;
use crate::services::Services;
use crate::transport::RETRY_INTERVAL;

/// The interval at which the caller asks the majority, in case that this node has missed the result.
const READ_INTERVAL: Duration = Duration::from_secs(10);

pub(in crate::deployments) async fn begin(
    services: Arc<Services>,
    service: ServiceId,
    name: &str,
) -> Result<Operation<LogLine, i32>> {
    // A run right after an `up` must have its revision.
    history::wait_for_command(&services, service.project().unwrap_or_default()).await?;
    super::learn(&services, &history::read(&services, &service).await?).await?;
    let id = format!("{service}/{name}");
    if services.inventories.jobs.known(&id).is_none() {
        return Err(not_found(
            format!("{service} has no job {name}"),
            "GET /v1/jobs lists the jobs",
        ));
    }
    let (record, desired) = launch::synchronize(&services, &id).await?;
    if let Some(claim) = record.claim {
        let (container, node) = (
            claim.run.container,
            services.site.nodes().name(claim.run.node),
        );
        return Err(Error::new(
            ErrorKind::Conflict,
            format!("{id} is already running on {node}"),
        )
        .with_hint(format!(
            "wait for its end, or end it with docker --context arpanet2 stop {container}"
        )));
    }
    super::check_can_run(&services, &desired)?;
    let site = Arc::clone(&services.site);
    Ok(spawn_operation(&site, |events| async move {
        let run = launch::launch(&services, &id, &desired, true).await?;
        let run = run.ok_or_else(|| {
            Error::new(
                ErrorKind::Conflict,
                format!("{id} has not started, because another run or a deploy has come first"),
            )
            .with_hint("repeat the command")
        })?;
        let output = forward(&services, &id, &run, &events).map(Ok);
        let (run, is_complete) = tokio::try_join!(wait(&services, &id, &run), output)?;
        let _ = launch::remove(&services, &run.container, run.node).await;
        let kind = match (run.outcome, run.exit_code) {
            (JobOutcome::TimedOut, _) => ErrorKind::Timeout,
            (JobOutcome::Lost, _) => ErrorKind::Unavailable,
            (JobOutcome::Failed, None | Some(0)) | (_, None) => ErrorKind::Conflict,
            (_, Some(code)) if is_complete => return Ok(code),
            (_, Some(code)) => {
                let message = format!(
                    "the run of {id} has exited with {code}, but a part of its output is missing"
                );
                let hint = format!("arpanet2 logs {} prints all of it", run.container);
                return Err(Error::new(ErrorKind::Unavailable, message).with_hint(hint));
            }
        };
        Err(Error::new(
            kind,
            format!("the run of {id} has failed: {}", run.cause),
        ))
    }))
}

/// Returns the run with its result.
async fn wait(services: &Services, id: &str, run: &JobRun) -> Result<JobRun> {
    let (inventories, mut read) = (&services.inventories, Instant::now());
    let unknown = format!("the result of {} is unknown", run.container);
    let is_own = |last: &JobRun| last.container == run.container;
    loop {
        sleep(RETRY_INTERVAL).await;
        if let Some(last) = inventories.jobs.record(id).last.filter(is_own) {
            return Ok(last);
        } else if read.elapsed() < READ_INTERVAL {
            continue;
        }
        let record = inventories.change_job(id, |_, _| {}).await;
        let mut record = record.map_err(|error| error.context(&unknown))?;
        if record.claim_of(&run.container).is_none() {
            let last = record.last.filter(is_own);
            return last.ok_or_else(|| Error::new(ErrorKind::Unavailable, unknown));
        }
        read = Instant::now();
    }
}

/// Sends the output of a run, also across a restart of its agent. Returns false if a part might be missing.
async fn forward(
    services: &Services,
    id: &str,
    run: &JobRun,
    events: &Events<LogLine, i32>,
) -> bool {
    let (name, mut options) = (&run.container, LogOptions::all().follow());
    let (mut is_complete, mut ended) = (false, None::<Instant>);
    while ended.is_none_or(|time| time.elapsed() < READ_INTERVAL) && !events.is_closed() {
        let last = services.inventories.jobs.record(id).last;
        if last.is_some_and(|last| last.container == *name) {
            ended.get_or_insert_with(Instant::now);
        }
        if let Some(engine) = services.site.nodes().engine(run.node).cloned() {
            match engine.inspect(name).await {
                Err(error) if error.is_not_found() => break,
                Err(_) => {}
                Ok(container) if container.status() == Status::Created => {
                    if ended.is_some() {
                        break;
                    }
                }
                Ok(container) => {
                    let sent =
                        command::forward_lines(&engine, container.id(), name, &mut options, events)
                            .await;
                    // An engine whose logging driver keeps nothing has no output.
                    is_complete = !sent.is_err_and(|error| error.kind() == ErrorKind::Unavailable);
                    if is_complete && !container.is_running() {
                        break;
                    }
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
    is_complete
}
