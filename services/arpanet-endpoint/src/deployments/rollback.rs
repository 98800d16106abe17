//! Deploys a revision from the history of a service: an earlier one for a rollback, or the current one to scale or start it.

use std::sync::Arc;

use arpanet_core::deployment::{
    Applied, ApplyEvent, Operation, RollbackAction, RollbackRequest, RollbackStep,
};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

use serde::{Deserialize, Serialize};

use super::creator::Creator;
use super::rollout::{Rollout, Scope, empty_result};
use super::spec::ValidSpec;
use super::successors::Neighbours;
use super::turn::{self, Turn};
use super::{Events, apply, creator, history, selection, spawn_operation, state, target};
use crate::decisions::rollback::Step;
use crate::files::FileBundle;
use crate::model::{
    AnyContainer, Caller, CallerKind, ContainerSummary, DataKind, DesiredState, NUMBER_MARK,
    ReleaseKind, ServiceId, ServiceVersion, StoredRevision,
};
use crate::services::Services;
use crate::services::revisions::releases::NewRelease;
use crate::services::revisions::{custody, images, recorder};
use crate::services::urls::routes::Routes;
use crate::transport::peer_requests;

/// The kind, the message and the hint of an error.
type Failure = (ErrorKind, String, Option<String>);

/// The revision and the replicas that a service gets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Target {
    /// An earlier revision, with the present number of replicas.
    Earlier(RollbackRequest),
    /// The current revision, with this number of replicas, or else with the present one.
    Current(Option<u32>),
    /// The absent replicas of the current revision, which are created but not started. They go to this node, if there is one.
    Unstarted(Option<NodeAddr>),
    /// The missing member of a group with this number, which is [created again](super::recreation).
    Member(u32),
    /// A step of the rollback of a [project](super::project).
    Planned(Box<ServiceVersion>, Neighbours),
}

peer_requests! {
    /// Makes the [creator](StoredRevision::creator) of a revision deploy it, and replies at its end.
    POST "services/rollback" since BASE: RollBack(service: String; target: Target) -> Result<Applied, Failure>;
}

/// Returns when the revision is known, or when the call has to wait for its turn.
pub(crate) async fn begin(
    services: Arc<Services>,
    service: ServiceId,
    target: Target,
) -> Result<Operation<ApplyEvent, Applied>> {
    if matches!(target, Target::Earlier(_)) && !services.inventories.desired(&service).is_applied()
    {
        // The release of an `up` that has just ended must precede that of the rollback.
        history::wait_for_command(&services, service.project().unwrap_or_default()).await?;
    }
    // The rollback of the project owns that already.
    let is_operation = !matches!(target, Target::Planned(..));
    let name = service.to_string();
    let turn = Turn::take(Arc::clone(&services), service.clone(), is_operation);
    turn::after(Arc::clone(&services), name, turn, |turn| {
        begin_in_turn(services, service, target, turn)
    })
    .await
}

async fn begin_in_turn(
    services: Arc<Services>,
    service: ServiceId,
    mut target: Target,
    turn: Turn,
) -> Result<Operation<ApplyEvent, Applied>> {
    let site = Arc::clone(&services.site);
    recorder::catch_up(&services, &service).await;
    let mut plan = empty_result(&service);
    let Some(version) = resolve(&services, &service, &mut target, &mut plan).await? else {
        let message = format!("{service} is a job, and a rollback never runs a job again");
        if !matches!(&target, Target::Earlier(request) if request.dry_run) {
            let hint = "to run its earlier version anyway, use docker compose run";
            return Err(Error::new(ErrorKind::Conflict, message).with_hint(hint));
        }
        plan.deployment = state::get(&services.inventories, &service).unwrap_or(plan.deployment);
        let step = RollbackStep::new(service.to_string(), RollbackAction::SkipJob, None);
        (plan.rollback, plan.warnings) = (Some(step), vec![message]);
        return Ok(Operation::ended(Ok(plan)));
    };
    let last_copies = match creator::find(&services, &service, &version.revision).await? {
        Creator::Local => None,
        Creator::StandIn(bundle) => Some(bundle),
        Creator::Remote(engine) => {
            let call = RollBack::with(service.to_string(), &target);
            return Ok(spawn_operation(&site, |_| async move {
                engine.ask(call).await?.map_err(from_failure)
            }));
        }
    };
    Ok(spawn_operation(&site, |events| async move {
        let run = run(
            services,
            service,
            target,
            version,
            last_copies,
            turn,
            events,
        );
        let mut applied = run.await?;
        applied.rollback = plan.rollback;
        applied.warnings.extend(plan.warnings);
        Ok(applied)
    }))
}

