//! Launches the agent, and waits until its node can be used.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_node::agent_lock;
use arpanet_node::created_files::CreatedFiles;
use arpanet_node::files::create_dir;
use arpanet_node::start_protocol::{StartRequest, StartupEvent};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::context::CommandContext;
use crate::log_file::open_log;
use crate::output::{print_message, spinner};
use crate::systemd_unit;

/// Environment variables that the agent inherits. Others can contain secrets of the user.
const INHERITED_VARIABLES: [&str; 6] = ["PATH", "HOME", "LANG", "TZ", "TMPDIR", "RUST_BACKTRACE"];
/// Locales, the dynamic linker, libfaketime (in tests), and arpanet2.
const INHERITED_PREFIXES: [&str; 4] = ["LC_", "LD_", "FAKETIME", "ARPANET"];
/// Inherited only by an agent in the foreground, which systemd can have started.
const SYSTEMD_VARIABLES: [&str; 2] = ["JOURNAL_STREAM", "NOTIFY_SOCKET"];

fn is_inherited(variable: &OsStr) -> bool {
    variable.to_str().is_some_and(|name| {
        let is_listed = INHERITED_VARIABLES.contains(&name)
            || INHERITED_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix));
        is_listed && !name.contains("PASSWORD")
    })
}

fn agent_command(context: &CommandContext) -> std::io::Result<Command> {
    let paths = context.paths();
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("agent")
        .arg("--state-dir")
        .arg(paths.state_dir())
        .arg("--run-dir")
        .arg(paths.run_dir());
    if let Some(config) = &context.global.config {
        command.arg("--config").arg(config);
    }
    command
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| is_inherited(name)));
    Ok(command)
}

/// Replaces this process with an agent in the foreground, which clears its arguments, environment and memory. Returns only after an
/// error.
pub(crate) fn exec_agent(context: &CommandContext, request: &StartRequest) -> Error {
    let exec = || -> std::io::Result<Infallible> {
        let (reader, mut writer) = std::io::pipe()?;
        request.write(&mut writer)?;
        drop(writer);
        let systemd = SYSTEMD_VARIABLES
            .iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        let mut agent = agent_command(context)?;
        agent.arg("--foreground").envs(systemd).stdin(reader);
        agent.args(context.global.json.then_some("--json"));
        Err(agent.exec())
    };
    let Err(source) = exec();
    launch_error(source)
}

fn launch_error(source: std::io::Error) -> Error {
    Error::new(ErrorKind::Internal, "could not start the agent").with_source(source)
}

/// Starts an agent in the background and returns when its node can be used. `operation` is shown meanwhile.
///
/// # Errors
/// The errors of the start. After a failed first start, no files remain.
pub(crate) fn start_in_background(
    context: &CommandContext,
    request: &StartRequest,
    operation: &str,
) -> Result<()> {
    let paths = context.paths();
    let created_files = CreatedFiles::by_launcher(&paths);
    // Fails early if an agent is running. The new agent acquires the lock itself.
    drop(agent_lock::acquire(&paths)?);
    create_dir(paths.state_dir(), 0o700)?;
    let log = open_log(&paths.log_file()).map_err(launch_error)?;
    let mut agent = agent_command(context)
        .map_err(launch_error)?
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .map_err(launch_error)?;
    let spinner = spinner(operation);
    // If the agent has already failed, its events contain the reason.
    let sent = agent
        .stdin
        .take()
        .map_or(Ok(()), |mut stdin| request.write(&mut stdin));
    let mut line = String::new();
    let mut warnings = Vec::new();
    if let Some(stdout) = agent.stdout.take() {
        let mut events = BufReader::new(stdout);
        while events.read_line(&mut line).map_err(launch_error)? > 0 {
            match serde_json::from_str(&line) {
                Ok(StartupEvent::Progress(step)) => {
                    spinner.set_message(format!("{operation}: {step}"));
                }
                Ok(StartupEvent::Warning(warning)) => warnings.push(warning),
                _ => break,
            }
            line.clear();
        }
    }
    spinner.finish_and_clear();
    for warning in warnings {
        print_message(format!("warning: {warning}"));
    }
    match serde_json::from_str(&line) {
        Ok(StartupEvent::Ready) if systemd_unit::manages_agent(context, Path::new("/")) => {
            hand_over_to_systemd(agent)
        }
        Ok(StartupEvent::Ready) => Ok(()),
        Ok(StartupEvent::Failed(report)) => {
            // The agent holds its lock until it has ended.
            let _ = agent.wait();
            created_files.remove(&paths);
            Err(report.into())
        }
        Ok(StartupEvent::Progress(_) | StartupEvent::Warning(_)) | Err(_) => {
            let status = agent
                .wait()
                .map_or_else(|error| error.to_string(), |status| status.to_string());
            let message = format!("the agent ended before its node was up: {status}");
            let error = Error::new(ErrorKind::Internal, message)
                .with_hint(format!("see its log: {}", paths.log_file().display()));
            Err(match sent {
                Ok(()) => error,
                Err(source) => error.with_source(source),
            })
        }
    }
}

/// Ends the agent without leaving the cluster, and lets systemd start one that resumes the node.
fn hand_over_to_systemd(mut agent: Child) -> Result<()> {
    let stopped = i32::try_from(agent.id())
        .map_err(std::io::Error::other)
        .and_then(|pid| kill(Pid::from_raw(pid), Signal::SIGTERM).map_err(std::io::Error::from))
        .and_then(|()| agent.wait());
    stopped.map_err(|source| {
        let message = "could not hand the agent over to systemd";
        Error::new(ErrorKind::Internal, message).with_source(source)
    })?;
    systemd_unit::systemctl(&["start", systemd_unit::UNIT_NAME])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_no_secrets_to_the_agent() {
        for name in [
            "PATH",
            "LC_ALL",
            "LD_PRELOAD",
            "FAKETIME_NO_CACHE",
            "ARPANET2_LOG",
        ] {
            assert!(is_inherited(name.as_ref()), "{name}");
        }
        for name in [
            "ARPANET2_PASSWORD",
            "ARPANET2_WEAVE_PASSWORD",
            "AWS_SECRET_ACCESS_KEY",
            "SSH_AUTH_SOCK",
            "PATHS",
        ] {
            assert!(!is_inherited(name.as_ref()), "{name}");
        }
    }
}
