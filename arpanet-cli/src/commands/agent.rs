//! The hidden command `agent`: runs the node of this host.
//!
//! In the background, it writes its log to a file and startup events to standard output, for [`launch`](crate::launch). In the
//! foreground, it writes both to standard error.

use std::io::Write;
use std::process::ExitCode;

use arpanet_core::Result;
use arpanet_node::start_protocol::{StartRequest, StartupEvent};
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::EnvFilter;

use crate::context::CommandContext;
use crate::log_file::BoundedLog;
use crate::output::print_message;

pub(crate) fn run(context: &CommandContext, foreground: bool) -> Result<ExitCode> {
    let _log_guard = start_logging(context, foreground);
    if foreground {
        let request = StartRequest::read(&mut std::io::stdin().lock())?;
        arpanet_node::run(&context.config, request, |event| match event {
            StartupEvent::Ready => print_message("the node is up"),
            StartupEvent::Warning(warning) => print_message(format!("warning: {warning}")),
            StartupEvent::Progress(_) | StartupEvent::Failed(_) => {}
        })?;
        return Ok(ExitCode::SUCCESS);
    }
    // Leaves the terminal of the launcher. Fails if the process already leads a session.
    let _ = nix::unistd::setsid();
    let result = StartRequest::read(&mut std::io::stdin().lock())
        .and_then(|request| arpanet_node::run(&context.config, request, send_to_launcher));
    // The launcher prints the error.
    Ok(result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

fn send_to_launcher(event: StartupEvent) {
    // Fails if the launcher has been interrupted. The agent continues.
    let _ = writeln!(std::io::stdout(), "{}", serde_json::json!(event));
}

/// Starts a thread that writes the log, so that no task waits for a slow disk. Dropping the guard writes the rest.
fn start_logging(context: &CommandContext, foreground: bool) -> WorkerGuard {
    let mut filter = EnvFilter::try_from_env("ARPANET2_LOG").unwrap_or_else(|_| "info".into());
    // The debug log of bollard contains whole requests, with the environment variables of containers.
    if let Ok(directive) = "bollard=info".parse() {
        filter = filter.add_directive(directive);
    }
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        // With a full disk, reporting errors on standard error would fail too, and end the agent.
        .log_internal_errors(false);
    if std::env::var_os("JOURNAL_STREAM").is_some() {
        let (log, guard) = tracing_appender::non_blocking(std::io::stderr());
        // The journal of systemd adds the time.
        subscriber.without_time().with_writer(log).init();
        guard
    } else if foreground {
        let (log, guard) = tracing_appender::non_blocking(std::io::stderr());
        subscriber.with_writer(log).init();
        guard
    } else {
        let log = BoundedLog::new(context.paths().log_file());
        let (log, guard) = tracing_appender::non_blocking(log);
        subscriber.with_writer(log).init();
        guard
    }
}
