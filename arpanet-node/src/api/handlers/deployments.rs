//! The service API.

use std::collections::VecDeque;
use std::sync::Arc;

use arpanet_client::{
    CommandResult, ImageQuery, InteractiveCommand, LogQuery, OperationLine, ProjectQuery,
    ScaleRequest, SpecQuery, UPGRADE_PROTOCOL,
};
use arpanet_core::deployment::{
    Activity, ActivityQuery, Applied, ApplyRequest, CommandRequest, Deployment, ExecRequest,
    ImageStatus, LogEvent, LogLine, LogSearch, Operation, PastVersion, ProjectRollback,
    ProjectUsage, Release, RemovalRequest, ReplicaUsage, RequestEvent, RequestSearch, Revision,
    RollbackRequest, ServiceRemoval, ServiceSpec, UploadRequest, VolumeStatus,
};
use arpanet_core::job::JobStatus;
use arpanet_core::{Deployments, Error, ErrorKind};
use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequest, Path, Query, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::upgrade::OnUpgrade;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;

use super::containers::{log_options, relay_after};
use crate::api::error::{ApiError, ApiResult};
use crate::api::forms::{Form, stream_lines};
use crate::api::openapi::{Description, Input};
use crate::api::responses::{JsonLines, Upgrade};

/// The limit of [`CommandResult::output`].
const MAX_OUTPUT_LINES: usize = 1_000;

/// A JSON request body that contains a spec. Users type these, so a rejection includes the error of the parser.
pub(crate) struct WithSpec<T>(T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for WithSpec<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let rejection = match Json::from_request(request, state).await {
            Ok(Json(body)) => return Ok(Self(body)),
            Err(rejection) => rejection,
        };
        let mistake = std::error::Error::source(&rejection)
            .map_or_else(|| rejection.body_text(), ToString::to_string);
        let error = match rejection.status() {
            StatusCode::PAYLOAD_TOO_LARGE => Error::new(
                ErrorKind::InvalidInput,
                "the spec exceeds the limit of 1 MiB",
            )
            .with_hint("put large files into the image"),
            StatusCode::UNSUPPORTED_MEDIA_TYPE => {
                invalid_request(&mistake, "add that header; with curl, use --json")
            }
            _ => invalid_request(
                &mistake,
                r#"/v1/openapi.json has all fields; a size is a number of bytes, a duration is "30s", and a probe is "http:/health", "tcp:5432" or "cmd:COMMAND""#,
            ),
        };
        Err(error.into())
    }
}

impl<T: JsonSchema> Input for WithSpec<T> {
    fn describe(description: &mut Description<'_>) {
        <Json<T> as Input>::describe(description);
    }
}

/// The same as [`WithSpec`], for a request whose connection then switches to frames.
pub(crate) struct WithUpgrade<T>(T, OnUpgrade);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for WithUpgrade<T> {
    type Rejection = ApiError;

    async fn from_request(mut request: Request, state: &S) -> Result<Self, ApiError> {
        let upgrade = request
            .extensions_mut()
            .remove::<OnUpgrade>()
            .ok_or_else(|| {
                let hint =
                    format!("send the headers Connection: upgrade and Upgrade: {UPGRADE_PROTOCOL}");
                invalid_request("it does not request an upgrade", &hint)
            })?;
        Ok(Self(
            WithSpec::from_request(request, state).await?.0,
            upgrade,
        ))
    }
}

impl<T: JsonSchema> Input for WithUpgrade<T> {
    fn describe(description: &mut Description<'_>) {
        <Json<T> as Input>::describe(description);
    }
}

/// The body of a rollback. An empty body requests the previous revision or release.
pub(crate) struct RollbackBody(RollbackRequest);

impl<S: Send + Sync> FromRequest<S> for RollbackBody {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let body = Bytes::from_request(request, state).await;
        let body = body.map_err(IntoResponse::into_response)?;
        if body.is_empty() {
            return Ok(Self(RollbackRequest::previous()));
        }
        serde_json::from_slice(&body).map(Self).map_err(|mistake| {
            let hint = r#"send no body, or one such as {"to": 2, "confirm_data": true}"#;
            ApiError::from(invalid_request(&mistake.to_string(), hint)).into_response()
        })
    }
}

impl Input for RollbackBody {
    fn describe(description: &mut Description<'_>) {
        <Json<RollbackRequest> as Input>::describe(description);
        description.operation["requestBody"]["required"] = false.into();
    }
}

fn invalid_request(mistake: &str, hint: &str) -> Error {
    // The list of the valid fields is longer than a sanitized text can be, so only the caller's part is cut.
    let (input, expected) = mistake
        .rsplit_once(", expected one of")
        .unwrap_or((mistake, ""));
    let expected = Vec::from_iter(expected.split(',').take(64).map(Error::sanitize)).join(", ");
    let separator = if expected.is_empty() {
        ""
    } else {
        ", expected one of "
    };
    let message = format!(
        "the request is invalid: {}{separator}{expected}",
        Error::sanitize(input)
    );
    Error::new(ErrorKind::InvalidInput, message).with_hint(hint)
}

