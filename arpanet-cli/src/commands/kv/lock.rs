//! Runs a command while holding a lock.

use std::io::IsTerminal;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use arpanet_client::NodeClient;
use arpanet_client::kv::LockEvent;
use arpanet_core::kv::Key;
use arpanet_core::{Error, ErrorKind, Result};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

/// Time between SIGTERM and SIGKILL after the loss of the lock. The agent reports the loss before another client can get the lock.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the exit code of the command.
pub(super) async fn run(client: &NodeClient, key: &Key, command: Vec<String>) -> Result<ExitCode> {
    let mut events = client.kv_lock(key).await?;
    let fencing_token = match events.next().await? {
        Some(LockEvent::Acquired(fencing_token)) => fencing_token,
        Some(LockEvent::Lost(report)) => return Err(report.into()),
        None => return Err(agent_stopped()),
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
    let group = ProcessGroup::new()?;
    // In its own process group, the command could not read from the terminal.
    let stdin = if std::io::stdin().is_terminal() {
        Stdio::null()
    } else {
        Stdio::inherit()
    };
    let mut child = Command::new(program)
        .process_group(group.id().as_raw())
        .stdin(stdin)
        .args(arguments)
        .env("ARPANET2_FENCING", fencing_token.to_string())
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| {
            let message = format!("could not run the command {program:?}");
            Error::new(ErrorKind::InvalidInput, message).with_source(source)
        })?;
    let loss = async {
        loop {
            match events.next().await {
                Ok(Some(LockEvent::Lost(report))) => return Error::from(report),
                Ok(Some(LockEvent::Acquired(_))) => {}
                Ok(None) => return agent_stopped(),
                Err(error) => return error,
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
            group.terminate(&mut child).await;
            return Err(error.context(format!("the lock {key} was lost, and the command was ended")));
        }
        _ = terminated.recv() => Signal::SIGTERM,
        _ = interrupted.recv() => Signal::SIGINT,
        _ = hung_up.recv() => Signal::SIGHUP,
    };
    group.terminate(&mut child).await;
    Ok(ExitCode::from(128 + signal as u8))
}

fn agent_stopped() -> Error {
    Error::new(ErrorKind::Unavailable, "the agent stopped")
}

/// A process group that is killed when it is dropped, or when this process dies.
struct ProcessGroup {
    /// The leader. It kills the group when its standard input is closed.
    watchdog: std::process::Child,
}

impl ProcessGroup {
    fn new() -> Result<Self> {
        let watchdog = std::process::Command::new("/bin/sh")
            .args(["-c", "trap '' HUP INT TERM; read line; kill -KILL 0"])
            .process_group(0)
            .stdin(Stdio::piped())
            .spawn()
            .map_err(|source| {
                Error::new(ErrorKind::Internal, "could not run /bin/sh").with_source(source)
            })?;
        Ok(Self { watchdog })
    }

    fn id(&self) -> Pid {
        Pid::from_raw(self.watchdog.id().cast_signed())
    }

    /// Gives the command time to end before the group is killed.
    async fn terminate(self, child: &mut Child) {
        let _ = killpg(self.id(), Signal::SIGTERM);
        let _ = tokio::time::timeout(TERMINATION_TIMEOUT, child.wait()).await;
        drop(self);
        let _ = child.kill().await;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = killpg(self.id(), Signal::SIGKILL);
        let _ = self.watchdog.wait();
    }
}
