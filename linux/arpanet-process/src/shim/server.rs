//! The main process of a shim: starts the container and accepts connections of agents.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::runtime::ContainerState;
use arpanet_core::task::{JoinSetExt, spawn_boxed};
use arpanet_core::{ErrorKind, Result};
use nix::unistd::{chdir, close, dup2_stdout, setsid};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::connection::{self, ShimState};
use super::launch;
use super::supervisor::{Supervisor, copy_to_log};
use crate::error::{backend_error, file_error, io_error};
use crate::log_file::LogFileWriter;
use crate::state_dir::StateDir;
use crate::wire::ShimError;

/// Maximum time for the last responses before the shim exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn run(
    state_dir: &StateDir,
    id: &str,
    log_limit: u64,
    shim_args: &[OsString],
) -> Result<()> {
    close_inherited_descriptors();
    // Fails only if this process already leads a process group, and then it has left the agent's group.
    let _ = setsid();
    let report_error = |error: &_| report_startup(&Err(ShimError::from(error)));
    // Releasing the lock allows the next shim of this container to start.
    let _lock = state_dir.lock_as_shim().inspect_err(report_error)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| io_error("cannot start the runtime of the shim", error))
        .inspect_err(report_error)?;
    runtime.block_on(async {
        let started = start(state_dir, id, log_limit, shim_args).await;
        let (supervisor, listener, state) = started.inspect_err(report_error)?;
        report_startup(&Ok(()));
        let accepting = spawn_boxed(accept_connections(listener, state));
        supervisor.run().await;
        // The supervisor's end stops new connections. Existing ones can still receive the last status.
        if let Ok(mut connections) = accepting.await {
            let finished = async { while connections.join_next().await.is_some() {} };
            let _ = timeout(SHUTDOWN_TIMEOUT, finished).await;
        }
        Ok(())
    })
}

/// Closes descriptors that the agent has inherited, such as a service manager's sockets. Otherwise, each container would keep them open
/// after the agent's exit.
fn close_inherited_descriptors() {
    let parse_fd = |file: io::Result<fs::DirEntry>| file.ok()?.file_name().to_str()?.parse().ok();
    let Ok(files) = fs::read_dir("/proc/self/fd") else {
        return;
    };
    let fds: Vec<RawFd> = files.filter_map(parse_fd).collect();
    for fd in fds.into_iter().filter(|fd| *fd > 2) {
        // Fails for the descriptor that listed the directory.
        let _ = close(fd);
    }
}

/// Creates the container's namespaces and the shim's socket.
async fn start(
    state_dir: &StateDir,
    id: &str,
    log_limit: u64,
    shim_args: &[OsString],
) -> Result<(Supervisor, UnixListener, ShimState)> {
    chdir("/").map_err(|error| io_error("cannot change to the root directory", error))?;
    let spec_file = state_dir.read_spec_file()?;
    if spec_file.id != id {
        let message = "the container was removed and another one was created with its name";
        return Err(backend_error(ErrorKind::Conflict, message));
    }
    let log = LogFileWriter::open(&state_dir.log_path(), log_limit)
        .map_err(|error| file_error("cannot be opened", &state_dir.log_path(), error))?;
    let (init, outputs) = launch::launch_init(state_dir, spec_file.id_map(), shim_args).await?;
    let previous = state_dir.read_status()?;
    let status = previous.next(ContainerState::Created, Some(init.identity.clone()));
    state_dir.write_status(&status)?;
    let listener = state_dir.listen()?;
    let (command_sender, commands) = mpsc::channel(16);
    let (status_sender, status) = watch::channel(status);
    let (log_append_sender, log_appends) = watch::channel(0);
    let state = ShimState {
        commands: command_sender,
        status,
        log_appends,
        namespaces: init.namespaces.clone(),
        confinement: Arc::clone(&init.confinement),
        spec: Arc::new(spec_file.spec.clone()),
    };
    let supervisor = Supervisor::new(
        state_dir.clone(),
        spec_file.spec.restart,
        init,
        status_sender,
        commands,
        copy_to_log(outputs, log, log_append_sender),
    );
    Ok((supervisor, listener, state))
}

/// Reports to the agent whether the shim has started, and closes the standard output.
fn report_startup(result: &std::result::Result<(), ShimError>) {
    let written = serde_json::to_vec(result)
        .map_err(io::Error::from)
        .and_then(|line| {
            let mut stdout = io::stdout().lock();
            stdout.write_all(&line)?;
            stdout.flush()?;
            Ok(dup2_stdout(File::open("/dev/null")?)?)
        });
    if let Err(error) = written {
        // The agent has exited. The next one finds the shim by its socket.
        let _ = writeln!(io::stderr(), "cannot report to the agent: {error}");
    }
}

/// Accepts connections until the supervisor has stopped, and returns those that are still open.
async fn accept_connections(listener: UnixListener, state: ShimState) -> JoinSet<()> {
    let mut connections = JoinSet::new();
    let mut status = state.status.clone();
    loop {
        // The condition is never true, so this waits until the supervisor drops the sender.
        let stopped = async { drop(status.wait_for(|_| false).await) };
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    connections.spawn_boxed(connection::handle_connection(stream, state.clone()));
                }
                Err(error) => {
                    let _ = writeln!(io::stderr(), "cannot accept an agent: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
            Some(_) = connections.join_next() => {}
            () = stopped => return connections,
        }
    }
}