type Api = State<Arc<dyn Deployments>>;
type Progress<F, T = Applied> = Result<<F as Form>::Response<T>, ApiError>;

/// The project and the service.
type ServicePath = Path<(String, String)>;

fn name(Path((project, service)): ServicePath) -> String {
    format!("{project}/{service}")
}

pub(crate) async fn apply<F: Form>(
    api: Api,
    WithSpec(request): WithSpec<ApplyRequest>,
) -> Progress<F> {
    F::respond(api.apply_with(&request).await?).await
}

pub(crate) async fn scale<F: Form>(
    api: Api,
    path: ServicePath,
    Json(request): Json<ScaleRequest>,
) -> Progress<F> {
    F::respond(api.scale(&name(path), request.replicas).await?).await
}

pub(crate) async fn stop<F: Form>(api: Api, path: ServicePath) -> Progress<F> {
    F::respond(api.stop(&name(path)).await?).await
}

pub(crate) async fn start<F: Form>(api: Api, path: ServicePath) -> Progress<F> {
    F::respond(api.start(&name(path)).await?).await
}

pub(crate) async fn restart<F: Form>(api: Api, path: ServicePath) -> Progress<F> {
    F::respond(api.restart(&name(path)).await?).await
}

pub(crate) async fn usage(api: Api, path: ServicePath) -> ApiResult<Vec<ReplicaUsage>> {
    Ok(Json(api.usage(&name(path)).await?))
}

pub(crate) async fn project_usage(
    api: Api,
    Path(project): Path<String>,
) -> ApiResult<ProjectUsage> {
    Ok(Json(api.project_usage(&project).await?))
}

pub(crate) async fn search_requests(
    api: Api,
    path: ServicePath,
    search: Query<RequestSearch>,
) -> Result<JsonLines<RequestEvent>, ApiError> {
    search_project_requests(api, Path(name(path)), search).await
}

pub(crate) async fn search_project_requests(
    api: Api,
    Path(name): Path<String>,
    Query(search): Query<RequestSearch>,
) -> Result<JsonLines<RequestEvent>, ApiError> {
    let events = api.search_requests(&name, &search).await?;
    Ok(JsonLines::until_error(events))
}

pub(crate) async fn activity(api: Api, Query(query): Query<ActivityQuery>) -> ApiResult<Activity> {
    Ok(Json(api.activity(&query).await?))
}

pub(crate) async fn cancel(api: Api, path: ServicePath) -> ApiResult<Deployment> {
    Ok(Json(api.cancel(&name(path)).await?))
}

pub(crate) async fn list(
    api: Api,
    Query(query): Query<ProjectQuery>,
) -> ApiResult<Vec<Deployment>> {
    Ok(Json(match &query.project {
        Some(project) => api.list_project(project).await?,
        None => api.list().await?,
    }))
}

pub(crate) async fn get(api: Api, path: ServicePath) -> ApiResult<Deployment> {
    Ok(Json(api.get(&name(path)).await?))
}

pub(crate) async fn logs(
    api: Api,
    path: ServicePath,
    Query(query): Query<LogQuery>,
) -> Result<JsonLines<LogLine>, ApiError> {
    let lines = api.logs(&name(path), log_options(&query)).await?;
    Ok(JsonLines::until_error(lines))
}

pub(crate) async fn search_logs(
    api: Api,
    path: ServicePath,
    Query(search): Query<LogSearch>,
) -> Result<JsonLines<LogEvent>, ApiError> {
    let events = api.search_logs(&name(path), &search).await?;
    Ok(JsonLines::until_error(events))
}

pub(crate) async fn search_project_logs(
    api: Api,
    Path(project): Path<String>,
    Query(search): Query<LogSearch>,
) -> Result<JsonLines<LogEvent>, ApiError> {
    let project = ServiceSpec::project_name(&project)?;
    let events = api.search_logs(&project, &search).await?;
    Ok(JsonLines::until_error(events))
}

pub(crate) async fn past_logs(
    api: Api,
    Path((project, service, version)): Path<(String, String, PastVersion)>,
) -> Result<JsonLines<LogLine>, ApiError> {
    let name = name(Path((project, service)));
    let lines = api.past_logs(&name, version).await?;
    Ok(JsonLines::new(stream::iter(lines)))
}

pub(crate) async fn spec(
    api: Api,
    path: ServicePath,
    Query(query): Query<SpecQuery>,
) -> ApiResult<ServiceSpec> {
    Ok(Json(api.spec(&name(path), query.secrets).await?))
}

pub(crate) async fn history(api: Api, path: ServicePath) -> ApiResult<Vec<Revision>> {
    Ok(Json(api.history(&name(path)).await?))
}

