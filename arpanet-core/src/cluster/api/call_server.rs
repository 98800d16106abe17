//! Executes the calls of other nodes.

use std::io;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::cluster::handle::Cluster;
use crate::cluster::remote::{CallStream, Frame, PullMessage, Reply, Request};
use crate::cluster::traffic::ContainerStatus;
use crate::runtime::{
    Container, ContainerSpec, Exec, ExecInput, ExecOutput, LogOptions, Output, Pull,
};
use crate::watch::Watch;
use crate::{ContainerName, Error, ErrorKind, Result};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for the caller to read the last frames. Closing a connection with unread input would discard them.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

const RUN_POLL_INTERVAL: Duration = Duration::from_millis(20);

enum Response {
    /// A value as JSON.
    Value(Vec<u8>),
    Containers(Watch<ContainerName, Container>),
    Statuses(Watch<ContainerName, ContainerStatus>),
    Logs(mpsc::Receiver<Output>),
    Pull(Pull),
    Exec(Exec),
}

impl Cluster {
    /// Serves one call of another node on a connection of its [`CallTransport`](crate::cluster::CallTransport).
    ///
    /// The caller must have been authenticated. The call is cancelled if the connection is closed or this future is dropped.
    ///
    /// # Errors
    /// Those of the connection. Errors of the call are sent to the caller.
    pub async fn serve_call(self, stream: impl CallStream) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let request = timeout(REQUEST_TIMEOUT, Frame::read(&mut reader)).await??;
        let response = tokio::select! {
            biased;
            () = wait_until_closed(&mut reader) => return Ok(()),
            response = self.respond(request) => response,
        };
        // A stream must not keep the node alive.
        drop(self);
        let reply = match &response {
            Ok(Response::Value(json)) => [b"{\"Ok\":", &json[..], b"}"].concat(),
            _ => serde_json::to_vec(&Reply::Ok(()))?,
        };
        match response {
            Err(error) => send(&mut writer, &Reply::<()>::Err(error.into())).await?,
            Ok(response) => {
                Frame::Json(reply.into()).write(&mut writer).await?;
                send_stream(response, &mut reader, &mut writer).await?;
            }
        }
        writer.shutdown().await?;
        Ok(timeout(CLOSE_TIMEOUT, wait_until_closed(&mut reader)).await?)
    }

    async fn respond(&self, request: Frame) -> Result<Response> {
        let request = request.decode().map_err(|source| {
            let message = format!("node {} does not understand the request", self.node().addr);
            Error::new(ErrorKind::Incompatible, message)
                .with_hint("install the same version of arpanet2 on both nodes")
                .with_source(source)
        })?;
        if self.node().view().shared.check_is_open().is_err() {
            // Waits for the end of a start.
            drop(self.node().lifecycle.lock().await);
            self.node().view().shared.check_is_open()?;
        }
        Ok(match request {
            Request::Watch => Response::Containers(self.runtime()?.watch().await?),
            Request::WatchStatuses => Response::Statuses(self.watch_containers().await?),
            Request::Pull(request) => Response::Pull(self.runtime()?.pull(&request).await?),
            Request::Exec(name, spec) => Response::Exec(self.runtime()?.exec(&name, &spec).await?),
            Request::Logs {
                name,
                tail,
                follow,
                since,
            } => {
                let options = LogOptions {
                    tail,
                    follow,
                    since,
                };
                Response::Logs(self.runtime()?.logs(&name, options).await?)
            }
            request => Response::Value(self.execute(request).await?),
        })
    }

    /// Executes a request without a stream, and returns its result as JSON.
    pub(super) async fn execute(&self, request: Request) -> Result<Vec<u8>> {
        match request {
            Request::Run(spec) => to_json(self.run_once(&spec).await),
            Request::Create(spec) => to_json(self.runtime()?.create(&spec).await),
            Request::Start(name) => to_json(self.start_container(&name).await),
            Request::Stop(name) => to_json(self.stop_container(&name).await),
            Request::Remove(name) => to_json(self.remove(&name).await),
            Request::Drain(name) => to_json(self.drain_container(&name).await),
            Request::Inspect(name) => to_json(self.runtime()?.inspect(&name).await),
            Request::Status(name) => {
                let container = self.runtime()?.inspect(&name).await;
                to_json(container.map(|container| self.status_of(container)))
            }
            Request::List => to_json(self.runtime()?.list().await),
            Request::Statuses => to_json(self.containers().await),
            Request::Attach(name, net) => to_json(self.attach(&name, net).await),
            Request::Detach(name, ip) => to_json(self.detach(&name, ip).await),
            Request::SetLabel(name, label, value) => {
                to_json(self.runtime()?.set_label(&name, &label, value).await)
            }
            Request::SetResolver(name, resolver) => {
                to_json(self.runtime()?.set_resolver(&name, resolver).await)
            }
            Request::BridgeAddress => to_json(self.runtime()?.bridge_address().await),
            Request::UpdateNodeLabels(changes) => to_json(self.update_local_labels(changes).await),
            Request::RelayedNodes => to_json(self.relayed_nodes().await),
            Request::DisconnectedNodes => to_json(self.disconnected_nodes().await),
            _ => Err(Error::new(ErrorKind::Internal, "this request has a stream")),
        }
    }

    /// Waits for a running call with the same name, which can be one whose connection was lost.
    async fn run_once(&self, spec: &ContainerSpec) -> Result<Container> {
        let is_starting = |name| self.node().view().creations.is_starting(name);
        while spec.name.as_ref().is_some_and(is_starting) {
            sleep(RUN_POLL_INTERVAL).await;
        }
        self.run(spec).await
    }
}

