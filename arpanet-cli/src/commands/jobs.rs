//! `arpanet2 jobs [ls|run]`

use std::io::{stderr, stdout};
use std::process::ExitCode;
use std::time::Duration;

use arpanet_client::CommandResult;
use arpanet_core::job::{JobOutcome, JobRun, JobStatus};
use arpanet_core::runtime::OutputStream;
use arpanet_core::{Deployments, Error, ErrorKind, Result};
use clap::{Args, Subcommand};
use futures_util::future::join_all;
use itertools::Itertools;
use tokio::time::sleep;

use crate::context::CommandContext;
use crate::node_lookup::NodeNames;
use crate::output::{printable, table, write_bytes};
use crate::units::format_time;

/// The time in which a node reads the jobs of a new revision.
const LEARNING_TIME: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct JobsArgs {
    #[command(subcommand)]
    command: Option<JobsCommand>,
}

#[derive(Debug, Subcommand)]
enum JobsCommand {
    /// List the jobs with their last results and their next times (the default)
    Ls {
        /// Only the jobs of this project or service, such as shop or shop/web
        #[arg(value_name = "PROJECT|SERVICE")]
        scope: Option<String>,
    },
    /// Run a job now, print its output, and return its exit code
    ///
    /// The run continues if you interrupt the command.
    Run {
        /// The job, such as shop/web/invoices; an unambiguous end such as invoices suffices
        job: String,
    },
}

fn not_found(message: String) -> Error {
    Error::new(ErrorKind::NotFound, message).with_hint(
        "arpanet2 jobs lists the jobs; a service gets one with the label arpanet.job.NAME",
    )
}

fn describe_result(run: &JobRun) -> String {
    match (run.outcome, run.exit_code) {
        (JobOutcome::Failed, Some(code)) => format!("failed with {code}"),
        (outcome, _) => outcome.to_string(),
    }
}

fn warnings(job: &JobStatus) -> impl Iterator<Item = String> {
    let (id, failed) = (
        job.id(),
        job.last.as_ref().filter(|run| !run.cause.is_empty()),
    );
    let failed = failed.map(|run| format!("the last run of {id} has not succeeded: {}", run.cause));
    let missed = job
        .missed
        .as_ref()
        .filter(|missed| missed.is_open)
        .map(|missed| {
            format!(
                "{id} has missed its run at {}: {}",
                format_time(missed.last),
                missed.cause
            )
        });
    (failed.into_iter().chain(missed)).map(|text| format!("warning: {}", printable(&text)))
}

fn render(jobs: &[JobStatus], names: &NodeNames) -> String {
    if jobs.is_empty() {
        return "no service has a job\nhint: add a label such as arpanet.job.NAME=\"0 3 * * * COMMAND\"".to_owned();
    }
    let rows = jobs.iter().map(|job| {
        let run = job.running.as_ref().or(job.last.as_ref());
        let column = |value: &dyn Fn(&JobRun) -> String| run.map_or_else(|| "-".to_owned(), value);
        vec![
            printable(&job.id()),
            printable(&format!("{} ({})", job.schedule, job.timezone)),
            column(&|run| format_time(run.started)),
            column(&describe_result),
            column(&|run| names.of(run.node)),
            job.next.map_or_else(|| "stopped".to_owned(), format_time),
        ]
    });
    let table = table(
        &["JOB", "SCHEDULE", "LAST RUN", "RESULT", "NODE", "NEXT RUN"],
        rows,
    );
    std::iter::once(table)
        .chain(jobs.iter().flat_map(warnings))
        .join("\n")
}

/// Returns the jobs whose ids match. Without any, it first waits for the revisions of an `up` that has just ended.
async fn find(
    deployments: &dyn Deployments,
    is_match: impl Fn(&str) -> bool,
) -> Result<Vec<JobStatus>> {
    let mut jobs = deployments.jobs().await?;
    if !jobs.iter().any(|job| is_match(&job.id())) {
        let services = deployments.list().await?;
        // That call returns when the revision is recorded.
        join_all(
            services
                .iter()
                .map(|service| deployments.history(&service.name)),
        )
        .await;
        sleep(LEARNING_TIME).await;
        jobs = deployments.jobs().await?;
    }
    jobs.retain(|job| is_match(&job.id()));
    Ok(jobs)
}

/// Returns the id of the only job that ends with this name.
async fn resolve(deployments: &dyn Deployments, name: String) -> Result<String> {
    if name.split('/').count() > 2 {
        return Ok(name);
    }
    let jobs = find(deployments, |id| id.ends_with(&format!("/{name}"))).await?;
    let ids = Vec::from_iter(jobs.iter().map(JobStatus::id));
    match &ids[..] {
        [] => Err(not_found(format!(
            "no job has the name {:?}",
            Error::sanitize(&name)
        ))),
        [id] => Ok(id.clone()),
        _ => Err(Error::new(
            ErrorKind::InvalidInput,
            format!("several jobs have the name {name}"),
        )
        .with_hint(format!("choose one of {}", ids.join(", ")))),
    }
}

async fn run_now(
    context: &CommandContext,
    deployments: &dyn Deployments,
    name: String,
) -> Result<ExitCode> {
    let started = deployments
        .run_job(&resolve(deployments, name).await?)
        .await;
    let mut operation = started.map_err(|error| match error.kind() {
        ErrorKind::NotFound => not_found(error.to_string()),
        _ => error,
    })?;
    let mut result = CommandResult::default();
    while let Some(line) = operation.next().await {
        let text = format!("{}\n", line.text);
        // The exit code also counts if the reader of the output has ended.
        if context.global.json {
            result.output.push(line);
        } else if line.stream == OutputStream::Stderr {
            write_bytes(stderr(), text.as_bytes())?;
        } else {
            write_bytes(stdout(), text.as_bytes())?;
        }
    }
    result.exit_code = operation.finished().await?;
    if context.global.json {
        context.print(&result, |_| String::new())?;
    }
    Ok(u8::try_from(result.exit_code).unwrap_or(u8::MAX).into())
}

pub(crate) async fn run(context: &CommandContext, args: JobsArgs) -> Result<ExitCode> {
    let client = context.client()?;
    let deployments = &*client.deployments();
    let scope = match args.command {
        Some(JobsCommand::Run { job }) => return run_now(context, deployments, job).await,
        Some(JobsCommand::Ls { scope }) => scope,
        None => None,
    };
    let prefix = scope.as_ref().map(|scope| format!("{scope}/"));
    let jobs = find(deployments, |id| {
        id.starts_with(prefix.as_deref().unwrap_or_default())
    })
    .await?;
    if let Some(scope) = scope.filter(|_| jobs.is_empty()) {
        return Err(not_found(format!(
            "{:?} has no job",
            Error::sanitize(&scope)
        )));
    }
    let names = NodeNames::fetch(&client).await;
    context.print(&jobs, |jobs| render(jobs, &names))?;
    Ok(ExitCode::SUCCESS)
}
