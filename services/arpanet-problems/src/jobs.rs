//! The problems of jobs.

use std::time::{Duration, SystemTime};

use arpanet_core::job::{JobOutcome, JobStatus};

use super::ProblemLevel::Failure;
use super::{ClusterState, Problem, ProblemKind, Subject};

fn format_time(seconds: u64) -> impl std::fmt::Display {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
}

/// Returns the latest event that keeps a job from counting as well. A stopped service has no problem with its jobs.
fn of_job(state: &ClusterState, job: &JobStatus) -> Option<Problem> {
    job.next?;
    let (id, service) = (job.id(), &job.service);
    let unreachable = job.running.as_ref().filter(|run| !state.is_up(run.node));
    let missed = job.missed.as_ref().filter(|missed| missed.is_open);
    let failed = job
        .last
        .as_ref()
        .filter(|run| run.outcome != JobOutcome::Succeeded);
    let failed = failed
        .filter(|run| missed.is_none_or(|missed| missed.last <= run.ended.unwrap_or(run.started)));
    let (message, detail, hint) = if let Some(run) = unreachable {
        let (node, started) = (state.node_name(run.node), format_time(run.started));
        (
            format!("the job {id} has a run on {node}, which is down"),
            format!(
                "It began at {started}, and might still be running. The next run waits, so that they do not overlap."
            ),
            format!("start {node} and its agent; if it is lost, run `arpanet2 forget {node}`"),
        )
    } else if let Some(run) = failed {
        let (started, container) = (format_time(run.started), &run.container);
        let repeat = format!(
            "`arpanet2 logs {container}` has its output, and `arpanet2 jobs run {id}` repeats it"
        );
        let (result, hint) = match run.outcome {
            JobOutcome::Lost => (
                "is lost",
                format!(
                    "check whether it has done its work; only if not, run `arpanet2 jobs run {id}`"
                ),
            ),
            JobOutcome::TimedOut => ("has timed out", repeat),
            _ => ("has failed", repeat),
        };
        (
            format!("the last run of the job {id} {result}"),
            format!("The cause: {}. It began at {started}.", run.cause),
            hint,
        )
    } else {
        let missed = missed?;
        let (first, last) = (format_time(missed.first), format_time(missed.last));
        let times = match missed.first == missed.last {
            true => format!("It was due at {first}"),
            false => format!("Its runs from {first} to {last} are missing"),
        };
        (
            format!("the job {id} has missed a run"),
            format!("The cause: {}. {times}.", missed.cause),
            format!(
                "correct the cause; `arpanet2 jobs run {id}` runs it now, or shows what prevents that"
            ),
        )
    };
    let problem = Problem::new(ProblemKind::Job, Failure, message, hint).detail(detail);
    Some(problem.about([Subject::new("service", service), Subject::new("job", id)]))
}

pub(super) fn of_jobs(state: &ClusterState) -> Vec<Problem> {
    Vec::from_iter(state.jobs.iter().filter_map(|job| of_job(state, job)))
}
