//! The service API, as a client of the layers below beside Docker's API. [`Deployments`] documents its calls.
//!
//! A [`spec`] becomes the template of a revision, and a [`rollout`] gives a service the replicas of one. An [`apply`], a [`rollback`] and a
//! [`repair`] differ only in where the revision comes from. The containers have the labels by which Compose names a project and a
//! service, so placement, moves, failover and `status` treat both kinds of services alike.

pub(crate) mod activity;
mod apply;
mod command;
mod creator;
mod disk_limits;
mod hints;
mod history;
mod images;
mod intents;
pub(crate) mod jobs;
mod leftovers;
mod logs;
mod members;
mod project;
mod protection;
mod provisions;
mod recreation;
mod registries;
#[cfg(test)]
mod released_state;
mod removal;
mod repair;
mod requests;
pub(crate) mod resumption;
pub(crate) mod rollback;
mod rollout;
mod run_state;
mod safeguards;
mod selection;
mod spec;
mod state;
mod successors;
mod target;
mod turn;
mod unused_images;
mod uploads;
mod usage;

use std::sync::Arc;

use arpanet_core::deployment::{
    Activity, ActivityQuery, Applied, ApplyEvent, ApplyRequest, CommandRequest, Deployment,
    Deployments, ExecRequest, ImageArchive, ImageStatus, LogEvent, LogLine, LogSearch, Operation,
    PastVersion, ProjectRollback, ProjectUsage, Release, RemovalRequest, ReplicaUsage,
    RequestEvent, RequestSearch, Revision, RollbackRequest, ServiceRemoval, ServiceSpec, Update,
    UploadRequest, VolumeStatus,
};
use arpanet_core::job::{self, JobStatus};
use arpanet_core::runtime::{Exec, LogOptions, Mount};
use arpanet_core::{Error, ErrorKind, Result};
use async_trait::async_trait;
use futures_util::stream::{self, BoxStream};
use tokio::sync::mpsc;

use self::rollback::Target;
use crate::model::{AnyContainer, Member, RunState, ServiceId, StoredRevision};
use crate::services::logs::Scope;
use crate::services::{Services, reconciler};
use crate::transport::Site;
use crate::volumes;

/// The events that wait for a slow caller. That is more than an `apply` of the largest service has.
const QUEUED_EVENTS: usize = 4_096;

/// Implements [`Deployments`] with the endpoint of one node.
#[derive(Debug)]
pub(crate) struct ServiceApi(pub(crate) Arc<Services>);

impl ServiceApi {
    /// A stopped endpoint no longer follows the cluster, so it would answer with an outdated state.
    fn services(&self) -> Result<Arc<Services>> {
        match self.0.site.stopped.is_cancelled() {
            true => Err(stopped()),
            false => Ok(Arc::clone(&self.0)),
        }
    }

    /// Compose allows upper case in the name of a service, and `apply` writes lower case.
    fn identify(&self, name: &str) -> Result<ServiceId> {
        let (project, name) = ServiceSpec::split_name(name)?;
        let exact = ServiceId::in_project(project, name);
        Ok(match exists(&self.0, &exact) {
            true => exact,
            false => ServiceId::in_project(&project.to_lowercase(), &name.to_lowercase()),
        })
    }

    /// Returns the result of [`services`](Self::services), and the service with this name.
    fn resolve(&self, name: &str) -> Result<(Arc<Services>, ServiceId)> {
        Ok((self.services()?, self.identify(name)?))
    }
}

#[async_trait]
impl Deployments for ServiceApi {
    async fn apply_with(&self, request: &ApplyRequest) -> Result<Operation<ApplyEvent, Applied>> {
        explain(apply::begin(self.services()?, request.clone())).await
    }

    async fn get(&self, name: &str) -> Result<Deployment> {
        let service = self.identify(name)?;
        state::get(&self.services()?.inventories, &service).ok_or_else(|| missing(&service))
    }