pub(crate) async fn rollback<F: Form>(
    api: Api,
    path: ServicePath,
    RollbackBody(request): RollbackBody,
) -> Progress<F> {
    let operation = api.rollback(&name(path), &request).await?;
    F::respond(operation).await
}

pub(crate) async fn releases(api: Api, Path(project): Path<String>) -> ApiResult<Vec<Release>> {
    Ok(Json(api.releases(&project).await?))
}

pub(crate) async fn rollback_project<F: Form>(
    api: Api,
    Path(project): Path<String>,
    RollbackBody(request): RollbackBody,
) -> Progress<F, ProjectRollback> {
    let operation = api.rollback_project(&project, &request).await?;
    F::respond(operation).await
}

pub(crate) async fn remove(
    api: Api,
    path: ServicePath,
    Query(request): Query<RemovalRequest>,
) -> ApiResult<ServiceRemoval> {
    Ok(Json(api.remove_with(&name(path), request).await?))
}

pub(crate) async fn remove_project(
    api: Api,
    Path(project): Path<String>,
    Query(request): Query<RemovalRequest>,
) -> ApiResult<ServiceRemoval> {
    Ok(Json(api.remove_project(&project, request).await?))
}

pub(crate) async fn run(
    api: Api,
    WithSpec(request): WithSpec<CommandRequest>,
) -> Result<JsonLines<OperationLine<LogLine, i32>>, ApiError> {
    Ok(stream_lines(api.run(&request).await?))
}

pub(crate) async fn run_and_wait(
    api: Api,
    WithSpec(request): WithSpec<CommandRequest>,
) -> ApiResult<CommandResult> {
    collect_output(api.run(&request).await?).await
}

async fn collect_output(mut command: Operation<LogLine, i32>) -> ApiResult<CommandResult> {
    let mut lines = VecDeque::new();
    while let Some(line) = command.next().await {
        if lines.len() == MAX_OUTPUT_LINES {
            lines.pop_front();
        }
        lines.push_back(line);
    }
    let mut result = CommandResult::default();
    (result.exit_code, result.output) = (command.finished().await?, lines.into());
    Ok(Json(result))
}

pub(crate) async fn list_jobs(
    api: Api,
    Query(query): Query<ProjectQuery>,
) -> ApiResult<Vec<JobStatus>> {
    Ok(Json(match &query.project {
        Some(project) => api.project_jobs(project).await?,
        None => api.jobs().await?,
    }))
}

/// The project, the service and the name of a job.
type JobPath = Path<(String, String, String)>;

pub(crate) async fn run_job(
    api: Api,
    Path((project, service, job)): JobPath,
) -> Result<JsonLines<OperationLine<LogLine, i32>>, ApiError> {
    Ok(stream_lines(
        api.run_job(&format!("{project}/{service}/{job}")).await?,
    ))
}

pub(crate) async fn run_job_and_wait(
    api: Api,
    Path((project, service, job)): JobPath,
) -> ApiResult<CommandResult> {
    collect_output(api.run_job(&format!("{project}/{service}/{job}")).await?).await
}

pub(crate) async fn run_interactive(
    api: Api,
    WithUpgrade(body, upgrade): WithUpgrade<InteractiveCommand>,
) -> Result<Upgrade, ApiError> {
    let exec = api.run_interactive(&body.request, body.terminal).await?;
    Ok(relay_after(upgrade, exec))
}

pub(crate) async fn exec(
    api: Api,
    path: ServicePath,
    WithUpgrade(request, upgrade): WithUpgrade<ExecRequest>,
) -> Result<Upgrade, ApiError> {
    let exec = api.exec(&name(path), &request).await?;
    Ok(relay_after(upgrade, exec))
}

pub(crate) async fn upload_image(
    api: Api,
    Query(request): Query<UploadRequest>,
    body: Body,
) -> ApiResult<String> {
    let archive = body
        .into_data_stream()
        .map_err(std::io::Error::other)
        .boxed();
    Ok(Json(api.upload_image_with(&request, archive).await?))
}

pub(crate) async fn list_images(
    api: Api,
    Query(query): Query<ProjectQuery>,
) -> ApiResult<Vec<ImageStatus>> {
    let project = query.project.as_deref().map(ServiceSpec::project_name);
    let (project, mut images) = (project.transpose()?, api.images().await?);
    images.retain(|image| project.is_none() || image.project == project);
    Ok(Json(images))
}

pub(crate) async fn remove_image(api: Api, Query(query): Query<ImageQuery>) -> ApiResult<()> {
    Ok(Json(api.remove_image(&query.name).await?))
}

pub(crate) async fn list_volumes(
    api: Api,
    Query(query): Query<ProjectQuery>,
) -> ApiResult<Vec<VolumeStatus>> {
    Ok(Json(match &query.project {
        Some(project) => api.project_volumes(project).await?,
        None => api.volumes().await?,
    }))
}

pub(crate) async fn remove_volume(api: Api, Path(name): Path<String>) -> ApiResult<()> {
    Ok(Json(api.remove_volume(&name).await?))
}