/// Returns the version that a service gets, or `None` for a job.
///
/// For a rollback, the request gets the number of that revision, and the `plan` gets the step and its warning.
async fn resolve(
    services: &Services,
    service: &ServiceId,
    target: &mut Target,
    plan: &mut Applied,
) -> Result<Option<ServiceVersion>> {
    let desired = match target {
        Target::Planned(version, _) => return Ok(Some(ServiceVersion::clone(version))),
        Target::Current(None) => history::read_applied(services, service).await?,
        _ => history::read(services, service).await?,
    };
    let mut version = desired.version().ok_or_else(|| super::missing(service))?;
    if !desired.is_applied() || matches!(target, Target::Earlier(_)) {
        check_no_deploy(services, service).await?;
    }
    let Target::Earlier(request) = target else {
        if let Target::Current(Some(count)) = target {
            version.replicas = *count as usize;
        }
        if !desired.is_applied() && !matches!(target, Target::Unstarted(_) | Target::Member(_)) {
            check_scalable(services, desired, &version).await?;
        }
        return Ok(Some(version));
    };
    version.revision = match selection::revision(services, &desired, request) {
        Err(_) if desired.is_job(&version.revision) && request.to.is_none() => return Ok(None),
        selected => selected?.clone(),
    };
    let number = *request.to.insert(version.revision.number);
    let candidate = target::survey(services, desired, Some(version), request).await?;
    match candidate.action(request) {
        RollbackAction::SkipJob => Ok(None),
        RollbackAction::NeedsConfirmation => {
            let message = format!(
                "{service} has data, which a later version can have converted, and which revision {number} could damage"
            );
            Err(Error::new(ErrorKind::Conflict, message)
                .with_hint("back the data up, and confirm the rollback with confirm_data"))
        }
        action => {
            let candidate = &candidate;
            plan.rollback = Some(Step { candidate, action }.describe());
            plan.warnings.extend(candidate.warning());
            Ok(candidate.version().cloned())
        }
    }
}