    async fn list(&self) -> Result<Vec<Deployment>> {
        Ok(state::list(&self.services()?.inventories, None))
    }

    async fn list_project(&self, project: &str) -> Result<Vec<Deployment>> {
        let project = ServiceSpec::project_name(project)?;
        Ok(state::list(&self.services()?.inventories, Some(&project)))
    }

    async fn logs(
        &self,
        name: &str,
        options: LogOptions,
    ) -> Result<BoxStream<'static, Result<LogLine>>> {
        let (services, service) = self.resolve(name)?;
        logs::current(services, &service, options).await
    }

    async fn search_logs(
        &self,
        name: &str,
        search: &LogSearch,
    ) -> Result<BoxStream<'static, Result<LogEvent>>> {
        let scope = match name.contains('/') {
            true => self.identify(name)?.to_string(),
            false => ServiceSpec::project_name(name)?,
        };
        explain(logs::search(self.services()?, Scope(scope), search.clone())).await
    }

    async fn spec(&self, name: &str, with_secrets: bool) -> Result<ServiceSpec> {
        let (services, service) = self.resolve(name)?;
        explain(history::spec(&services, &service, with_secrets)).await
    }

    async fn history(&self, name: &str) -> Result<Vec<Revision>> {
        let desired = explain(history::read(&*self.services()?, &self.identify(name)?)).await?;
        let revisions = desired.history().iter();
        Ok(revisions.map(StoredRevision::describe).collect())
    }

    async fn rollback(
        &self,
        name: &str,
        request: &RollbackRequest,
    ) -> Result<Operation<ApplyEvent, Applied>> {
        let (services, service) = self.resolve(name)?;
        let target = Target::Earlier(request.clone());
        explain(rollback::begin(services, service, target)).await
    }

    async fn releases(&self, project: &str) -> Result<Vec<Release>> {
        let (services, name) = (self.services()?, ServiceSpec::project_name(project)?);
        explain(history::wait_for_command(&services, &name)).await?;
        let project = history::read_project(&services, &name).map_err(hints::for_programs)?;
        let headers = project.headers().into_iter();
        Ok(headers.map(|header| project.describe(header)).collect())
    }

    async fn rollback_project(
        &self,
        project: &str,
        request: &RollbackRequest,
    ) -> Result<Operation<ApplyEvent, ProjectRollback>> {
        let (services, name) = (self.services()?, ServiceSpec::project_name(project)?);
        explain(project::begin(services, name, request.clone())).await
    }

    async fn past_logs(&self, name: &str, version: PastVersion) -> Result<Vec<LogLine>> {
        let (services, service) = self.resolve(name)?;
        explain(logs::past(services, &service, version)).await
    }

    async fn run(&self, request: &CommandRequest) -> Result<Operation<LogLine, i32>> {
        command::begin(self.services()?, request.clone()).map_err(hints::for_programs)
    }

    async fn jobs(&self) -> Result<Vec<JobStatus>> {
        Ok(jobs::list(&*self.services()?, ""))
    }

    async fn project_jobs(&self, project: &str) -> Result<Vec<JobStatus>> {
        let prefix = format!("{}/", ServiceSpec::project_name(project)?);
        Ok(jobs::list(&*self.services()?, &prefix))
    }

    async fn run_job(&self, id: &str) -> Result<Operation<LogLine, i32>> {
        let (service, name) = job::split_id(id)?;
        let (services, service) = self.resolve(service)?;
        Box::pin(jobs::begin(services, service, name)).await
    }

    async fn remove_with(&self, name: &str, request: RemovalRequest) -> Result<ServiceRemoval> {
        let (services, service) = self.resolve(name)?;
        removal::check_request(request)?;
        explain(
            self.0
                .site
                .complete(removal::remove(services, service, request)),
        )
        .await
    }

    async fn remove_project(
        &self,
        project: &str,
        request: RemovalRequest,
    ) -> Result<ServiceRemoval> {
        let (services, name) = (self.services()?, ServiceSpec::project_name(project)?);
        removal::check_request(request)?;
        explain(
            self.0
                .site
                .complete(removal::remove_project(services, name, request)),
        )
        .await
    }

    async fn cancel(&self, name: &str) -> Result<Deployment> {
        let (services, service) = self.resolve(name)?;
        let cancel = async move { Ok(turn::cancel(services, service).await) };
        explain(async { self.0.site.complete(cancel).await? }).await
    }

    async fn scale(&self, name: &str, replicas: u32) -> Result<Operation<ApplyEvent, Applied>> {
        let limit = ServiceSpec::MAX_REPLICAS;
        if replicas > limit {
            let message = format!("a service cannot be scaled to {replicas} replicas");
            let hint = format!("use 0 to {limit}");
            return Err(invalid(message, hint));
        }
        let (services, service) = self.resolve(name)?;
        if replicas == 0 {
            let stop = run_state::begin_stop(services, service, RunState::SCALED_TO_ZERO);
            return explain(stop).await;
        }
        let target = Target::Current(Some(replicas));
        explain(rollback::begin(services, service, target)).await
    }

    async fn stop(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>> {
        let (services, service) = self.resolve(name)?;
        explain(run_state::begin_stop(
            services,
            service,
            RunState::Stopped(0),
        ))
        .await
    }

    async fn start(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>> {
        let (services, service) = self.resolve(name)?;
        explain(rollback::begin(services, service, Target::Current(None))).await
    }

    async fn restart(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>> {
        let (services, service) = self.resolve(name)?;
        let (nodes, inventories) = (services.site.nodes(), &services.inventories);
        let replicas = inventories.replicas_of(&nodes, &service);
        let desired = inventories.desired(&service);
        // An `apply` with `keep_stopped` leaves the containers of the earlier revision.
        let has_earlier_revision =
            desired.is_stopped() && replicas.iter().any(|known| desired.is_outdated(*known));
        if replicas.is_empty() || has_earlier_revision {
            return self.start(name).await;
        }
        explain(run_state::begin_restart(services, service)).await
    }

    async fn search_requests(
        &self,
        name: &str,
        search: &RequestSearch,
    ) -> Result<BoxStream<'static, Result<RequestEvent>>> {
        requests::search(self.services()?, name, search.clone())
    }

    async fn activity(&self, query: &ActivityQuery) -> Result<Activity> {
        activity::read(&*self.services()?, query).await
    }

    async fn usage(&self, name: &str) -> Result<Vec<ReplicaUsage>> {
        usage::measure(&*self.services()?, &self.identify(name)?).await
    }

    async fn project_usage(&self, project: &str) -> Result<ProjectUsage> {
        explain(usage::measure_project(
            &*self.services()?,
            &ServiceSpec::project_name(project)?,
        ))
        .await
    }

    async fn run_interactive(
        &self,
        request: &CommandRequest,
        terminal: Option<(u16, u16)>,
    ) -> Result<Exec> {
        let services = self.services()?;
        let call = command::begin_interactive(services, request.clone(), terminal);
        explain(call).await
    }

    async fn exec(&self, name: &str, request: &ExecRequest) -> Result<Exec> {
        let (services, service) = self.resolve(name)?;
        explain(command::exec(&services, &service, request)).await
    }

    async fn upload_image_with(
        &self,
        request: &UploadRequest,
        archive: ImageArchive,
    ) -> Result<String> {
        explain(uploads::load(&*self.services()?, request, archive)).await
    }

    async fn images(&self) -> Result<Vec<ImageStatus>> {
        explain(uploads::list(&*self.services()?)).await
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        explain(uploads::remove(&*self.services()?, name)).await
    }

    async fn volumes(&self) -> Result<Vec<VolumeStatus>> {
        Ok(usage::volumes(&*self.services()?, None).await)
    }

    async fn project_volumes(&self, project: &str) -> Result<Vec<VolumeStatus>> {
        let project = ServiceSpec::project_name(project)?;
        Ok(usage::volumes(&*self.services()?, Some(&project)).await)
    }

    async fn remove_volume(&self, name: &str) -> Result<()> {
        let mount = format!("{name}:/data").parse::<Mount>();
        if !mount.is_ok_and(|mount| mount.is_volume()) {
            let message = format!("{:?} is not the name of a volume", Error::sanitize(name));
            let hint = "use a name from the list of volumes, such as shop_data";
            return Err(invalid(message, hint));
        }
        let inventories = &self.services()?.inventories;
        let mut all = state::volumes(inventories, None).into_iter();
        if let Some(used) = all.find(|volume| volume.name == name && !volume.containers.is_empty())
        {
            let users = used.containers.join(", ");
            let message = format!("the volume {name} is in use by {users}");
            let error = Error::new(ErrorKind::Conflict, message);
            return Err(error.with_hint("remove their service first"));
        }
        explain(volumes::removal::remove(inventories, name, false)).await?;
        Ok(())
    }
}

/// Runs a call, and gives its error a hint for programs.
async fn explain<T, E: Into<Error>>(call: impl Future<Output = Result<T, E>>) -> Result<T> {
    call.await
        .map_err(|error| hints::for_programs(error.into()))
}

/// Starts the repairs of services, their jobs, their disk limits and the removal of leftovers, which run until the endpoint stops.
pub(crate) fn start_duties(services: &Arc<Services>) {
    reconciler::run::<leftovers::Leftovers>(services);
    reconciler::run::<unused_images::UnusedImages>(services);
    reconciler::run::<disk_limits::DiskLimits>(services);
    reconciler::run::<repair::Repairs>(services);
    reconciler::run::<recreation::Recreations>(services);
    services.site.spawn(jobs::run(Arc::clone(services)));
}

/// Whether a service has a container, or should have one.
fn exists(services: &Services, service: &ServiceId) -> bool {
    let nodes = services.site.nodes();
    services.inventories.desired(service).exists()
        || nodes.containers().any(|known| known.is_in_unit(service))
}

fn stopped() -> Error {
    Error::new(ErrorKind::Unavailable, "the node has stopped")
}

fn missing(service: &ServiceId) -> Error {
    let message = format!("the service {service} does not exist");
    not_found(message, "GET /v1/deployments lists the services")
}

fn invalid(message: impl Into<String>, hint: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message.into()).with_hint(hint.into())
}

