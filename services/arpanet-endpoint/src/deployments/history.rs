//! Reads what the cluster keeps of the revisions of a service, and of the releases of a project.

use std::time::Duration;

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::{Error, Result};
use tokio::time::{Instant, sleep};

use super::{exists, missing, not_found};
use crate::model::{DesiredState, Project, ServiceId};
use crate::services::Services;
use crate::services::revisions::{custody, recorder, releases};
use crate::transport::RETRY_INTERVAL;

/// The time in which the revision of an `up` that has just ended enters the history.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which the entry node notices the end of a command of Compose, and stores its release.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(8);

/// Waits for the result of a command of Compose that has just ended, but not for one that is still under way.
pub(super) async fn wait_for_command(services: &Services, project: &str) -> Result<()> {
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    while releases::find_command(&services.site, project)
        .await?
        .is_some()
        && Instant::now() < deadline
    {
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Returns a project that has a release.
pub(super) fn read_project(services: &Services, name: &str) -> Result<Project> {
    let project = services.inventories.project(name);
    if !project.values().any(DesiredState::exists) {
        Err(not_found(
            format!("the project {name} does not exist"),
            "GET /v1/deployments lists the services",
        ))
    } else if project.headers().is_empty() {
        Err(not_found(
            format!("the project {name} has no release yet"),
            "it gets one with its next successful deploy",
        ))
    } else {
        Ok(project)
    }
}

pub(super) fn unknown_number(message: String, known: impl IntoIterator<Item = u64>) -> Error {
    let numbers = Vec::from_iter(known.into_iter().map(|number| number.to_string()));
    not_found(message, format!("choose one of {}", numbers.join(", ")))
}

/// Returns the desired state of a service that has a revision.
pub(super) async fn read(services: &Services, service: &ServiceId) -> Result<DesiredState> {
    let deadline = Instant::now() + RECORDING_TIMEOUT;
    let lacks_revision =
        || services.inventories.desired(service).current().is_none() && exists(services, service);
    while (recorder::find_recorder(services, service).is_some() || lacks_revision())
        && Instant::now() < deadline
    {
        sleep(RETRY_INTERVAL).await;
    }
    let desired = services.inventories.desired(service);
    if desired.current().is_some() {
        return Ok(desired);
    } else if !exists(services, service) {
        return Err(missing(service));
    }
    let hint = "it gets one at the end of its next deploy through the cluster";
    let message = format!("the service {service} has no revision yet");
    Err(not_found(message, hint))
}

/// Same as [`read`], and fails for a service of Compose.
pub(super) async fn read_applied(services: &Services, service: &ServiceId) -> Result<DesiredState> {
    let desired = read(services, service).await?;
    match desired.is_applied() {
        true => Ok(desired),
        false => Err(super::composed(service).into()),
    }
}

pub(super) async fn spec(
    services: &Services,
    service: &ServiceId,
    with_secrets: bool,
) -> Result<ServiceSpec> {
    let desired = read(services, service).await?;
    let Some(current) = desired.current().filter(|_| desired.is_applied()) else {
        let message = format!("{service} belongs to Docker Compose, and has no spec");
        return Err(not_found(message, "its compose file has its settings"));
    };
    let template = custody::load_template(&services.site, service, current).await?;
    let Some(mut spec) = template.spec else {
        let message =
            format!("the spec of {service} is from before the upgrade, and was not stored");
        return Err(not_found(message, "apply it again"));
    };
    spec.registries = template.registries;
    spec.replicas = desired.numbers().count().try_into().unwrap_or_default();
    if desired.is_scaled_to_zero() {
        spec.replicas = 0;
    }
    Ok(if with_secrets {
        spec
    } else {
        spec.without_secrets()
    })
}

pub(super) fn no_previous(service: &ServiceId) -> Error {
    let hint = format!("GET /v1/deployments/{service}/history lists its revisions");
    not_found(format!("{service} has no earlier revision"), hint)
}
