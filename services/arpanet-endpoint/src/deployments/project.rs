//! Returns a project to an earlier release. Each service gets its revision as in its own [`rollback`].
//!
//! Services that the release lacks are removed last, because the present versions of the others might need them.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::application::ServingState;
use arpanet_core::deployment::{
    Applied, ApplyEvent, Operation, ProjectRollback, RollbackAction, RollbackRequest, Update,
};
use arpanet_core::{Error, Result};

use super::creator::Creator;
use super::rollback::{self, Target};
use super::successors::Neighbours;
use super::{
    Events, creator, history, removal, run_state, selection, spawn_operation, target, turn,
};
use crate::decisions::rollback::{Candidate, Step, plan};
use crate::model::{
    AnyContainer, Caller, CallerKind, DesiredState, Intent, OperationKind, ReleaseKind, ServiceId,
    ServiceVersion,
};
use crate::services::operations::{self, Claimant};
use crate::services::replacement::groups;
use crate::services::revisions::images;
use crate::services::revisions::releases::NewRelease;
use crate::services::urls::routes::Routes;
use crate::services::{Services, vacancies};
use crate::transport::{ClusterLock, Ownership};

/// Returns when the release is known, or when the call has to wait for its turn.
pub(super) async fn begin(
    services: Arc<Services>,
    name: String,
    request: RollbackRequest,
) -> Result<Operation<ApplyEvent, ProjectRollback>> {
    let (inventories, project) = (Arc::clone(&services.inventories), name.clone());
    let wait = async move {
        Ok(operations::wait_for_turn(&inventories, &project, Claimant::ProjectRollback).await?)
    };
    turn::after(Arc::clone(&services), name.clone(), wait, |ownership| {
        begin_in_turn(services, name, request, ownership)
    })
    .await
}

async fn begin_in_turn(
    services: Arc<Services>,
    name: String,
    request: RollbackRequest,
    ownership: Ownership,
) -> Result<Operation<ApplyEvent, ProjectRollback>> {
    let site = Arc::clone(&services.site);
    let project = history::read_project(&services, &name)?;
    let to = selection::release(&services, &name, &project, &request)?;
    let mut states = project.0;
    // A failed `up` can have created a service without starting it.
    for service in site
        .nodes()
        .containers()
        .filter_map(AnyContainer::managed_service)
    {
        if service.project() == Some(&name) {
            states
                .entry(service.to_string())
                .or_insert_with(|| DesiredState::new(&service));
        }
    }
    Ok(spawn_operation(&site, |events| async move {
        let (_ownership, mut candidates) = (ownership, Vec::new());
        for state in states.into_values() {
            let earlier = state.releases().version_in(to).cloned();
            candidates.push(target::survey(&services, state, earlier, &request).await?);
        }
        let mut steps = plan(&candidates, &request);
        rollback::check_confirmed(&steps, &request)?;
        let mut result = ProjectRollback::new(
            to,
            steps.iter().map(Step::describe).collect(),
            None,
            Vec::new(),
        );
        steps.retain(|step| step.action.is_change());
        let execution = Execution {
            services,
            steps,
            events,
        };
        result.warnings = execution.check().await?;
        if !request.dry_run && !execution.steps.is_empty() {
            let inventories = &execution.services.inventories;
            let routes = Routes::of_project(inventories, &name);
            (result.warnings, result.release) = execution.run_stored(&name, to, &request).await?;
            // The removal of a service can change the directives of a URL that it has shared.
            routes.wait_for_changes(inventories).await?;
        }
        let warnings = candidates.iter().filter_map(Candidate::warning);
        result.warnings.extend(warnings);
        Ok(result)
    }))
}

/// Adds the release of a rollback that has changed these services, and returns its number.
pub(super) async fn store_release<'a>(
    services: &Services,
    name: &str,
    to: u64,
    changed: impl IntoIterator<Item = &'a Candidate>,
) -> Result<Option<u64>> {
    let mut release = NewRelease::of_project(name, ReleaseKind::ProjectRollback(to));
    for candidate in changed {
        let revision = candidate.version().map(|version| &version.revision);
        let rejected = candidate
            .desired
            .rejected_by(revision, &candidate.containers);
        release
            .rejected
            .insert(candidate.desired.service(), rejected);
    }
    Ok(release.store(&services.inventories).await?)
}

