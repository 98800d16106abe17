//! Containers of any node, their logs, and commands in them.

use std::time::{Duration, SystemTime};

use arpanet_client::stdio_frames::{self, StdioFrameKind};
use arpanet_client::{ClusterContainerList, EXEC_HEADER, ListedContainer, LogQuery};
use arpanet_core::runtime::{
    Container, ContainerSpec, Exec, ExecInput, ExecOutput, ExecSpec, LogOptions, Output,
    OutputStream,
};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{Cluster, Error, ErrorKind, Runtime};
use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequest, Path, Query, Request, State};
use bytes::Bytes;
use futures_util::TryStreamExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::target::{ContainerPath, Target};
use crate::api::error::{ApiError, ApiResult};
use crate::api::openapi::{Description, Input};
use crate::api::responses::{Frames, Upgrade};

#[derive(serde::Deserialize, schemars::JsonSchema)]
pub(crate) struct NameQuery {
    /// Only the containers with this name.
    name: Option<String>,
}

pub(crate) async fn list_all(
    State(cluster): State<Cluster>,
    Query(query): Query<NameQuery>,
) -> ApiResult<ClusterContainerList> {
    let list = match query.name {
        Some(name) => cluster.find_containers(&name.parse()?).await?,
        None => cluster.all_containers().await?,
    };
    Ok(Json(list.into()))
}

pub(crate) async fn list(Target(node): Target) -> ApiResult<Vec<ListedContainer>> {
    let containers = node.containers().await?.into_iter();
    Ok(Json(containers.map(ListedContainer::from).collect()))
}

pub(crate) async fn inspect(
    Target(node): Target,
    Path(path): Path<ContainerPath>,
) -> ApiResult<ListedContainer> {
    Ok(Json(node.container(&path.name).await?.into()))
}

pub(crate) async fn run(
    Target(node): Target,
    Json(spec): Json<ContainerSpec>,
) -> ApiResult<Container> {
    Ok(Json(node.run(&spec).await?))
}

pub(crate) async fn remove(Target(node): Target, Path(path): Path<ContainerPath>) -> ApiResult<()> {
    // Other errors mean that its settings are unreadable. Such a container can still be removed.
    if let Err(error) = node.inspect(&path.name).await
        && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unavailable)
    {
        return Err(error.into());
    }
    Ok(Json(node.remove(&path.name).await?))
}

pub(crate) async fn stop(Target(node): Target, Path(path): Path<ContainerPath>) -> ApiResult<i32> {
    Ok(Json(node.stop(&path.name).await?))
}

pub(crate) async fn drain(Target(node): Target, Path(path): Path<ContainerPath>) -> ApiResult<()> {
    Ok(Json(node.drain_container(&path.name).await?))
}

fn encode_output(output: &Output) -> Bytes {
    let kind = match output.stream {
        OutputStream::Stderr => StdioFrameKind::Stderr,
        _ => StdioFrameKind::Stdout,
    };
    stdio_frames::encode(kind, &output.bytes)
}

pub(super) fn log_options(query: &LogQuery) -> LogOptions {
    let mut options = LogOptions::all();
    options.tail = query.tail;
    options.follow = query.follow;
    let age = query.since.map(Duration::from_secs);
    options.since = query
        .since_time
        .or_else(|| SystemTime::now().checked_sub(age?));
    options
}

pub(crate) async fn logs(
    Target(node): Target,
    Path(path): Path<ContainerPath>,
    Query(query): Query<LogQuery>,
) -> Result<Frames, ApiError> {
    let output = node.log_stream(&path.name, log_options(&query)).await?;
    // An error aborts the response, so that the client can tell it from the end of the output.
    Ok(Frames(Body::from_stream(
        output.map_ok(|chunk| encode_output(&chunk)),
    )))
}

/// A command, and the connection that will carry its frames.
pub(crate) struct ExecRequest(ExecSpec, OnUpgrade);

impl<S: Sync> FromRequest<S> for ExecRequest {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let header = request.headers().get(EXEC_HEADER);
        let spec = header.and_then(|value| serde_json::from_slice(value.as_bytes()).ok());
        let spec = spec.ok_or_else(|| {
            let message = format!("the header {EXEC_HEADER} is missing or invalid");
            Error::new(ErrorKind::InvalidInput, message)
        })?;
        Ok(Self(spec, hyper::upgrade::on(request)))
    }
}

impl Input for ExecRequest {
    fn describe(description: &mut Description<'_>) {
        // OpenAPI allows JSON in a header, but generators of clients do not.
        description.schemas.subschema_for::<ExecSpec>();
        description.add_parameter(json!({
            "name": EXEC_HEADER,
            "in": "header",
            "description": "An `ExecSpec` as JSON.",
            "required": true,
            "schema": { "type": "string" },
        }));
    }
}

pub(crate) async fn exec(
    Target(node): Target,
    Path(path): Path<ContainerPath>,
    ExecRequest(spec, upgrade): ExecRequest,
) -> Result<Upgrade, ApiError> {
    Ok(relay_after(upgrade, node.exec(&path.name, &spec).await?))
}

/// Connects a command to a client as soon as the response has switched its connection to frames.
pub(super) fn relay_after(upgrade: OnUpgrade, exec: Exec) -> Upgrade {
    spawn_boxed(async move {
        match upgrade.await {
            Ok(stream) => {
                let (reader, writer) = tokio::io::split(TokioIo::new(stream));
                relay(exec, reader, writer).await;
            }
            // Dropping `exec` ends the command.
            Err(error) => tracing::debug!(%error, "a client disconnected before its command ran"),
        }
    });
    Upgrade
}

/// Relays both directions until the command ends or the client disconnects.
async fn relay(
    exec: Exec,
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
) {
    let Exec {
        input, mut output, ..
    } = exec;
    let upstream = async {
        let mut input = Some(input);
        while let Ok(Some((kind, payload))) = stdio_frames::read(&mut reader).await {
            let message = match (kind, &payload[..]) {
                (StdioFrameKind::Stdin, []) => {
                    input = None;
                    continue;
                }
                (StdioFrameKind::Stdin, _) => ExecInput::Data(payload),
                (StdioFrameKind::Resize, [a, b, c, d]) => {
                    ExecInput::Resize(u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d]))
                }
                _ => continue,
            };
            if let Some(input) = &input {
                // A command that has closed its input can still write output.
                let _ = input.send(message).await;
            }
        }
    };
    let downstream = async {
        while let Some(message) = output.recv().await {
            let frame = match message {
                ExecOutput::Output(output) => encode_output(&output),
                ExecOutput::Exited(code) => {
                    stdio_frames::encode(StdioFrameKind::Exit, &code.to_be_bytes())
                }
                _ => continue,
            };
            if writer.write_all(&frame).await.is_err() {
                return;
            }
        }
        let _ = writer.shutdown().await;
    };
    tokio::select! {
        () = downstream => {}
        () = upstream => {}
    }
}
