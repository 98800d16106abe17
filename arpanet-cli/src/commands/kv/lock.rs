//! Runs a command while holding a lock.

use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use arpanet_client::NodeClient;
use arpanet_client::kv::LockEvent;
use arpanet_core::kv::Key;
use arpanet_core::{Error, ErrorKind, Result};
use nix::sys::signal::Signal;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::process_tree::ProcessTree;

/// Time between SIGTERM and SIGKILL after the loss of the lock. The agent reports the loss before another client can get the lock.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The lock counts as lost after this time without an event from the agent. See [`LockEvent::Renewed`].
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the exit code of the command.
pub(super) async fn run(client: &NodeClient, key: &Key, command: Vec<String>) -> Result<ExitCode> {
    let mut events = client.kv_lock(key).await?;
    let fencing_token = match events.next().await? {
        Some(LockEvent::Acquired(fencing_token)) => fencing_token,
        Some(LockEvent::Lost(report)) => return Err(report.into()),
        Some(LockEvent::Renewed) | None => return Err(agent_stopped()),
    };
    let mut arguments = command.iter();
    let program = arguments.next().map(String::as_str).unwrap_or_default();
    // The end of this process releases the lock, so the command has to end first.
    let failed =
        |source| Error::new(ErrorKind::Internal, "could not handle signals").with_source(source);
    let mut terminated = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupted = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut hung_up = signal(SignalKind::hangup()).map_err(failed)?;
    // A suspended process could not react to the loss of the lock.
    let _ignored = signal(SignalKind::from_raw(Signal::SIGTSTP as i32)).map_err(failed)?;
    let mut processes = ProcessTree::new()?;
    // In its own process group, the command could not read from the terminal.
    let stdin = if std::io::stdin().is_terminal() {
        Stdio::null()
    } else {
        Stdio::inherit()
    };
    let mut child = Command::new(program)
        .process_group(processes.group())
        .stdin(stdin)
        .args(arguments)
        .env("ARPANET2_FENCING", fencing_token.to_string())
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| {
            let message = format!("could not run the command {program:?}");
            Error::new(ErrorKind::InvalidInput, message).with_source(source)
        })?;
    processes.set_command(child.id());
    let loss = async {
        loop {
            match timeout(RENEWAL_TIMEOUT, events.next()).await {
                Ok(Ok(Some(LockEvent::Lost(report)))) => return Error::from(report),
                Ok(Ok(Some(_))) => {}
                Ok(Ok(None)) => return agent_stopped(),
                Ok(Err(error)) => return error,
                Err(_) => {
                    return Error::new(ErrorKind::Timeout, "the agent did not renew it in time");
                }
            }
        }
    };
    let signal = tokio::select! {
        status = child.wait() => {
            let status = status.map_err(|source| {
                let message = "could not wait for the command";
                Error::new(ErrorKind::Internal, message).with_source(source)
            })?;
            // Shells use the same code for commands that a signal has ended.
            let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
            return Ok(ExitCode::from(u8::try_from(code).unwrap_or(255)));
        }
        error = loss => {
            processes.terminate(TERMINATION_TIMEOUT).await;
            return Err(error.context(format!("the lock {key} was lost, and the command was ended")));
        }
        _ = terminated.recv() => Signal::SIGTERM,
        _ = interrupted.recv() => Signal::SIGINT,
        _ = hung_up.recv() => Signal::SIGHUP,
    };
    processes.terminate(TERMINATION_TIMEOUT).await;
    Ok(ExitCode::from(128 + signal as u8))
}

fn agent_stopped() -> Error {
    Error::new(ErrorKind::Unavailable, "the agent stopped")
}