/// Fails if a step of a project's rollback lacks its confirmation. Without that step, the project would run two versions.
pub(super) fn check_confirmed(steps: &[Step<'_>], request: &RollbackRequest) -> Result<()> {
    let is_unconfirmed = |step: &&Step<'_>| step.action == RollbackAction::NeedsConfirmation;
    let unconfirmed = steps.iter().filter(is_unconfirmed);
    let names = Vec::from_iter(unconfirmed.map(|step| step.candidate.desired.name().as_str()));
    if names.is_empty() || request.dry_run {
        return Ok(());
    }
    let message = format!(
        "nothing was rolled back, because the rollback of {} could damage data that a later version has converted",
        names.join(", ")
    );
    let hint = "back the data up, and confirm the rollback with confirm_data; or roll back single services";
    Err(Error::new(ErrorKind::Conflict, message).with_hint(hint))
}

async fn check_scalable(
    services: &Services,
    desired: DesiredState,
    version: &ServiceVersion,
) -> Result<()> {
    let (service, request) = (desired.service(), RollbackRequest::previous());
    let candidate = target::survey(services, desired, Some(version.clone()), &request).await?;
    let would_share_data = |known: &ContainerSummary| {
        let mut all = known.all_data().iter();
        known.has_exclusive_data() && all.any(|data| data.kind != DataKind::Anonymous)
    };
    let adds_writer = matches!(&candidate.containers[..], [only] if would_share_data(only));
    let (cause, hint) = if candidate.is_job() {
        ("it is a job, which would run again", "run it with Compose")
    } else if version.replicas > 1 && !version.name_pattern.contains(NUMBER_MARK) {
        (
            "its container has a fixed name",
            "remove container_name from the compose file, and deploy that",
        )
    } else if version.replicas > 1 && adds_writer {
        (
            "a second replica would write to the data of the first",
            "if its program permits that, set the number of replicas in the compose file",
        )
    } else {
        return Ok(());
    };
    let message = format!("{service} cannot be scaled, because {cause}");
    Err(Error::new(ErrorKind::Conflict, message).with_hint(hint))
}

async fn run(
    services: Arc<Services>,
    service: ServiceId,
    target: Target,
    version: ServiceVersion,
    last_copies: Option<FileBundle>,
    turn: Turn,
    events: Events<ApplyEvent, Applied>,
) -> Result<Applied> {
    let ServiceVersion {
        mut revision,
        replicas,
        name_pattern,
    } = version;
    let scope = match target {
        Target::Current(_) | Target::Unstarted(_) => Scope::Scale(replicas),
        Target::Member(number) => Scope::Member(number),
        // The plan has checked the confirmation.
        _ => Scope::Deploy {
            replicas,
            confirm_data: true,
        },
    };
    revision.node = services.site.local.node;
    let desired = services.inventories.desired(&service);
    let nodes = services.site.nodes();
    let rejected = desired.rejected_by(
        Some(&revision),
        services.inventories.replicas_of(&nodes, &service),
    );
    let mut rollout = Rollout::of_stored(services, &desired, revision, scope, Some(events)).await?;
    (rollout.name_pattern, rollout.last_copies) = (name_pattern, last_copies);
    let mut applied = match target {
        Target::Earlier(request) if request.dry_run => rollout.preview().await?,
        Target::Earlier(_) => {
            let routes = Routes::of(&rollout.services.inventories, &service);
            let applied = rollout.run(&turn).await?;
            if !applied.changes.is_empty() {
                let mut release = NewRelease::of_service(&service, ReleaseKind::ServiceRollback);
                release.rejected.insert(service.clone(), rejected);
                release.store(&rollout.services.inventories).await?;
            }
            Box::pin(routes.wait_for_changes(&rollout.services.inventories)).await?;
            applied
        }
        Target::Current(count) => {
            let spec = rollout.template.spec.clone().zip(count);
            let valid = spec
                .map(|(spec, count)| ValidSpec::new(spec.replicas(count)))
                .transpose()?;
            let mut applied = rollout.run(&turn).await?;
            if let Some(valid) = &valid {
                let warnings = apply::warn_after_rollout(&rollout.services, valid);
                applied
                    .warnings
                    .extend(turn.cancellation.run(warnings).await.unwrap_or_default());
            }
            applied
        }
        Target::Unstarted(node) => {
            rollout.create_unstarted(node, &turn).await?;
            empty_result(&service)
        }
        Target::Member(_) => {
            rollout.request_volumes().await?;
            rollout.run(&turn).await?
        }
        Target::Planned(_, neighbours) => {
            rollout.neighbours = neighbours;
            rollout.run(&turn).await?
        }
    };
    if let Some(bundle) = rollout.last_copies.filter(|_| !applied.changes.is_empty()) {
        let warning = creator::warn_about_copies(&rollout.services, &service, &bundle);
        applied.warnings.push(warning);
    }
    if rollout.template.has_hook && !applied.changes.is_empty() {
        applied.warnings.push(format!(
            "the new containers of {service} lack the effects of its post_start hook"
        ));
    }
    Ok(applied)
}

/// Handles [`RollBack`].
pub(crate) async fn on_request(
    services: Arc<Services>,
    RollBack { service, target }: RollBack,
) -> Result<Applied, Failure> {
    let service = ServiceId::from_name(&service);
    let result = async { begin(services, service, target).await?.finished().await };
    result.await.map_err(|error| {
        let hint = error.hint().map(str::to_owned);
        (error.kind(), error.message_with_causes(), hint)
    })
}

fn from_failure((kind, message, hint): Failure) -> Error {
    hint.into_iter()
        .fold(Error::new(kind, message), Error::with_hint)
}

/// Fails if a client has created containers of a service, and will start them.
async fn check_no_deploy(services: &Services, service: &ServiceId) -> Result<()> {
    let nodes = services.site.nodes();
    let containers = services.inventories.replicas_of(&nodes, service);
    let unstarted = containers.iter().filter(|known| known.is_unstarted());
    for caller in Vec::from_iter(unstarted.filter_map(|known| Caller::of(known.labels()))) {
        if !services.site.has_ended(&caller).await {
            return Err(being_deployed(
                &service.to_string(),
                &nodes.name(caller.node).to_string(),
            ));
        }
    }
    Ok(())
}

fn being_deployed(name: &str, entry_node: &str) -> Error {
    let message = format!("a client of {entry_node} is deploying {name}");
    let hint = "wait for the end of that command; after its cancellation, that takes 20 s";
    Error::new(ErrorKind::Unavailable, message).with_hint(hint)
}

impl Rollout {
    /// Prepares the rollout of a revision that the cluster has stored. Without `events`, it has no client, and counts as a repair.
    pub(super) async fn of_stored(
        services: Arc<Services>,
        desired: &DesiredState,
        mut revision: StoredRevision,
        scope: Scope,
        events: Option<Events<ApplyEvent, Applied>>,
    ) -> Result<Self> {
        let (site, service) = (&services.site, desired.service());
        let template = custody::load_template(site, &service, &revision).await?;
        if matches!(scope, Scope::Deploy { .. }) {
            revision.notes.changes = template
                .changes(site, desired, &revision, desired.current())
                .await;
        }
        // The tag of an image lasts only as long as its revision is kept, and a derived revision is not kept yet.
        let with_image = desired
            .kept_revisions()
            .find(|kept| (&kept.image, &kept.image_id) == (&revision.image, &revision.image_id));
        let (image_name, image) =
            images::provide(&services, with_image.unwrap_or(&revision)).await?;
        let kind = match events {
            Some(_) => CallerKind::Api,
            None => CallerKind::Repair,
        };
        let call = site.open_call(Caller::new(site.local.node, kind));
        let name_pattern = desired.name_pattern().to_owned();
        Ok(Self {
            services,
            service,
            template,
            revision,
            name_pattern,
            image,
            image_name,
            scope,
            call,
            neighbours: Neighbours::default(),
            last_copies: None,
            events,
        })
    }
}
