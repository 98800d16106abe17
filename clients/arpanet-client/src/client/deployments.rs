//! The service API of the agent's node.

use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::deployment::{
    Activity, ActivityQuery, Applied, ApplyEvent, ApplyRequest, CommandRequest, Deployment,
    Deployments, ExecRequest, ImageArchive, ImageStatus, LogEvent, LogLine, LogSearch, Operation,
    PastVersion, ProjectRollback, ProjectUsage, Release, RemovalRequest, ReplicaUsage,
    RequestEvent, RequestSearch, Revision, RollbackRequest, ServiceRemoval, ServiceSpec, Update,
    UploadRequest, VolumeStatus,
};
use arpanet_core::job::{self, JobStatus};
use arpanet_core::runtime::{Exec, LogOptions};
use async_trait::async_trait;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use reqwest::{Body, Method, RequestBuilder, header};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{NodeClient, encode_segment, unreadable_response};
use crate::{
    InteractiveCommand, JsonLines, LogQuery, OperationLine, ScaleRequest, SpecQuery,
    UPGRADE_PROTOCOL, stdio_frames,
};

const PATH: &str = "/v1/deployments";
const IMAGES_PATH: &str = "/v1/images";

impl NodeClient {
    /// Returns the service API.
    #[must_use]
    pub fn deployments(&self) -> Arc<dyn Deployments> {
        Arc::new(AgentDeployments(self.clone()))
    }
}

#[derive(Debug)]
struct AgentDeployments(NodeClient);

fn path_of(name: &str) -> Result<String> {
    let (project, service) = ServiceSpec::split_name(name)?;
    Ok(format!(
        "{PATH}/{}/{}",
        encode_segment(project),
        encode_segment(service)
    ))
}

fn path_of_project(project: &str) -> Result<String> {
    Ok(format!(
        "/v1/projects/{}",
        encode_segment(&ServiceSpec::project_name(project)?)
    ))
}

/// Returns the path of the logs or the requests of a project, or of one of its services.
fn path_of_search(name: &str, kind: &str) -> Result<String> {
    if !name.contains('/') {
        return Ok(format!("{}/{kind}", path_of_project(name)?));
    }
    let (project, service) = ServiceSpec::split_name(name)?;
    let (project, service) = (path_of_project(project)?, encode_segment(service));
    Ok(format!("{project}/{kind}/{service}"))
}

impl AgentDeployments {
    /// Creates a `GET` request for a path below that of a service.
    fn get_below(&self, name: &str, path: &str) -> Result<RequestBuilder> {
        let path = format!("{}/{path}", path_of(name)?);
        Ok(self.0.request(Method::GET, &path))
    }

    async fn attach(&self, path: &str, body: &impl Serialize) -> Result<Exec> {
        let request = self.0.request(Method::POST, path).json(body);
        let request = request
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, UPGRADE_PROTOCOL);
        let connection = self.0.send(request).await?.upgrade().await;
        Ok(stdio_frames::into_exec(
            connection.map_err(unreadable_response)?,
        ))
    }

    async fn begin<E, T>(&self, path: &str, body: &impl Serialize) -> Result<Operation<E, T>>
    where
        E: DeserializeOwned + Send + 'static,
        T: DeserializeOwned + Send + 'static,
    {
        let response = self
            .0
            .send(self.0.request(Method::POST, path).json(body))
            .await?;
        let lines = JsonLines::<OperationLine<E, T>>::new(response);
        let updates = lines.filter_map(async |line| match line {
            Ok(line) => line.into_update(),
            Err(error) => Some(Update::End(Err(error))),
        });
        Ok(Operation::new(updates))
    }
}

#[async_trait]
impl Deployments for AgentDeployments {
    async fn apply_with(&self, request: &ApplyRequest) -> Result<Operation<ApplyEvent, Applied>> {
        // The agent would close the connection during a large request.
        request.spec.validate()?;
        self.begin(PATH, request).await
    }

    async fn get(&self, name: &str) -> Result<Deployment> {
        self.0.get(&path_of(name)?).await
    }

    async fn list(&self) -> Result<Vec<Deployment>> {
        self.0.get(PATH).await
    }

    async fn list_project(&self, project: &str) -> Result<Vec<Deployment>> {
        self.0.get(&of_project(PATH, project)?).await
    }

