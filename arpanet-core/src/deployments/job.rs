//! Commands that a service runs on a schedule, and their results. Times are seconds since 1970.

use derive_setters::Setters;
use serde::{Deserialize, Serialize};

use crate::deployment::ServiceSpec;
use crate::{Error, ErrorKind, NodeAddr, Result};

/// A job of a [service](ServiceSpec). The fields have the syntax of the labels `arpanet.job.NAME*`. `Debug` output hides the command.
///
/// ```
/// use arpanet_core::deployment::ServiceSpec;
/// use arpanet_core::job::JobSpec;
/// use arpanet_core::runtime::ContainerSpec;
/// let invoices = JobSpec::new("0 3 * * *", "python manage.py send_invoices").timezone("Europe/Berlin");
/// let web = ServiceSpec::new("shop/web", ContainerSpec::image("shop:1")).job("invoices", invoices);
/// assert!(web.validate().is_ok());
/// ```
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(strip_option, into)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JobSpec {
    /// The five fields of a crontab, such as `0 3 * * *`, or a name such as `@hourly`.
    #[setters(skip)]
    pub schedule: String,
    /// A command line, which replaces the command of the service. With the syntax of a shell, it needs `/bin/sh`.
    #[setters(skip)]
    #[debug(skip)]
    pub command: String,
    /// The zone of the schedule, such as `Europe/Berlin`. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
    /// The time after which a run is stopped, such as `30m`. By default, a run has no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
}

impl JobSpec {
    /// Describes a job in UTC, without a timeout.
    #[must_use]
    pub fn new(schedule: impl Into<String>, command: impl Into<String>) -> Self {
        Self {
            schedule: schedule.into(),
            command: command.into(),
            timezone: None,
            timeout: None,
        }
    }
}

/// Checks the name of a job.
///
/// # Errors
/// [`ErrorKind::InvalidInput`] unless it has 1 to 32 letters, digits, `-` and `_`.
pub fn validate_name(name: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if (1..=32).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let message = format!("{:?} is not the name of a job", Error::sanitize(name));
    Err(Error::new(ErrorKind::InvalidInput, message)
        .with_hint("use 1 to 32 letters, digits, - and _"))
}

/// Returns the service and the name in the [id](JobStatus::id) of a job.
///
/// # Errors
/// [`ErrorKind::InvalidInput`] unless it has the form `PROJECT/SERVICE/JOB`.
pub fn split_id(id: &str) -> Result<(&str, &str)> {
    let parts = id.rsplit_once('/').filter(|(service, name)| {
        ServiceSpec::split_name(service).is_ok() && validate_name(name).is_ok()
    });
    parts.ok_or_else(|| {
        let message = format!("{:?} is not the id of a job", Error::sanitize(id));
        Error::new(ErrorKind::InvalidInput, message)
            .with_hint("write PROJECT/SERVICE/JOB, as in shop/web/invoices")
    })
}

/// A job of the current revision of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct JobStatus {
    /// `PROJECT/SERVICE`.
    pub service: String,
    /// Its name in that service.
    pub name: String,
    /// The five fields of a crontab, or a name such as `@hourly`.
    pub schedule: String,
    /// The zone of the schedule.
    pub timezone: String,
    /// The next scheduled time. It is in the past while a run is delayed, and missing while the service is stopped.
    pub next: Option<u64>,
    /// The run that has not ended.
    pub running: Option<JobRun>,
    /// The last run that has ended.
    pub last: Option<JobRun>,
    /// The end of the last run that has succeeded.
    pub last_success: Option<u64>,
    /// The latest scheduled times without a run.
    pub missed: Option<MissedRuns>,
}

impl JobStatus {
    /// Returns `PROJECT/SERVICE/JOB`.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{}/{}", self.service, self.name)
    }
}

/// One run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct JobRun {
    /// The scheduled time for which it runs. A run on request has none.
    pub scheduled: Option<u64>,
    /// Its start.
    pub started: u64,
    /// Its end, if that is known.
    pub ended: Option<u64>,
    /// The node of its container.
    pub node: NodeAddr,
    /// The name of its container, which its lines have in the service's log.
    pub container: String,
    /// Its result.
    pub outcome: JobOutcome,
    /// The exit code of its command, if that has started and ended.
    pub exit_code: Option<i32>,
    /// Why it has not succeeded, as a clause. Otherwise, it is empty.
    pub cause: String,
}

impl JobRun {
    /// Describes a run on request that has not ended.
    #[must_use]
    pub const fn new(node: NodeAddr, container: String, started: u64) -> Self {
        Self {
            scheduled: None,
            started,
            ended: None,
            node,
            container,
            outcome: JobOutcome::Running,
            exit_code: None,
            cause: String::new(),
        }
    }
}

/// The result of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobOutcome {
    /// It has not ended.
    #[display("running")]
    Running,
    /// Its command has exited with 0.
    #[display("succeeded")]
    Succeeded,
    /// Its command has not started, has exited with another code, or was stopped.
    #[display("failed")]
    Failed,
    /// It was stopped at its timeout.
    #[display("timed out")]
    TimedOut,
    /// Its node has gone down, so its result is unknown.
    #[display("lost")]
    Lost,
}

/// Consecutive scheduled times without a run.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Constructor, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct MissedRuns {
    /// The first of these times.
    pub first: u64,
    /// The last of these times.
    pub last: u64,
    /// The reason, as a clause.
    pub cause: String,
    /// Whether no later run has succeeded.
    pub is_open: bool,
}