fn group_of(step: &Step<'_>) -> Option<String> {
    let (_, settings) = step.candidate.target.as_ref()?;
    ServiceId::named_group(settings.labels())
}

/// The steps of a plan that change containers.
pub(super) struct Execution<'a> {
    pub(super) services: Arc<Services>,
    pub(super) steps: Vec<Step<'a>>,
    pub(super) events: Events<ApplyEvent, ProjectRollback>,
}

impl<'a> Execution<'a> {
    /// Iterates over the steps. Among the members of a group, the standing at the time of each step decides which one is next.
    pub(super) fn in_turn(&self) -> impl Iterator<Item = &Step<'a>> + Send {
        let mut remaining = Vec::from_iter(&self.steps);
        std::iter::from_fn(move || {
            let group = group_of(remaining.first()?);
            let peers = (0..remaining.len())
                .filter(|index| group.is_some() && group_of(remaining[*index]) == group);
            let next = peers.min_by_key(|index| {
                let service = remaining[*index].candidate.desired.service();
                groups::standing(&self.services.site, |known| known.is_in_unit(&service))
            });
            Some(remaining.remove(next.unwrap_or_default()))
        })
    }

    /// Same as [`run`](Self::run), as a stored operation that another node can [finish](super::resumption). Also returns the new release.
    async fn run_stored(
        &self,
        name: &str,
        to: u64,
        request: &RollbackRequest,
    ) -> Result<(Vec<String>, Option<u64>)> {
        let (site, inventories) = (&self.services.site, &self.services.inventories);
        let call = site.open_call(Caller::new(site.local.node, CallerKind::Api));
        let kind = OperationKind::Rollback {
            to,
            confirm_data: request.confirm_data,
            image_only: request.image_only,
        };
        let changed = Vec::from_iter(self.steps.iter().map(|step| step.candidate));
        let all = BTreeMap::from_iter(changed.iter().map(|own| (own.desired.service(), 0)));
        operations::store(inventories, name, &call.caller, kind, &all).await?;
        let steps = async {
            let warnings = self.run().await?;
            Ok((
                warnings,
                store_release(&self.services, name, to, changed).await?,
            ))
        };
        let result = steps.await;
        operations::end(inventories, name, &call.caller).await;
        result
    }

    /// Fails if a step lacks its image or its files, and returns the warnings of the plan.
    async fn check(&self) -> Result<Vec<String>> {
        let (services, mut warnings) = (&*self.services, Vec::new());
        for Step { candidate, .. } in &self.steps {
            let (Some(version), service) = (candidate.version(), candidate.desired.service())
            else {
                continue;
            };
            images::find(services, &version.revision).await?;
            if let Creator::StandIn(bundle) =
                creator::find(services, &service, &version.revision).await?
            {
                warnings.push(creator::warn_about_copies(services, &service, &bundle));
            }
        }
        Ok(warnings)
    }

    /// Takes all steps, and returns their warnings. After an error, undoes them.
    async fn run(&self) -> Result<Vec<String>> {
        let (mut warnings, mut taken) = (Vec::new(), Vec::new());
        for step in self.in_turn() {
            taken.push(step);
            let error = match self.take(step).await {
                Ok(own) => {
                    warnings.extend(own);
                    continue;
                }
                Err(error) => error,
            };
            let remaining = self.undo(&taken).await;
            let outcome = match remaining.is_empty() {
                true => "was undone".to_owned(),
                false => format!("could not be undone for {}", remaining.join(", ")),
            };
            let (service, cause) = (step.candidate.desired.name(), error.message_with_causes());
            let message = format!("the rollback has failed at {service}, and {outcome}: {cause}");
            let hint = error
                .hint()
                .unwrap_or("correct the cause, and repeat the rollback");
            return Err(Error::new(error.kind(), message).with_hint(hint.to_owned()));
        }
        Ok(warnings)
    }

    /// Returns the steps for the services from which a candidate takes over.
    fn predecessors_of(&self, candidate: &Candidate) -> Vec<&Step<'_>> {
        self.steps
            .iter()
            .filter(|step| candidate.succeeds(step.candidate))
            .collect()
    }

    pub(super) async fn take(&self, step: &Step<'_>) -> Result<Vec<String>> {
        let (services, candidate) = (&*self.services, step.candidate);
        let service = candidate.desired.service();
        let Some(version) = candidate.version() else {
            match step.action {
                RollbackAction::Stop => run_state::stop(services, &service).await?,
                _ => self.remove(&service).await?,
            }
            return Ok(Vec::new());
        };
        if let Some((_, settings)) = &candidate.target
            && candidate.containers.is_empty()
            && candidate.desired.exists()
            && vacancies::lacks_host(&services.inventories, settings).await
        {
            let group = ServiceId::group(settings.labels(), "");
            let revision = &version.revision.id;
            vacancies::note_request(&services.inventories, &service, &group, revision).await?;
            let warning = format!(
                "{service} stays missing, because no host is free; deploy it when there is one"
            );
            return Ok(vec![warning]);
        }
        let mut neighbours = Neighbours::default();
        for Step {
            candidate: other,
            action,
        } in self.predecessors_of(candidate)
        {
            if candidate.needs_name_of(other) && *action == RollbackAction::Remove {
                removal::dismiss(services, &other.desired.service(), &self.events).await?;
            } else if other.has_exclusive_data() {
                run_state::stop(services, &other.desired.service()).await?;
            }
            neighbours.replaced.push(other.desired.name().clone());
        }
        for Step {
            candidate: other, ..
        } in &self.steps
        {
            if other
                .containers
                .iter()
                .any(|known| known.state() != ServingState::Running)
            {
                neighbours
                    .skipped_sidecars
                    .push(other.desired.name().clone());
            }
        }
        Ok(self.deploy(service, version, neighbours).await?.warnings)
    }

    async fn deploy(
        &self,
        service: ServiceId,
        version: &ServiceVersion,
        neighbours: Neighbours,
    ) -> Result<Applied> {
        let target = Target::Planned(Box::new(version.clone()), neighbours);
        let mut operation = rollback::begin(Arc::clone(&self.services), service, target).await?;
        while let Some(event) = operation.next().await {
            let _ = self.events.try_send(Update::Event(event));
        }
        operation.finished().await
    }

    async fn remove(&self, service: &ServiceId) -> Result<()> {
        let _turn = self
            .services
            .site
            .lock(ClusterLock::Apply(service.clone()))
            .await?;
        removal::dismiss(&self.services, service, &self.events).await?;
        Ok(self
            .services
            .inventories
            .store_intent(service, Intent::Remove)
            .await?)
    }

    /// Undoes these steps, and returns the names of the services for which that has failed.
    async fn undo(&self, taken: &[&Step<'_>]) -> Vec<String> {
        // A service can return only after its successor has released its data and its ports.
        let mut order = Vec::<&Step<'_>>::new();
        for &step in taken.iter().rev() {
            order.retain(|other| !step.candidate.succeeds(other.candidate));
            order.push(step);
            order.extend(self.predecessors_of(step.candidate));
        }
        let mut remaining = Vec::new();
        for Step { candidate, .. } in order {
            if let Err(error) = self.return_to(&candidate.desired).await {
                tracing::warn!(service = candidate.desired.name(), kind = ?error.kind(), "could not undo a step of a rollback");
                remaining.push(candidate.desired.name().clone());
            }
        }
        remaining
    }

    /// Gives a service the revision and the run state that it had `before`.
    async fn return_to(&self, before: &DesiredState) -> Result<()> {
        let (inventories, service) = (&self.services.inventories, before.service());
        let Some(version) = before.version() else {
            return self.remove(&service).await;
        };
        let (now, nodes) = (inventories.desired(&service), self.services.site.nodes());
        let containers = inventories.replicas_of(&nodes, &service);
        let is_unchanged = now
            .current()
            .is_some_and(|current| current.is_same(&version.revision))
            && now.pending().is_none()
            && (before.is_stopped() || !now.is_stopped())
            && now
                .missing(containers.iter().map(|known| known.number()))
                .next()
                .is_none()
            && !containers
                .iter()
                .any(|known| known.is_serving() && now.is_outdated(*known));
        if !is_unchanged && !before.is_job(&version.revision) {
            self.deploy(service.clone(), &version, Neighbours::default())
                .await?;
        }
        match before.is_stopped() {
            true => run_state::stop(&self.services, &service).await,
            false => Ok(()),
        }
    }
}
