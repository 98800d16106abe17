//! Handles one connection of an agent to a shim.

use std::io;
use std::sync::Arc;

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{ContainerSpec, ContainerState, ExecSpec};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};

use super::confinement::Confinement;
use super::exec;
use super::launch::Namespaces;
use super::supervisor::SupervisorCommand;
use crate::status::ContainerStatus;
use crate::wire::{Frame, ShimError, ShimRequest, ShimResponse, receive, send};

/// The state that all connections of a shim share.
#[derive(Debug, Clone)]
pub(super) struct ShimState {
    pub(super) commands: mpsc::Sender<SupervisorCommand>,
    pub(super) status: watch::Receiver<ContainerStatus>,
    /// Counts writes to the log.
    pub(super) log_appends: watch::Receiver<u64>,
    pub(super) namespaces: Namespaces,
    pub(super) confinement: Arc<Confinement>,
    pub(super) spec: Arc<ContainerSpec>,
}

/// Handles the request of a connection. Errors are ignored, because they only mean that the agent has disconnected.
pub(super) async fn handle_connection(stream: UnixStream, state: ShimState) {
    let _ = ShimConnection { stream, state }.serve().await;
}

struct ShimConnection {
    stream: UnixStream,
    state: ShimState,
}

impl ShimConnection {
    async fn serve(mut self) -> io::Result<()> {
        let Some(frame) = receive(&mut self.stream).await? else {
            return Ok(());
        };
        match frame.parse()? {
            ShimRequest::Start => {
                let error = self.start().await.err();
                self.respond(error).await
            }
            ShimRequest::Stop { grace } => {
                if self.container_state() != ContainerState::Created {
                    self.stop_container(SupervisorCommand::Stop(grace)).await;
                }
                self.respond(None).await
            }
            ShimRequest::Kill => {
                self.stop_container(SupervisorCommand::Kill).await;
                self.respond(None).await
            }
            ShimRequest::WatchStatus => self.send_statuses().await,
            ShimRequest::WatchLog => self.send_log_appends().await,
            ShimRequest::Exec(spec) => self.exec(&spec).await,
        }
    }

    fn container_state(&self) -> ContainerState {
        self.state.status.borrow().state
    }

    async fn respond(&mut self, error: Option<ShimError>) -> io::Result<()> {
        let status = self.state.status.borrow().clone();
        let response = Frame::message(&ShimResponse { status, error })?;
        send(&mut self.stream, &response).await
    }

    async fn start(&self) -> Result<(), ShimError> {
        let (sender, result) = oneshot::channel();
        let exited = || ShimError::new(ErrorKind::Unavailable, "the container has exited");
        let command = SupervisorCommand::Start(sender);
        let sent = self.state.commands.send(command).await;
        sent.map_err(|_| exited())?;
        result.await.unwrap_or_else(|_| Err(exited()))
    }

    async fn stop_container(&mut self, command: SupervisorCommand) {
        // The supervisor has stopped if the container has exited.
        let _ = self.state.commands.send(command).await;
        let has_exited = |status: &ContainerStatus| status.exit_code().is_some();
        let _ = self.state.status.wait_for(has_exited).await;
    }

    async fn exec(mut self, spec: &ExecSpec) -> io::Result<()> {
        let exec = if self.container_state() == ContainerState::Running {
            exec::start(spec, &self.state)
        } else {
            let message = "the container is not running";
            Err(ShimError::new(ErrorKind::Unavailable, message))
        };
        match exec {
            Ok(exec) => {
                // If the agent has disconnected, `run` notices it and kills the command.
                let _ = self.respond(None).await;
                let (reader, writer) = self.stream.into_split();
                exec.run(reader, writer).await;
                Ok(())
            }
            Err(error) => self.respond(Some(error)).await,
        }
    }

    async fn send_statuses(mut self) -> io::Result<()> {
        loop {
            let status = self.state.status.borrow_and_update().clone();
            let has_exited = status.exit_code().is_some();
            send(&mut self.stream, &Frame::message(&status)?).await?;
            if has_exited || !wait_for_change(&mut self.stream, &mut self.state.status).await {
                return Ok(());
            }
        }
    }

    async fn send_log_appends(mut self) -> io::Result<()> {
        while wait_for_change(&mut self.stream, &mut self.state.log_appends).await {
            send(&mut self.stream, &Frame::LogAppended).await?;
        }
        // Announces the output that was written at the end.
        send(&mut self.stream, &Frame::LogAppended).await
    }
}

/// Waits for a change. Returns `false` if the agent has disconnected or the supervisor has stopped.
async fn wait_for_change<T>(agent: &mut UnixStream, value: &mut watch::Receiver<T>) -> bool {
    tokio::select! {
        changed = value.changed() => changed.is_ok(),
        _ = agent.read_u8() => false,
    }
}
