//! Starts child processes of a shim, each from a separate thread that can enter other namespaces.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, mpsc};
use std::thread;

use arpanet_core::runtime::{ContainerSpec, ExecSpec, OutputStream};
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigHandler, Signal, kill, killpg};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{Pid, setsid};
use parking_lot::Mutex;
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

use super::confinement::Confinement;
use super::user::{self, Credentials};
use crate::status::KILLED_EXIT_CODE;

/// A child process. After it was reaped, its id is not used any more.
#[derive(Debug, Clone)]
pub(super) struct ChildProcess(Arc<Mutex<Option<Pid>>>);

impl ChildProcess {
    pub(super) fn pid(&self) -> Option<i32> {
        self.0.lock().map(Pid::as_raw)
    }

    /// Kills the process if it still runs.
    pub(super) fn kill(&self) {
        if let Some(pid) = *self.0.lock() {
            // Fails if it has just exited.
            let _ = kill(pid, Signal::SIGKILL);
        }
    }

    /// Kills the process and all its children that have not left its session.
    pub(super) fn kill_session(&self) {
        if let Some(pid) = *self.0.lock() {
            let _ = killpg(pid, Signal::SIGKILL);
        }
    }
}

/// The reading ends of a child's output streams.
pub(super) type Outputs = Vec<(OutputStream, pipe::Receiver)>;

/// Connects the standard output and the standard error of a command to new pipes.
pub(super) fn pipe_outputs(command: &mut Command) -> io::Result<Outputs> {
    let (stdout_writer, stdout) = pipe::pipe()?;
    let (stderr_writer, stderr) = pipe::pipe()?;
    command.stdout(stdout_writer.into_blocking_fd()?);
    command.stderr(stderr_writer.into_blocking_fd()?);
    Ok(vec![
        (OutputStream::Stdout, stdout),
        (OutputStream::Stderr, stderr),
    ])
}

/// A new child process.
#[derive(Debug)]
pub(super) struct SpawnedChild {
    pub(super) process: ChildProcess,
    /// Receives the exit code when the process was reaped.
    pub(super) exit_code: oneshot::Receiver<i32>,
}

/// Starts a command from a new thread. The thread first calls `enter`, which can change its namespaces.
pub(super) fn spawn(
    mut command: Command,
    enter: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<SpawnedChild> {
    let (start_sender, start_result) = mpsc::channel();
    let (exit_sender, exit_code) = oneshot::channel();
    thread::Builder::new().spawn(move || {
        let mut child = match enter().and_then(|()| command.spawn()) {
            Ok(child) => child,
            Err(error) => {
                let _ = start_sender.send(Err(error));
                return;
            }
        };
        // Closes this process's copies of the child's streams.
        drop(command);
        let pid = Pid::from_raw(child.id().cast_signed());
        let process = ChildProcess(Arc::new(Mutex::new(Some(pid))));
        let _ = start_sender.send(Ok(process.clone()));
        while waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) == Err(Errno::EINTR)
        {
        }
        let mut lock = process.0.lock();
        *lock = None;
        let code = child.wait().map_or(KILLED_EXIT_CODE, shell_exit_code);
        drop(lock);
        let _ = exit_sender.send(code);
    })?;
    let process = start_result
        .recv()
        .map_err(|_| io::Error::other("the thread that starts the process has failed"))??;
    Ok(SpawnedChild { process, exit_code })
}

fn shell_exit_code(status: ExitStatus) -> i32 {
    status
        .code()
        .or_else(|| status.signal().map(|signal| 128 + signal))
        .unwrap_or(KILLED_EXIT_CODE)
}

/// Starts a command in a new user namespace without users, and a network namespace that belongs to it.
///
/// Its processes cannot create further user namespaces, in which they would have all capabilities.
#[expect(
    unsafe_code,
    reason = "only a process with a single thread can create a user namespace, so it happens between fork and exec"
)]
pub(super) fn spawn_in_user_namespace(mut command: Command) -> io::Result<Child> {
    let enter = || {
        unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET)?;
        // The path is short, so this does not allocate. If /proc/sys is read-only, processes of the container can create user
        // namespaces, but their capabilities have no effect on the host.
        let _ = std::fs::write("/proc/sys/user/max_user_namespaces", "0");
        Ok(())
    };
    // SAFETY: the closure makes system calls only, and neither allocates nor locks.
    unsafe { command.pre_exec(enter) };
    command.spawn()
}

/// Returns the user namespace that owns another namespace (NS_GET_USERNS of ioctl_nsfs(2)).
#[expect(unsafe_code, reason = "nix has no function for this request")]
pub(super) fn owning_user_namespace(namespace: &File) -> io::Result<File> {
    const NS_GET_USERNS: libc::Ioctl = 0xb701;
    // SAFETY: the request takes no argument and returns a new descriptor.
    unsafe {
        let owner = Errno::result(libc::ioctl(namespace.as_raw_fd(), NS_GET_USERNS))?;
        Ok(File::from_raw_fd(owner))
    }
}

/// Prepares a command of a container. It runs in a new session, as the container's user. With a terminal, its standard input is its
/// controlling terminal.
#[expect(
    unsafe_code,
    reason = "the standard library has no safe interface for code between fork and exec"
)]
pub(super) fn container_command(
    container: &ContainerSpec,
    spec: &ExecSpec,
    credentials: Credentials,
    confinement: Arc<Confinement>,
) -> io::Result<Command> {
    let terminal = spec.terminal.is_some();
    let environment = user::environment(container, &credentials, &spec.env, terminal);
    let workdir = Path::new(container.workdir.as_deref().unwrap_or("/"));
    let (program, arguments) = spec
        .command
        .split_first()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the command is empty"))?;
    if !workdir.is_dir() {
        let message = format!("there is no directory {}", workdir.display());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .envs(environment)
        .current_dir(workdir);
    let set_up = move || {
        setsid()?;
        for signal in Signal::iterator() {
            // Resets signals that the agent ignores, for example under nohup. This fails for SIGKILL and SIGSTOP.
            // SAFETY: the default action runs no code of this process.
            let _ = unsafe { nix::sys::signal::signal(signal, SigHandler::SigDfl) };
        }
        if terminal {
            // SAFETY: the request takes a number, no pointer.
            Errno::result(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })?;
        }
        for stream in 0..=2 {
            // SAFETY: the three standard streams are open, and stay open.
            let stream = unsafe { BorrowedFd::borrow_raw(stream) };
            confinement.chown_stream(stream, &credentials);
        }
        confinement.enter(&credentials)
    };
    // SAFETY: the closure makes system calls only, and neither allocates nor locks.
    unsafe { command.pre_exec(set_up) };
    Ok(command)
}
