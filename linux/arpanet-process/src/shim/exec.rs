//! The shim's side of `exec`: runs a further command in the container.

use std::io;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{ExecSpec, OutputStream};
use arpanet_core::task::{JoinSetExt, spawn_boxed};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf, pipe};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::child::{self, Outputs, SpawnedChild};
use super::connection::ShimState;
use super::terminal::Terminal;
use super::user;
use crate::wire::{Frame, ShimError, receive, send};

/// After the command's exit, its output is forwarded until none arrived for this time. Processes that it has started can keep the
/// streams open.
const OUTPUT_IDLE_TIMEOUT: Duration = Duration::from_millis(20);

/// A running command with its streams.
pub(super) struct RunningExec {
    child: SpawnedChild,
    input: pipe::Sender,
    outputs: Outputs,
    terminal: Option<Terminal>,
}

/// Starts a command in the container.
pub(super) fn start(spec: &ExecSpec, state: &ShimState) -> Result<RunningExec, ShimError> {
    let credentials = user::resolve_user(&state.spec)?;
    let confinement = Arc::clone(&state.confinement);
    child::container_command(&state.spec, spec, credentials, confinement)
        .and_then(|command| spawn(command, spec, state))
        .map_err(|error| {
            let (_, message) = user::start_failure(&spec.command, &error);
            ShimError::new(ErrorKind::InvalidInput, message)
        })
}

fn spawn(mut command: Command, spec: &ExecSpec, state: &ShimState) -> io::Result<RunningExec> {
    let (input, outputs, terminal) = if let Some(size) = spec.terminal {
        let (terminal, command_end) = Terminal::open(size)?;
        command
            .stdin(command_end.try_clone()?)
            .stdout(command_end.try_clone()?)
            .stderr(command_end);
        let (input, output) = terminal.streams()?;
        (input, vec![(OutputStream::Stdout, output)], Some(terminal))
    } else {
        let (input, command_end) = pipe::pipe()?;
        command.stdin(command_end.into_blocking_fd()?);
        (input, child::pipe_outputs(&mut command)?, None)
    };
    let namespaces = state.namespaces.clone();
    Ok(RunningExec {
        child: child::spawn(command, move || namespaces.enter())?,
        input,
        outputs,
        terminal,
    })
}

impl RunningExec {
    /// Forwards input and output until the command has exited. Kills the command if the agent disconnects.
    pub(super) async fn run(mut self, reader: OwnedReadHalf, writer: OwnedWriteHalf) {
        let (frames, queued_frames) = mpsc::channel(8);
        let (exit_sender, has_exited) = watch::channel(false);
        let mut outputs = JoinSet::new();
        for (stream, output) in self.outputs {
            let (frames, has_exited) = (frames.clone(), has_exited.clone());
            outputs.spawn_boxed(forward_output(output, stream, frames, has_exited));
        }
        let sending = spawn_boxed(send_frames(writer, queued_frames));
        let (input, queued_input) = mpsc::unbounded_channel();
        let has_terminal = self.terminal.is_some();
        let writing_input = write_input(self.input, queued_input, frames.clone(), has_terminal);
        let writing_input = spawn_boxed(writing_input);
        let mut receiving = spawn_boxed(receive_input(reader, input, self.terminal));
        let code = tokio::select! {
            code = &mut self.child.exit_code => code.unwrap_or(crate::status::KILLED_EXIT_CODE),
            _ = &mut receiving => {
                self.child.process.kill_session();
                writing_input.abort();
                let _ = self.child.exit_code.await;
                return;
            }
        };
        receiving.abort();
        writing_input.abort();
        let _ = writing_input.await;
        exit_sender.send_replace(true);
        while outputs.join_next().await.is_some() {}
        // Fails if the agent has disconnected.
        let _ = frames.send(Frame::Exited(code)).await;
        drop(frames);
        let _ = sending.await;
    }
}

/// Receives input from the agent until it disconnects. The queue is unbounded, but the agent never sends more than the window.
async fn receive_input(
    mut reader: OwnedReadHalf,
    input: mpsc::UnboundedSender<Bytes>,
    terminal: Option<Terminal>,
) {
    let mut input = Some(input);
    while let Ok(Some(frame)) = receive(&mut reader).await {
        match (frame, &input) {
            (Frame::Data(bytes), Some(input)) => {
                // Fails only if the command has exited.
                let _ = input.send(bytes);
            }
            (Frame::EndOfInput, _) => input = None,
            (Frame::Resize(columns, rows), _) => {
                if let Some(terminal) = &terminal {
                    // Fails only if the command has exited.
                    let _ = terminal.resize((columns, rows));
                }
            }
            _ => {}
        }
    }
}

/// Writes input to the command, and reports how many bytes it has consumed.
async fn write_input(
    mut stdin: pipe::Sender,
    mut queued_input: mpsc::UnboundedReceiver<Bytes>,
    frames: mpsc::Sender<Frame>,
    has_terminal: bool,
) {
    let mut is_open = true;
    while let Some(bytes) = queued_input.recv().await {
        // If the command has closed its input, the rest is discarded.
        is_open = is_open && stdin.write_all(&bytes).await.is_ok();
        let count = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        if frames.send(Frame::InputConsumed(count)).await.is_err() {
            return;
        }
    }
    if has_terminal && is_open {
        // The character EOT ends the input of a terminal (termios(3)).
        let _ = stdin.write_all(&[4]).await;
    }
}

/// Sends a stream's output to the agent until its end. After the command's exit, stops when no more output arrives.
async fn forward_output(
    mut output: pipe::Receiver,
    stream: OutputStream,
    frames: mpsc::Sender<Frame>,
    mut has_exited: watch::Receiver<bool>,
) {
    let mut bytes = vec![0; 32 << 10];
    loop {
        let exited = *has_exited.borrow();
        let length = if exited {
            match timeout(OUTPUT_IDLE_TIMEOUT, output.read(&mut bytes)).await {
                Ok(Ok(length)) => length,
                _ => return,
            }
        } else {
            tokio::select! {
                read = output.read(&mut bytes) => read.unwrap_or(0),
                _ = has_exited.wait_for(|exited| *exited) => continue,
            }
        };
        if length == 0 {
            return;
        }
        let chunk = Bytes::copy_from_slice(&bytes[..length]);
        let frame = match stream {
            OutputStream::Stderr => Frame::Stderr(chunk),
            _ => Frame::Data(chunk),
        };
        if frames.send(frame).await.is_err() {
            return;
        }
    }
}

async fn send_frames(mut writer: OwnedWriteHalf, mut frames: mpsc::Receiver<Frame>) {
    while let Some(frame) = frames.recv().await {
        if send(&mut writer, &frame).await.is_err() {
            return;
        }
    }
}
