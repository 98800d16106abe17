//! Runs the stored operations that have no client: the undo of a failed `up`, and a rollback whose node has died.
//!
//! Both take the steps of a [project's rollback](super::project), for the services that have the operation in their desired states.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::deployment::{RollbackAction, RollbackRequest};
use tokio::sync::mpsc;

use super::project::{self, Execution};
use super::{run_state, target};
use crate::decisions::rollback::{Candidate, Step, plan};
use crate::inventory::Deferred;
use crate::model::{Caller, CallerKind, Intent, OperationKind, Project, RunState, ServiceId};
use crate::services::Services;
use crate::services::operations::{self, Claimant};
use crate::services::revisions::failures::{self, NewFailure};

/// Returns services to the current release of their project, which the caller owns. `replicas` has their earlier numbers of replicas, or 0.
///
/// Services with data and stopped ones stay as they are. A failed step does not end the others, because `status` reports its service.
pub(crate) async fn undo(
    services: &Arc<Services>,
    name: &str,
    replicas: &BTreeMap<ServiceId, usize>,
) {
    let (site, inventories) = (&services.site, &services.inventories);
    let Some(release) = inventories.project(name).current_release() else {
        return;
    };
    let mut candidates = Vec::new();
    for (service, &count) in replicas {
        let desired = inventories.desired(service);
        if desired.exists() && desired.is_stopped() {
            continue;
        }
        let earlier = desired.releases().version_in(release).cloned();
        match target::survey(services, desired, earlier, &RollbackRequest::previous()).await {
            Ok(mut candidate) => {
                if let Some((version, _)) = candidate.target.as_mut().filter(|_| count > 0) {
                    version.replicas = count;
                }
                candidates.push(candidate);
            }
            Err(error) => {
                tracing::warn!(%service, kind = ?error.kind(), "could not plan the undo of a failed deploy")
            }
        }
    }
    let execution = prepare(services, &candidates, &RollbackRequest::previous());
    if execution.steps.is_empty() {
        return;
    }
    let call = site.open_call(Caller::new(site.local.node, CallerKind::Api));
    // The steps must also run if no disk has room for the operation.
    let _ = operations::store(
        inventories,
        name,
        &call.caller,
        OperationKind::Undo,
        replicas,
    )
    .await;
    for step in execution.in_turn() {
        let service = step.candidate.desired.service();
        if is_overtaken(services, step) {
            continue;
        }
        if let Err(error) = Box::pin(take_and_keep_stops(&execution, step)).await {
            tracing::warn!(%service, kind = ?error.kind(), "could not undo a failed deploy");
        }
    }
    operations::end(inventories, name, &call.caller).await;
}

/// Takes a step of an undo. That starts all replicas, so those that a client has stopped are stopped again.
async fn take_and_keep_stops(execution: &Execution<'_>, step: &Step<'_>) -> Result<()> {
    let (services, service) = (&*execution.services, step.candidate.desired.service());
    let desired = services.inventories.desired(&service);
    let mut stopped = Vec::from_iter(desired.numbers());
    stopped.retain(|number| matches!(desired.run_state(*number), Some(RunState::Stopped(_))));
    // A step that fails can have started them, too.
    let taken = execution.take(step).await;
    if !stopped.is_empty() {
        run_state::stop_replicas(services, &service, &stopped).await?;
    }
    taken.map(drop)
}

/// Whether a command has stopped or removed the service of a step since the plan.
fn is_overtaken(services: &Services, step: &Step<'_>) -> bool {
    let before = &step.candidate.desired;
    step.action == RollbackAction::Replace
        && services.inventories.desired(&before.service()).is_stopped()
}

fn prepare<'a>(
    services: &Arc<Services>,
    candidates: &'a [Candidate],
    request: &RollbackRequest,
) -> Execution<'a> {
    let mut steps = plan(candidates, request);
    steps.retain(|step| step.action.is_change());
    Execution {
        services: Arc::clone(services),
        steps,
        events: mpsc::channel(1).0,
    }
}

/// Finishes the rollback or the undo of a caller that has ended.
pub(crate) async fn resume(
    services: &Arc<Services>,
    name: &str,
    caller: &Caller,
) -> crate::error::Result<()> {
    let inventories = &services.inventories;
    let _ownership = operations::wait_for_turn(inventories, name, Claimant::Successor).await?;
    let project = inventories.project(name);
    let own = Vec::from_iter(
        project
            .operations()
            .filter(|(_, own)| own.caller == *caller),
    );
    let replicas = BTreeMap::from_iter(
        own.iter()
            .map(|(state, own)| (state.service(), own.replicas)),
    );
    match own.first().map(|(_, operation)| operation.kind) {
        Some(OperationKind::Rollback {
            to,
            confirm_data,
            image_only,
        }) => {
            let request = RollbackRequest::previous()
                .confirm_data(confirm_data)
                .image_only(image_only);
            if let Err(error) =
                Box::pin(finish_rollback(services, name, to, &request, &replicas)).await
            {
                let message = format!(
                    "the rollback to release {to} has failed: {}",
                    error.message_with_causes()
                );
                store_failure(services, &project, to, &message, &replicas).await;
                Box::pin(undo(services, name, &replicas)).await;
            }
        }
        Some(OperationKind::Undo) => Box::pin(undo(services, name, &replicas)).await,
        Some(OperationKind::Up) | None => return Ok(()),
    }
    operations::end(inventories, name, caller).await;
    Ok(())
}

async fn finish_rollback(
    services: &Arc<Services>,
    name: &str,
    to: u64,
    request: &RollbackRequest,
    all: &BTreeMap<ServiceId, usize>,
) -> Result<()> {
    let mut candidates = Vec::new();
    for service in all.keys() {
        let desired = services.inventories.desired(service);
        let earlier = desired.releases().version_in(to).cloned();
        candidates.push(target::survey(services, desired, earlier, request).await?);
    }
    let execution = prepare(services, &candidates, request);
    for step in execution.in_turn() {
        Box::pin(execution.take(step)).await?;
    }
    project::store_release(services, name, to, &candidates).await?;
    Ok(())
}

/// No client gets the error of a resumed rollback. So the history lists it, and `status` reports each service that keeps its revision.
async fn store_failure(
    services: &Services,
    project: &Project,
    to: u64,
    message: &str,
    all: &BTreeMap<ServiceId, usize>,
) {
    let inventories = &services.inventories;
    let states = Vec::from_iter(
        all.keys()
            .map(|service| (service, inventories.desired(service))),
    );
    let changes = states.iter().filter_map(|(_, state)| {
        let target = &state.releases().version_in(to)?.revision;
        Some(failures::describe(state, &target.image, None))
    });
    let failure = NewFailure {
        release: project.current_release().unwrap_or_default(),
        is_apply: false,
        release_name: None,
        message,
        services: changes.collect(),
    };
    failure.store(inventories).await;
    let changed = states
        .iter()
        .filter(|(_, state)| !state.releases().is_latest(state.version().as_ref()));
    let marks = Vec::from_iter(changed.map(|(service, _)| (*service, Intent::SetFailed(true))));
    // The marks only inform.
    let _ = inventories.store_all(&marks, Deferred::default()).await;
}
