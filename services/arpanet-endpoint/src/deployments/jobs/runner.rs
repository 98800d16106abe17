//! Starts the runs of this node, watches them, and stores their results. A new agent continues where the previous one has ended.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::job::{JobOutcome, JobRun};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::launch;
use crate::deployments::command;
use crate::docker::{Container, Json, Status};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::job_ledger::{self, Consensus, split_id};
use crate::inventory::job_runs;
use crate::model::ContainerSummary;
use crate::model::job_record::{Claim, JobRecord};
use crate::services::{Services, fencing};
use crate::transport::history;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A run is stopped after this time without a majority, because the other nodes will start the next one.
const ISOLATION_TIME: Duration = Duration::from_secs(60);
/// The time for which a run outlasts its service. An updater removes a container before it creates the successor.
const ORPHAN_TIME: Duration = Duration::from_secs(10);
/// The time in which the caller of a run opens its output.
const READING_TIME: Duration = Duration::from_secs(10);
/// The time in which a new container gets its claim, unless its creator has failed.
const CLAIM_TIME: Duration = Duration::from_secs(2 * 60);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// An engine reports this exit code for a container that has ended without it, as in a power cut.
const UNKNOWN_EXIT: i32 = 255;

/// Whether the container of a run does not run, and is too old to wait for its claim.
pub(super) fn is_leftover(known: &ContainerSummary) -> bool {
    let created = Duration::from_secs(known.created.try_into().unwrap_or_default());
    !known.is_running && history::now() > created + CLAIM_TIME
}

/// Brings the run in the container with this name to its end.
pub(super) async fn follow(services: Arc<Services>, id: String, name: String) {
    let runner = Runner {
        services: &services,
        id: &id,
        name: &name,
    };
    while let Err(error) = Box::pin(runner.complete()).await {
        tracing::debug!(%error, name, "could not follow the run of a job");
        sleep(RETRY_INTERVAL).await;
    }
    sleep(POLL_INTERVAL).await;
}

/// Keeps the claims of this node from expiring, because its containers keep running without the agent.
pub(crate) async fn leave(services: &Services) {
    let inventories = &services.inventories;
    let is_own = |claim: &Claim| claim.run.node == services.site.local.node;
    let ids = inventories.jobs.ids();
    let mut writes = Vec::new();
    for id in &ids {
        if inventories
            .jobs
            .record(id)
            .claim
            .as_ref()
            .is_some_and(is_own)
        {
            writes.push(inventories.change_job(id, |record, _| {
                if let Some(claim) = record.claim.as_mut().filter(|claim| is_own(claim)) {
                    claim.is_unattended = true;
                }
            }));
        }
    }
    let _ = timeout(LEAVE_TIMEOUT, join_all(writes)).await;
}

#[derive(Clone, Copy)]
struct Runner<'a> {
    services: &'a Services,
    id: &'a str,
    name: &'a str,
}

