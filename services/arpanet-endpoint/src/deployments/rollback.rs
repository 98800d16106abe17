//! Deploys a revision from the history of a service: an earlier one for a rollback, or the current one to scale or start it.

use std::sync::Arc;

use arpanet_core::deployment::{Applied, ApplyEvent, Operation, RollbackRequest};
use arpanet_core::{Error, ErrorKind, Result};

use serde::{Deserialize, Serialize};

use super::rollout::{Rollout, Scope};
use super::spec::ValidSpec;
use super::{
    Events, apply, confinement, creator, history, require_desired_states, spawn_operation,
};
use crate::model::{AnyContainer, Caller, CallerKind, DesiredState, ServiceId, StoredRevision};
use crate::services::Services;
use crate::services::revisions::{custody, images, recorder};
use crate::transport::{ClusterLock, peer_requests};

/// The kind, the message and the hint of an error.
type Failure = (ErrorKind, String, Option<String>);

/// The revision and the replicas that a service gets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Target {
    /// An earlier revision, with the present number of replicas.
    Earlier(RollbackRequest),
    /// The current revision, with this number of replicas, or else with the present one.
    Current(Option<u32>),
}

peer_requests! {
    /// Makes the [creator](StoredRevision::creator) of a revision deploy it, and replies at its end.
    POST "services/rollback" since DESIRED_STATE: RollBack(service: String; target: Target) -> Result<Applied, Failure>;
}

/// Returns when it is this call's turn, and the revision is known.
pub(super) async fn begin(
    services: Arc<Services>,
    service: ServiceId,
    mut target: Target,
) -> Result<Operation<ApplyEvent, Applied>> {
    let site = Arc::clone(&services.site);
    require_desired_states(&site)?;
    let turn = site.lock(ClusterLock::Apply(service.clone())).await?;
    recorder::catch_up(&services, &service).await;
    let desired = match target {
        Target::Earlier(_) => history::read(&services, &service).await?,
        Target::Current(_) => history::read_applied(&services, &service).await?,
    };
    let (mut revision, replicas) = match &mut target {
        Target::Earlier(request) => {
            let revision = select(&services, &desired, request).await?;
            request.to = Some(revision.number);
            (
                confinement::keep(&services, &desired, revision).await?,
                None,
            )
        }
        Target::Current(replicas) => (desired.history()[0].clone(), *replicas),
    };
    if let Some(engine) = creator::find(&services, &service, &revision)? {
        let call = RollBack::with(service.to_string(), &target);
        return Ok(spawn_operation(&site, |_| async move {
            engine.ask(call).await?.map_err(from_failure)
        }));
    }
    Ok(spawn_operation(&site, |events| async move {
        let count = replicas.map_or_else(|| desired.numbers().count(), |count| count as usize);
        let scope = match target {
            Target::Earlier(request) => Scope::Deploy {
                replicas: count,
                confirm_data: request.confirm_data,
            },
            Target::Current(_) => Scope::Scale(count),
        };
        revision.node = services.site.local.node;
        let rollout = Rollout::of_stored(services, &desired, revision, scope, Some(events)).await?;
        let spec = rollout
            .template
            .spec
            .clone()
            .zip(replicas)
            .map(|(spec, count)| spec.replicas(count));
        let valid = spec.map(ValidSpec::new).transpose()?;
        let mut applied = rollout.run(&turn).await?;
        if let Some(valid) = &valid {
            applied
                .warnings
                .extend(apply::warn_after_rollout(&rollout.services, valid).await);
        }
        if rollout.template.has_hook && !applied.changes.is_empty() {
            applied.warnings.push(format!(
                "the new containers of {service} lack the effects of its post_start hook"
            ));
        }
        Ok(applied)
    }))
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

/// Returns the revision of a request, unless the service must not get it now.
async fn select<'a>(
    services: &Services,
    desired: &'a DesiredState,
    request: &RollbackRequest,
) -> Result<&'a StoredRevision> {
    let (service, nodes, all) = (desired.service(), services.site.nodes(), desired.history());
    let containers = services.inventories.replicas_of(&nodes, &service);
    let unstarted = containers.iter().filter(|known| known.is_unstarted());
    for caller in Vec::from_iter(unstarted.filter_map(|known| Caller::of(known.labels()))) {
        if !services.site.has_ended(&caller).await {
            let entry = nodes.name(caller.node);
            let message = format!("a client of {entry} is deploying {service}");
            let hint = "wait for the end of that command; after its cancellation, that takes 20 s";
            return Err(Error::new(ErrorKind::Unavailable, message).with_hint(hint));
        }
    }
    // After an interrupted `up`, the version before that is still the current revision.
    let is_interrupted = !desired.is_applied()
        && containers
            .iter()
            .any(|known| known.revision() != all[0].id && known.placed_at() > all[0].generation);
    let revision = match request.to {
        None => all
            .get(usize::from(!is_interrupted))
            .ok_or_else(|| history::no_previous(&service))?,
        Some(number) => all.iter().find(|own| own.number == number).ok_or_else(|| {
            let numbers = Vec::from_iter(all.iter().map(|own| own.number.to_string()));
            let message = format!("{service} has no revision {number}");
            let hint = format!("choose one of {}", numbers.join(", "));
            Error::new(ErrorKind::NotFound, message).with_hint(hint)
        })?,
    };
    if (revision.has_data || containers.iter().any(|known| known.data.is_some()))
        && !request.confirm_data
    {
        let message = format!(
            "{service} has data, which a later version can have converted, and which revision {} could damage",
            revision.number
        );
        return Err(Error::new(ErrorKind::Conflict, message)
            .with_hint("back the data up, and confirm the rollback with confirm_data"));
    }
    Ok(revision)
}

impl Rollout {
    /// Prepares the rollout of a revision that the cluster has stored. Without `events`, it has no client, and counts as a repair.
    pub(super) async fn of_stored(
        services: Arc<Services>,
        desired: &DesiredState,
        revision: StoredRevision,
        scope: Scope,
        events: Option<Events<ApplyEvent, Applied>>,
    ) -> Result<Self> {
        let (site, service) = (&services.site, desired.service());
        let template = custody::load_template(site, &service, &revision).await?;
        let (image_name, image) = images::provide(&services, &revision).await?;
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
            events,
        })
    }
}
