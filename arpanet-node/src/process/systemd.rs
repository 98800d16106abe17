//! Calls to systemd and its programs. All of them block.

use std::path::Path;
use std::process::{Command, Stdio};

use arpanet_core::{Error, ErrorKind, Result};
use sd_notify::NotifyState;

/// The unit of the Docker engine.
pub const DOCKER_UNIT: &str = "docker.service";

/// Whether systemd is the init system of the machine with this root directory (see sd_booted(3)).
#[must_use]
pub fn is_running(root: &Path) -> bool {
    root.join("run/systemd/system").is_dir()
}

/// Whether systemd waits for a notification of this process.
#[must_use]
pub fn is_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Reports that the service has started. Does nothing outside of a service.
pub fn notify_ready() {
    notify(NotifyState::Ready);
}

pub(crate) fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "could not notify systemd");
    }
}

/// Whether a unit has started and is still running.
#[must_use]
pub fn is_active(unit: &str) -> bool {
    systemctl(&["is-active", unit]).is_ok()
}

/// Runs `systemctl`.
///
/// # Errors
/// Same as [`run_program`].
pub fn systemctl(arguments: &[&str]) -> Result<String> {
    run_program("systemctl", arguments)
}

/// Runs a program, and returns its trimmed output.
///
/// # Errors
/// [`ErrorKind::Unavailable`], with the program's message as the cause.
pub fn run_program(program: impl AsRef<Path>, arguments: &[&str]) -> Result<String> {
    let program = program.as_ref();
    let failed = || {
        let message = format!("{} {} failed", program.display(), arguments.join(" "));
        Error::new(ErrorKind::Unavailable, message)
    };
    let output = Command::new(program)
        .args(arguments)
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .output()
        .map_err(|source| failed().with_source(source))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false if output.stderr.is_empty() => Err(failed().with_source(output.status.to_string())),
        false => Err(failed().with_source(text(&output.stderr))),
    }
}