fn to_json(result: Result<impl Serialize>) -> Result<Vec<u8>> {
    serde_json::to_vec(&result?).map_err(|source| {
        Error::new(ErrorKind::Internal, "a result cannot be encoded").with_source(source)
    })
}

async fn send(writer: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    Frame::json(message)?.write(writer).await
}

async fn wait_until_closed(reader: &mut (impl AsyncRead + Unpin)) {
    let _ = tokio::io::copy(reader, &mut tokio::io::sink()).await;
}

/// Sends what follows the reply, until it is complete or the caller disconnects.
async fn send_stream(
    response: Response,
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    if let Response::Exec(exec) = response {
        return serve_exec(exec, reader, writer).await;
    }
    let items = async {
        match response {
            Response::Value(_) | Response::Exec(_) => Ok(()),
            Response::Containers(watch) => send_changes(watch, writer).await,
            Response::Statuses(watch) => send_changes(watch, writer).await,
            Response::Logs(mut output) => {
                while let Some(chunk) = output.recv().await {
                    Frame::Output(chunk).write(writer).await?;
                }
                Frame::End.write(writer).await
            }
            Response::Pull(mut pull) => {
                while let Some(progress) = pull.next().await {
                    send(writer, &PullMessage::Layer(progress)).await?;
                }
                let result = pull.finish().await.map_err(Into::into);
                send(writer, &PullMessage::Result(result)).await
            }
        }
    };
    tokio::select! {
        result = items => result,
        () = wait_until_closed(reader) => Ok(()),
    }
}

async fn send_changes<V: Clone + Serialize>(
    mut watch: Watch<ContainerName, V>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    while let Some(change) = watch.next().await {
        send(writer, &change).await?;
    }
    Ok(())
}

async fn serve_exec(
    Exec { input, mut output }: Exec,
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let receive = async {
        loop {
            let message = match Frame::read(reader).await? {
                Frame::End => break,
                Frame::Input(bytes) => ExecInput::Data(bytes),
                frame => {
                    let (columns, rows) = frame.decode()?;
                    ExecInput::Resize(columns, rows)
                }
            };
            // A command that has closed its input can still write output.
            let _ = input.send(message).await;
        }
        drop(input);
        wait_until_closed(reader).await;
        Ok(())
    };
    let forward = async {
        while let Some(message) = output.recv().await {
            match message {
                ExecOutput::Output(chunk) => Frame::Output(chunk).write(writer).await?,
                ExecOutput::Exited(code) => return send(writer, &code).await,
            }
        }
        Ok(())
    };
    tokio::select! {
        result = forward => result,
        result = receive => result,
    }
}
