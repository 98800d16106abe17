//! The agent's side of `exec`: forwards input and output of a command in a container.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::runtime::{
    ContainerState, Exec, ExecInput, ExecOutput, ExecSpec, Output, OutputStream,
};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{ErrorKind, Result};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use crate::container::ManagedContainer;
use crate::container_manager::RESPONSE_TIMEOUT;
use crate::error::backend_error;
use crate::shim_client;
use crate::wire::{Frame, INPUT_WINDOW_BYTES, ShimRequest, ShimResponse, receive, send};

/// Maximum number of queued messages in each direction.
const QUEUE_LENGTH: usize = 16;

/// Interval for checking whether the caller has dropped the input, after it has dropped the output.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum length of a frame's payload.
const MAX_CHUNK_BYTES: usize = 32 << 10;

pub(crate) async fn exec(container: Arc<ManagedContainer>, spec: ExecSpec) -> Result<Exec> {
    let not_running = || {
        let message = format!("the container {} is not running", container.name);
        backend_error(ErrorKind::Unavailable, message)
    };
    if spec.command.first().is_none_or(String::is_empty) {
        return Err(backend_error(
            ErrorKind::InvalidInput,
            "the command is empty",
        ));
    }
    if container.status().state != ContainerState::Running {
        return Err(not_running());
    }
    let opened = shim_client::request_stream::<ShimResponse>(
        &container.state_dir,
        &ShimRequest::Exec(spec),
        RESPONSE_TIMEOUT,
    )
    .await?;
    let (response, stream) = opened.ok_or_else(not_running)?;
    if let Some(error) = response.error {
        return Err(error.into());
    }
    let (input, commands) = mpsc::channel(QUEUE_LENGTH);
    let (results, output) = mpsc::channel(QUEUE_LENGTH);
    spawn_boxed(forward_streams(
        stream,
        input.downgrade(),
        commands,
        results,
    ));
    Ok(Exec::new(input, output))
}

/// Forwards input and output until the command has exited. If the caller drops both ends, it closes the connection, which kills the
/// command.
async fn forward_streams(
    stream: UnixStream,
    input: mpsc::WeakSender<ExecInput>,
    commands: mpsc::Receiver<ExecInput>,
    results: mpsc::Sender<ExecOutput>,
) {
    let (reader, writer) = stream.into_split();
    let window = Arc::new(Semaphore::new(INPUT_WINDOW_BYTES));
    let output = results.clone();
    // This task keeps the connection open after the end of the input, while output can still follow.
    let writing = spawn_boxed(forward_input(writer, commands, Arc::clone(&window)));
    let mut reading = spawn_boxed(forward_output(reader, results, window));
    let abandoned = async {
        output.closed().await;
        while input.strong_count() > 0 {
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = &mut reading => {}
        () = abandoned => reading.abort(),
    }
    writing.abort();
}

/// Sends the caller's input to the shim. Returns the writer to keep the connection open.
async fn forward_input(
    mut writer: OwnedWriteHalf,
    mut commands: mpsc::Receiver<ExecInput>,
    window: Arc<Semaphore>,
) -> Option<OwnedWriteHalf> {
    while let Some(command) = commands.recv().await {
        match command {
            ExecInput::Data(bytes) => {
                let mut remaining = bytes;
                while !remaining.is_empty() {
                    let chunk = remaining.split_to(remaining.len().min(MAX_CHUNK_BYTES));
                    // The shim grants permits when the command has consumed input.
                    let permits = u32::try_from(chunk.len()).ok()?;
                    window.acquire_many(permits).await.ok()?.forget();
                    send(&mut writer, &Frame::Data(chunk)).await.ok()?;
                }
            }
            ExecInput::Resize(columns, rows) => {
                send(&mut writer, &Frame::Resize(columns, rows))
                    .await
                    .ok()?;
            }
            _ => {}
        }
    }
    send(&mut writer, &Frame::EndOfInput).await.ok()?;
    Some(writer)
}

/// Forwards frames of the shim to the caller, until the command has exited.
async fn forward_output(
    mut reader: OwnedReadHalf,
    results: mpsc::Sender<ExecOutput>,
    window: Arc<Semaphore>,
) {
    let output = |stream, bytes| ExecOutput::Output(Output::new(stream, bytes));
    while let Ok(Some(frame)) = receive(&mut reader).await {
        let result = match frame {
            Frame::Data(bytes) => output(OutputStream::Stdout, bytes),
            Frame::Stderr(bytes) => output(OutputStream::Stderr, bytes),
            Frame::InputConsumed(count) => {
                window.add_permits(count as usize);
                continue;
            }
            Frame::Exited(code) => {
                let _ = results.send(ExecOutput::Exited(code)).await;
                return;
            }
            _ => return,
        };
        // If the caller has dropped the output, the command can still receive input.

        let _ = results.send(result).await;
    }
}
