//! Starts host supervisors.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::process::ProcessIdentity;

use crate::config::LabConfig;
use crate::error::file_error;

/// The variable that points into the machine's `/run` after a login. Hosts and engines have their own `/run`, so `docker exec` would fail there.
pub(crate) const LOGIN_RUNTIME_DIR: &str = "XDG_RUNTIME_DIR";

/// Prepares the command line of a host supervisor.
pub(crate) fn supervisor_command(config: &LabConfig, mode: &str) -> Command {
    let mut command = Command::new(&config.supervisor.program);
    command.args(&config.supervisor.args).arg(mode);
    command.env_remove(LOGIN_RUNTIME_DIR);
    command
}

/// Starts a host supervisor, waits until it is ready, and returns the process that keeps the namespaces open.
pub(crate) fn start_supervisor(mut command: Command) -> Result<ProcessIdentity> {
    let failed = |message: String| Error::new(ErrorKind::Internal, message).operation("lab");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|source| {
            failed(format!(
                "cannot start {}",
                command.get_program().to_string_lossy()
            ))
            .with_source(source)
        })?;
    match wait_until_ready(&mut child) {
        Some(process) => Ok(process),
        None => {
            // It has exited, or its output was invalid.
            let _ = child.kill();
            let output = child.wait_with_output();
            let reason = output.map_or_else(
                |error| error.to_string(),
                |output| String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            );
            let error = failed(format!("cannot create a lab host: {reason}"));
            Err(if nix::unistd::geteuid().is_root() {
                error
            } else {
                error.with_hint("a lab needs root: use sudo")
            })
        }
    }
}

/// Reads the process id that the supervisor prints, and the line `ready` of that process. They can arrive in any order.
fn wait_until_ready(child: &mut Child) -> Option<ProcessIdentity> {
    let mut lines = BufReader::new(child.stdout.take()?).lines();
    let output = [lines.next()?.ok()?, lines.next()?.ok()?];
    let pid = output.iter().find_map(|line| line.trim().parse().ok())?;
    output.iter().find(|line| line.trim() == "ready")?;
    ProcessIdentity::from_pid(pid)
}

/// Creates the directories of a host's disk.
pub(crate) fn create_disk_dirs(disk: &Path) -> Result<()> {
    for part in ["etc", "etc-work", "lib", "lib-work", "docker"] {
        std::fs::create_dir_all(disk.join(part)).map_err(file_error("create", disk))?;
    }
    Ok(())
}