    async fn logs(
        &self,
        name: &str,
        options: LogOptions,
    ) -> Result<BoxStream<'static, Result<LogLine>>> {
        let query = LogQuery {
            tail: options.tail,
            follow: options.follow,
            since: None,
            since_time: options.since,
        };
        let request = self.get_below(name, "logs")?;
        Ok(JsonLines::new(self.0.send(request.query(&query)).await?).boxed())
    }

    async fn search_requests(
        &self,
        name: &str,
        search: &RequestSearch,
    ) -> Result<BoxStream<'static, Result<RequestEvent>>> {
        let request = self
            .0
            .request(Method::GET, &path_of_search(name, "requests")?);
        Ok(JsonLines::new(self.0.send(request.query(search)).await?).boxed())
    }

    async fn activity(&self, query: &ActivityQuery) -> Result<Activity> {
        let request = self.0.request(Method::GET, "/v1/activity");
        self.0.json(request.query(query)).await
    }

    async fn search_logs(
        &self,
        name: &str,
        search: &LogSearch,
    ) -> Result<BoxStream<'static, Result<LogEvent>>> {
        let path = path_of_search(name, "logs")?;
        let request = self.0.request(Method::GET, &path).query(search);
        Ok(JsonLines::new(self.0.send(request).await?).boxed())
    }

    async fn spec(&self, name: &str, secrets: bool) -> Result<ServiceSpec> {
        let request = self.get_below(name, "spec")?;
        self.0.json(request.query(&SpecQuery { secrets })).await
    }

    async fn history(&self, name: &str) -> Result<Vec<Revision>> {
        self.0.json(self.get_below(name, "history")?).await
    }

    async fn rollback(
        &self,
        name: &str,
        request: &RollbackRequest,
    ) -> Result<Operation<ApplyEvent, Applied>> {
        self.begin(&format!("{}/rollback", path_of(name)?), request)
            .await
    }

    async fn releases(&self, project: &str) -> Result<Vec<Release>> {
        let path = format!("{}/history", path_of_project(project)?);
        self.0.get(&path).await
    }

    async fn rollback_project(
        &self,
        project: &str,
        request: &RollbackRequest,
    ) -> Result<Operation<ApplyEvent, ProjectRollback>> {
        let path = format!("{}/rollback", path_of_project(project)?);
        self.begin(&path, request).await
    }

    async fn past_logs(&self, name: &str, version: PastVersion) -> Result<Vec<LogLine>> {
        let request = self.get_below(name, &format!("logs/{version}"))?;
        JsonLines::new(self.0.send(request).await?)
            .try_collect()
            .await
    }

    async fn run(&self, request: &CommandRequest) -> Result<Operation<LogLine, i32>> {
        request.spec.validate()?;
        self.begin("/v1/commands", request).await
    }

    async fn jobs(&self) -> Result<Vec<JobStatus>> {
        self.0.get("/v1/jobs").await
    }

    async fn project_jobs(&self, project: &str) -> Result<Vec<JobStatus>> {
        self.0.get(&of_project("/v1/jobs", project)?).await
    }

    async fn run_job(&self, id: &str) -> Result<Operation<LogLine, i32>> {
        // A valid id needs no encoding.
        job::split_id(id)?;
        self.begin(&format!("/v1/jobs/{id}/run"), &()).await
    }

    async fn remove_with(&self, name: &str, request: RemovalRequest) -> Result<ServiceRemoval> {
        let removal = self.0.request(Method::DELETE, &path_of(name)?);
        self.0.json(removal.query(&request)).await
    }

    async fn remove_project(
        &self,
        project: &str,
        request: RemovalRequest,
    ) -> Result<ServiceRemoval> {
        let removal = self.0.request(Method::DELETE, &path_of_project(project)?);
        self.0.json(removal.query(&request)).await
    }

    async fn cancel(&self, name: &str) -> Result<Deployment> {
        let path = format!("{}/cancel", path_of(name)?);
        self.0.json(self.0.request(Method::POST, &path)).await
    }

    async fn project_usage(&self, project: &str) -> Result<ProjectUsage> {
        self.0
            .get(&format!("{}/usage", path_of_project(project)?))
            .await
    }

    async fn scale(&self, name: &str, replicas: u32) -> Result<Operation<ApplyEvent, Applied>> {
        self.begin(
            &format!("{}/scale", path_of(name)?),
            &ScaleRequest { replicas },
        )
        .await
    }

    async fn stop(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>> {
        self.begin(&format!("{}/stop", path_of(name)?), &()).await
    }

    async fn start(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>> {
        self.begin(&format!("{}/start", path_of(name)?), &()).await
    }

    async fn restart(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>> {
        self.begin(&format!("{}/restart", path_of(name)?), &())
            .await
    }

    async fn usage(&self, name: &str) -> Result<Vec<ReplicaUsage>> {
        self.0.json(self.get_below(name, "usage")?).await
    }

    async fn run_interactive(
        &self,
        request: &CommandRequest,
        terminal: Option<(u16, u16)>,
    ) -> Result<Exec> {
        request.spec.validate()?;
        let request = request.clone();
        self.attach(
            "/v1/commands/interactive",
            &InteractiveCommand { request, terminal },
        )
        .await
    }

    async fn exec(&self, name: &str, request: &ExecRequest) -> Result<Exec> {
        self.attach(&format!("{}/exec", path_of(name)?), request)
            .await
    }

    async fn upload_image_with(
        &self,
        request: &UploadRequest,
        archive: ImageArchive,
    ) -> Result<String> {
        let request = self.0.request(Method::PUT, IMAGES_PATH).query(request);
        self.0.json(request.body(Body::wrap_stream(archive))).await
    }

    async fn images(&self) -> Result<Vec<ImageStatus>> {
        self.0.get(IMAGES_PATH).await
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        let request = self.0.request(Method::DELETE, IMAGES_PATH);
        self.0.json(request.query(&[("name", name)])).await
    }

    async fn volumes(&self) -> Result<Vec<VolumeStatus>> {
        self.0.get("/v1/volumes").await
    }

    async fn project_volumes(&self, project: &str) -> Result<Vec<VolumeStatus>> {
        self.0.get(&of_project("/v1/volumes", project)?).await
    }

    async fn remove_volume(&self, name: &str) -> Result<()> {
        let path = format!("/v1/volumes/{}", encode_segment(name));
        self.0.json(self.0.request(Method::DELETE, &path)).await
    }
}

/// Returns the path of a list that is limited to one project.
fn of_project(path: &str, project: &str) -> Result<String> {
    let project = ServiceSpec::project_name(project)?;
    Ok(format!("{path}?project={}", encode_segment(&project)))
}
