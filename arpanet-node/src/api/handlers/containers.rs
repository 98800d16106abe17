//! Containers of the node, their logs, and commands in them.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use arpanet_client::stdio_frames::{self, StdioFrameKind};
use arpanet_client::{DRAINED_REASON, EXEC_HEADER, ListedContainer, LogQuery, UPGRADE_PROTOCOL};
use arpanet_core::health::ContainerHealth;
use arpanet_core::runtime::{
    Container, ContainerSpec, ContainerState, Exec, ExecInput, ExecOutput, ExecSpec, LogOptions,
    NetRequest, Output, OutputStream,
};
use arpanet_core::{Cluster, ContainerName, Error, ErrorKind};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::api::error::{ApiError, ApiResult};

pub(crate) async fn list(State(cluster): State<Cluster>) -> ApiResult<Vec<ListedContainer>> {
    let mut containers = cluster.runtime()?.list().await?;
    let mut health = cluster.health();
    let is_drained = cluster.is_drained(cluster.local_node());
    for container in &mut containers {
        let has_service =
            container.state == ContainerState::Running && container.spec.service.is_some();
        let checked = health.get(&container.name);
        if is_drained && checked.map_or(has_service, ContainerHealth::is_passing) {
            let why = DRAINED_REASON.to_owned();
            health.insert(container.name.clone(), ContainerHealth::Failing { why });
        }
        let lost = cluster.lost_addresses(container);
        container.problems.extend(lost.iter().map(|winner| {
            format!(
                "lost its address to {} on node {}",
                winner.container, winner.node
            )
        }));
        let address_problems = cluster.address_problems(container);
        container.problems.extend(address_problems);
        // The specification has the addresses of the start, without later changes.
        container.spec.nets = Cluster::container_addresses(container)
            .into_iter()
            .filter(|addr| lost.iter().all(|winner| winner.addr.ip() != addr.ip()))
            .map(NetRequest::Addr)
            .collect();
        // Values of environment variables can be secrets.
        container.spec.env.0.values_mut().for_each(String::clear);
    }
    let containers = containers.into_iter().map(|container| ListedContainer {
        combined_health: health.remove(&container.name),
        privileged_addresses: cluster.privileged_addresses(&container),
        container,
    });
    Ok(Json(containers.collect()))
}

pub(crate) async fn run(
    State(cluster): State<Cluster>,
    Json(spec): Json<ContainerSpec>,
) -> ApiResult<Container> {
    Ok(Json(cluster.run(&spec).await?))
}

pub(crate) async fn remove(
    State(cluster): State<Cluster>,
    Path(name): Path<ContainerName>,
) -> ApiResult<()> {
    let inspected = cluster.runtime()?.inspect(&name).await;
    // Other errors mean that its settings are unreadable. Such a container can still be removed.
    if let Err(error) = inspected
        && error.kind() == ErrorKind::NotFound
    {
        return Err(error.into());
    }
    cluster.remove(&name).await?;
    Ok(Json(()))
}

pub(crate) async fn stop(
    State(cluster): State<Cluster>,
    Path(name): Path<ContainerName>,
) -> ApiResult<i32> {
    Ok(Json(cluster.stop_container(&name).await?))
}

fn encode_output(output: &Output) -> Bytes {
    let kind = match output.stream {
        OutputStream::Stderr => StdioFrameKind::Stderr,
        _ => StdioFrameKind::Stdout,
    };
    stdio_frames::encode(kind, &output.bytes)
}

pub(crate) async fn logs(
    State(cluster): State<Cluster>,
    Path(name): Path<ContainerName>,
    Query(query): Query<LogQuery>,
) -> Result<Response, ApiError> {
    let mut options = LogOptions::all();
    options.tail = query.tail;
    options.follow = query.follow;
    options.since = query
        .since
        .and_then(|seconds| SystemTime::now().checked_sub(Duration::from_secs(seconds)));
    let output = cluster.runtime()?.logs(&name, options).await?;
    let frames = stream::unfold(output, async |mut output| {
        let chunk = output.recv().await?;
        Some((Ok::<_, Infallible>(encode_output(&chunk)), output))
    });
    Ok(Body::from_stream(Box::pin(frames)).into_response())
}

pub(crate) async fn exec(
    State(cluster): State<Cluster>,
    Path(name): Path<ContainerName>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let spec: ExecSpec = request
        .headers()
        .get(EXEC_HEADER)
        .and_then(|value| serde_json::from_slice(value.as_bytes()).ok())
        .ok_or_else(|| {
            Error::new(
                ErrorKind::InvalidInput,
                format!("the header {EXEC_HEADER} is missing or invalid"),
            )
        })?;
    let exec = cluster.runtime()?.exec(&name, &spec).await?;
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        match upgrade.await {
            Ok(stream) => {
                let (reader, writer) = tokio::io::split(TokioIo::new(stream));
                relay(exec, reader, writer).await;
            }
            // Dropping `exec` ends the command.
            Err(error) => tracing::debug!(%error, "a client disconnected before its command ran"),
        }
    });
    let headers = [
        (header::CONNECTION, "upgrade"),
        (header::UPGRADE, UPGRADE_PROTOCOL),
    ];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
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
