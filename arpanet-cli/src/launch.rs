//! Launches the agent, and waits until its node can be used.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_node::Paths;
use arpanet_node::agent_lock;
use arpanet_node::created_files::CreatedFiles;
use arpanet_node::files::{create_dir, remove_file};
use arpanet_node::start_protocol::{StartRequest, StartupEvent};
use indicatif::ProgressBar;
use tokio::net::UnixListener;

use crate::block_on;
use crate::context::CommandContext;
use crate::log_file::open_log;
use crate::output::{print_message, spinner};
use crate::service::{AgentService, JOURNAL_HINT, UNIT_NAME};

/// Environment variables that the agent inherits. Others can contain secrets of the user.
const INHERITED_VARIABLES: [&str; 6] = ["PATH", "HOME", "LANG", "TZ", "TMPDIR", "RUST_BACKTRACE"];
/// Locales, the dynamic linker, libfaketime (in tests), and arpanet2.
const INHERITED_PREFIXES: [&str; 4] = ["LC_", "LD_", "FAKETIME", "ARPANET"];
/// Inherited only by an agent in the foreground, which systemd can have started.
const SYSTEMD_VARIABLES: [&str; 3] = ["INVOCATION_ID", "JOURNAL_STREAM", "NOTIFY_SOCKET"];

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
    // glibc has up to eight heaps for each core, and each keeps the memory of its largest task.
    command.env("MALLOC_ARENA_MAX", "2");
    Ok(command)
}

/// Replaces this process with an agent in the foreground, which clears its arguments, environment and memory. Returns only after an
/// error.
pub(crate) fn exec_agent(context: &CommandContext, request: &StartRequest) -> Error {
    let exec = || -> std::io::Result<!> {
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
    match agent
        .stdout
        .take()
        .and_then(|events| wait_for_result(events, &spinner))
    {
        Some(Ok(())) => Ok(()),
        Some(Err(error)) => {
            // The agent holds its lock until it has ended.
            let _ = agent.wait();
            created_files.remove(&paths);
            Err(error)
        }
        None => {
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

/// Installs and starts the service, and returns when its node can be used. `operation` is shown meanwhile.
///
/// # Errors
/// The errors of the start. After a failed first start, no files remain. On a member, systemd keeps trying to resume the node.
pub(crate) fn start_as_service(
    context: &CommandContext,
    service: AgentService,
    request: &StartRequest,
    operation: &str,
) -> Result<()> {
    let paths = context.paths();
    let created_files = CreatedFiles::by_launcher(&paths);
    drop(agent_lock::acquire(&paths)?);
    let _start_lock = lock_starts(&paths)?;
    let was_enabled = service.is_enabled();
    let spinner = spinner(operation);
    let start = || {
        // The service may not be allowed to create it.
        create_dir(paths.state_dir(), 0o700)?;
        service.install()?;
        service.stop()?;
        let connection = block_on(connect_to_service(&paths));
        remove_file(&paths.start_socket())?;
        let mut connection = connection?;
        request
            .write(&mut connection)
            .and_then(|()| connection.shutdown(Shutdown::Write))
            .map_err(launch_error)?;
        wait_for_result(connection, &spinner).unwrap_or_else(|| {
            Err(Error::new(
                ErrorKind::Internal,
                "the agent ended before its node was up",
            )
            .with_hint(JOURNAL_HINT))
        })
    };
    let result = start();
    if result.is_err() && !paths.node_file().exists() {
        let undone = if was_enabled {
            service.stop()
        } else {
            service.uninstall()
        };
        if let Err(error) = undone {
            print_message(format!("warning: {}", error.message_with_causes()));
        }
        created_files.remove(&paths);
    }
    result
}

/// Prevents two commands from using the start socket at once.
fn lock_starts(paths: &Paths) -> Result<std::fs::File> {
    let directory = std::fs::File::open(paths.run_dir()).map_err(launch_error)?;
    directory.try_lock().map_err(|_| {
        Error::new(
            ErrorKind::AlreadyExists,
            "another command is starting the agent",
        )
        .with_hint("wait until it has finished")
    })?;
    Ok(directory)
}

/// Starts the service, and accepts the connection of its agent.
async fn connect_to_service(paths: &Paths) -> Result<UnixStream> {
    remove_file(&paths.start_socket())?;
    let listener = UnixListener::bind(paths.start_socket()).map_err(launch_error)?;
    let accept = async {
        loop {
            let (stream, _) = listener.accept().await?;
            // The request contains the password.
            if stream.peer_cred()?.uid() == 0 {
                let stream = stream.into_std()?;
                return stream.set_nonblocking(false).map(|()| stream);
            }
        }
    };
    // The agent reports its readiness to systemd only after it has received the request.
    let start = tokio::process::Command::new("systemctl")
        .args(["start", UNIT_NAME])
        .output();
    tokio::select! {
        stream = accept => stream.map_err(launch_error),
        _ = start => {
            let message = format!("{UNIT_NAME} has not started the command `arpanet2 agent`");
            Err(Error::new(ErrorKind::Unavailable, message).with_hint(JOURNAL_HINT))
        }
    }
}

/// Shows the events of a start, and returns its result. Returns `None` if the agent has ended without one.
fn wait_for_result(events: impl Read, spinner: &ProgressBar) -> Option<Result<()>> {
    let operation = spinner.message();
    let lines = BufReader::new(events).lines();
    let mut events = lines.map_while(|line| serde_json::from_str(&line.ok()?).ok());
    let result = loop {
        match events.next() {
            Some(StartupEvent::Progress(step)) => {
                spinner.set_message(format!("{operation}: {step}"))
            }
            Some(StartupEvent::Warning(warning)) => {
                spinner.suspend(|| print_message(format!("warning: {warning}")))
            }
            Some(StartupEvent::Ready) => break Some(Ok(())),
            Some(StartupEvent::Failed(report)) => break Some(Err(report.into())),
            None => break None,
        }
    };
    spinner.finish_and_clear();
    result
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