fn not_found(message: String, hint: impl Into<String>) -> Error {
    Error::new(ErrorKind::NotFound, message).with_hint(hint.into())
}

/// Sends the events of an operation.
type Events<E, T> = mpsc::Sender<Update<E, T>>;

/// Runs a call to its end, also if the caller drops the operation.
fn spawn_operation<E: Send + 'static, T: Send + 'static, F>(
    site: &Site,
    call: impl FnOnce(Events<E, T>) -> F,
) -> Operation<E, T>
where
    F: Future<Output = Result<T>> + Send + 'static,
{
    let (sender, mut updates) = mpsc::channel(QUEUED_EVENTS);

    let call = Box::pin(call(sender.clone()));
    site.spawn(async move { sender.send(Update::End(explain(call).await)).await.is_ok() });
    Operation::new(stream::poll_fn(move |context| updates.poll_recv(context)))
}

/// Fails if Compose has created one of the containers of a service.
fn check_not_composed(service: &ServiceId, members: &[Member]) -> crate::error::Result<()> {
    match members.iter().all(|member| member.is_applied) {
        true => Ok(()),
        false => Err(composed(service)),
    }
}

fn composed(service: &ServiceId) -> crate::error::Error {
    let error = crate::error::Error::conflict(format!("{service} belongs to Docker Compose"));
    error.with_hint("change it with Compose; after Compose has removed it, apply can create it with the same volumes")
}