impl Runner<'_> {
    fn now(self) -> u64 {
        (self.services.inventories.jobs.now(&self.services.site)).as_secs()
    }

    async fn complete(self) -> Result<()> {
        let (engine, inventories) = (&self.services.site.local, &self.services.inventories);
        let container = engine.inspect(self.name).await.unless(Fault::NotFound)?;
        let is_new = container
            .as_ref()
            .is_some_and(|own| own.status() == Status::Created);
        // This node's copy can have a claim that no majority has stored.
        let confirmation = inventories.change_job(self.id, |record, consensus| {
            if let Some(claim) = record.claim_of(self.name) {
                claim.is_unattended = false;
                if claim.starter.is_none() && is_new {
                    (claim.starter, claim.run.started) =
                        (Some(inventories.jobs.process), consensus.now);
                }
            }
        });
        let (mut record, doubt) = match confirmation.await {
            Ok(record) => (record, Ok(())),
            Err(error) if is_new => return Err(error),
            Err(error) => (inventories.jobs.record(self.id), Err(error)),
        };
        let claim = record.claim_of(self.name).cloned();
        let is_requested = claim.as_ref().is_some_and(|claim| claim.is_requested);
        let run = match (claim, container) {
            (Some(claim), Some(container)) => self.execute(claim, &container, doubt).await?,
            (Some(claim), None) => failed(claim.run, "its container was removed"),
            (None, _) => {
                return doubt.and(launch::remove(self.services, self.name, engine.node).await);
            }
        };
        let finish = |record: &mut JobRecord, consensus: &Consensus| {
            // The clock of this node can have jumped during the run.
            let mut run = run.clone();
            run.ended = run
                .ended
                .map(|time| time.max(run.started).min(consensus.now));
            record.finish(&run);
        };
        while inventories.change_job(self.id, finish).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
        if is_requested {
            sleep(READING_TIME).await;
        }
        launch::remove(self.services, self.name, engine.node).await
    }

    /// Returns the run with its result. `doubt` is the error that has prevented the confirmation of the claim.
    async fn execute(
        self,
        claim: Claim,
        container: &Container,
        doubt: Result<()>,
    ) -> Result<JobRun> {
        let (services, mut run) = (self.services, claim.run);
        let (engine, id) = (&services.site.local, container.id());
        if container.status() == Status::Created {
            // After a power cut, an engine might not know that it has started a container.
            if claim.starter != Some(services.inventories.jobs.process) {
                return Ok(failed(
                    run,
                    "the agent of its node has ended during its start",
                ));
            }
            match command::start(services, engine, id)
                .await
                .map_err(Error::from)
            {
                Err(error) if error.is_unavailable() => return Err(error),
                Err(error) => {
                    return Ok(failed(run, &arpanet_core::Error::sanitize(&error.message)));
                }
                Ok(()) => {}
            }
        }
        let limit = claim.timeout.map(Duration::from_secs);
        let age = Duration::from_secs(self.now().saturating_sub(run.started + 1));
        let remaining = limit.unwrap_or(Duration::MAX).saturating_sub(age);
        let has_ended = container.status() == Status::Ended;
        let (code, is_late) = tokio::select! {
            end = command::wait(engine, id, (!has_ended).then_some(remaining)) => end?,
            cause = self.find_reason_to_stop(run.started, doubt), if !has_ended => {
                let cause = cause?;
                engine.stop_quickly(id).await?;
                run.ended = Some(self.now());
                return Ok(failed(run, cause));
            }
        };
        let state = engine.inspect(id).await.unwrap_or_default().json["State"].clone();
        let times = state["FinishedAt"].time().zip(state["StartedAt"].time());
        run.ended = match times.filter(|_| has_ended) {
            _ if has_ended && code == UNKNOWN_EXIT => None,
            Some((end, start)) => Some(
                run.started
                    .saturating_add_signed((end - start).whole_seconds()),
            ),
            None => Some(self.now()),
        };
        let is_stopped =
            code == 0 && !is_late && job_runs::was_stopped(&services.inventories, id).await;
        run.exit_code = Some(code);
        (run.outcome, run.cause) = match limit.filter(|_| is_late) {
            Some(limit) => {
                let limit = humantime::format_duration(limit);
                (
                    JobOutcome::TimedOut,
                    format!("it was stopped, because it has not ended within {limit}"),
                )
            }
            None if is_stopped => (
                JobOutcome::Failed,
                "a command or its engine has stopped it".to_owned(),
            ),
            None if code == 0 => (JobOutcome::Succeeded, String::new()),
            None if state["OOMKilled"] == true => {
                (JobOutcome::Failed, "it has run out of memory".to_owned())
            }
            None if run.ended.is_none() => (
                JobOutcome::Failed,
                format!("it has ended with the code {code}, as after a power cut"),
            ),
            None => (JobOutcome::Failed, format!("it has exited with {code}")),
        };
        Ok(run)
    }

    /// Returns why a run must end early. Fails with the `doubt` as soon as a majority can confirm the claim.
    async fn find_reason_to_stop(self, started: u64, doubt: Result<()>) -> Result<&'static str> {
        let (site, inventories) = (&self.services.site, &self.services.inventories);
        let (mut connected, mut deployed) = (Instant::now(), Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            if job_ledger::has_majority(site) {
                doubt.clone()?;
                connected = Instant::now();
            }
            if inventories.desired(&split_id(self.id).0).exists() {
                deployed = Instant::now();
            }
            let mut record = inventories.jobs.record(self.id);
            // One other node is no majority either.
            if connected.elapsed() >= ISOLATION_TIME && job_ledger::members(site).len() > 2 {
                return Ok("it was stopped, because its node was cut off from the majority");
            } else if fencing::is_removed(site).await == Ok(true) {
                return Ok("it was stopped, because its node was forgotten");
            } else if deployed.elapsed() >= ORPHAN_TIME {
                return Ok("it was stopped, because its service was removed");
            } else if record.claim_of(self.name).is_none() && record.settled > started {
                return Ok("it was stopped, because the other nodes had given it up");
            }
        }
    }
}

fn failed(mut run: JobRun, cause: &str) -> JobRun {
    (run.outcome, run.cause) = (JobOutcome::Failed, cause.to_owned());
    run
}
