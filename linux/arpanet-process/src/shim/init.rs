//! The init process of a container: creates the mounts, starts the command, and reaps processes.
//!
//! It exits when the shim closes the control connection, and the kernel then kills all processes of the container. Therefore no process
//! survives if the shim is killed.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::runtime::{ContainerSpec, ExecSpec};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, dup2_stdin};

use super::confinement::Confinement;
use super::init_protocol::{InitCommand, InitEvent};
use super::{child, user};
use crate::error::io_error;
use crate::id_map::IdMap;
use crate::mounts::{self, EtcMounts};
use crate::state_dir::StateDir;
use crate::wire::ShimError;

/// Interval of [`EtcMounts::restore`] in milliseconds, if the kernel cannot report changes.
const RESTORE_INTERVAL_MS: u16 = 2_000;

/// As a process id, this means all processes of the container except for the calling one.
const ALL_PROCESSES: Pid = Pid::from_raw(-1);

pub(super) fn run(state_dir: &StateDir) -> Result<()> {
    let control = take_control_connection()
        .map_err(|error| io_error("the control connection is missing", error))?;
    let result = match InitProcess::set_up(state_dir, &control) {
        Ok(init) => init.run(),
        Err(error) => write_event(&control, &InitEvent::SetupFailed(ShimError::from(&error))),
    };
    result.map_err(|error| io_error("the control connection has failed", error))
}

/// Takes the control connection from the standard input, which the command must not inherit.
fn take_control_connection() -> io::Result<UnixStream> {
    let control = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    dup2_stdin(File::open("/dev/null")?)?;
    Ok(control)
}

struct InitProcess<'a> {
    control: &'a UnixStream,
    signals: SignalFd,
    spec: ContainerSpec,
    confinement: Arc<Confinement>,
    etc_mounts: EtcMounts,
    command: Option<Pid>,
}

impl<'a> InitProcess<'a> {
    fn set_up(state_dir: &StateDir, control: &'a UnixStream) -> Result<Self> {
        let spec_file = state_dir.read_spec_file()?;
        umask(Mode::from_bits_truncate(0o022));
        let id_map = spec_file.id_map();
        let etc_mounts = mounts::mount_container_files(state_dir, &spec_file, &id_map)?;
        allow_ping(&id_map);
        let confinement = File::open("/proc/self/ns/net")
            .and_then(|network| Confinement::for_network(&network, id_map))
            .map_err(|error| io_error("cannot find the user namespace of the container", error))?;
        let mask = SigSet::from(Signal::SIGCHLD);
        let signals = mask
            .thread_block()
            .and_then(|()| {
                SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
            })
            .map_err(|error| io_error("cannot receive signals", error))?;
        Ok(Self {
            control,
            signals,
            spec: spec_file.spec,
            confinement: Arc::new(confinement),
            etc_mounts,
            command: None,
        })
    }

    fn run(mut self) -> io::Result<()> {
        write_event(self.control, &InitEvent::Ready)?;
        let mut commands = BufReader::new(self.control);
        loop {
            let mut fds = vec![
                PollFd::new(self.control.as_fd(), PollFlags::POLLIN),
                PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
            ];
            let mut timeout = PollTimeout::NONE;
            match self.etc_mounts.events() {
                Some(events) => fds.push(PollFd::new(events, PollFlags::POLLIN)),
                None => timeout = PollTimeout::from(RESTORE_INTERVAL_MS),
            }
            match poll(&mut fds, timeout) {
                Err(Errno::EINTR) => continue,
                result => result?,
            };
            let is_ready = |fd: &PollFd<'_>| fd.any().unwrap_or(true);
            let (has_command, has_signal) = (is_ready(&fds[0]), is_ready(&fds[1]));
            if fds.get(2).is_none_or(is_ready) {
                self.etc_mounts.restore();
            }
            if has_signal {
                while self.signals.read_signal()?.is_some() {}
                self.reap()?;
            }
            if has_command {
                // The shim sends each command as a complete line.
                loop {
                    let mut line = String::new();
                    if commands.read_line(&mut line)? == 0 {
                        return Ok(());
                    }
                    self.handle_command(serde_json::from_str(&line)?)?;
                    if commands.buffer().is_empty() {
                        break;
                    }
                }
            }
        }
    }

    fn handle_command(&mut self, command: InitCommand) -> io::Result<()> {
        match command {
            InitCommand::Start => match self.start() {
                Ok(pid) => {
                    self.command = Some(pid);
                    write_event(self.control, &InitEvent::Started)
                }
                Err((code, message)) => {
                    write_event(self.control, &InitEvent::StartFailed { code, message })
                }
            },
            InitCommand::Terminate => {
                if let Some(command) = self.command {
                    // The process was not reaped yet, so its id is still valid.
                    let _ = kill(command, Signal::SIGTERM);
                }
                Ok(())
            }
        }
    }

    fn start(&self) -> std::result::Result<Pid, (i32, String)> {
        let credentials = user::resolve_user(&self.spec).map_err(|error| (126, error.message))?;
        let (argv, confinement) = (&self.spec.command, Arc::clone(&self.confinement));
        child::container_command(&self.spec, &ExecSpec::new(argv), credentials, confinement)
            .and_then(|mut command| command.spawn())
            .map(|child| Pid::from_raw(child.id().cast_signed()))
            .map_err(|error| user::start_failure(argv, &error))
    }

    /// Reaps all processes that have exited. Processes without a parent become children of the init process.
    fn reap(&mut self) -> io::Result<()> {
        loop {
            let status = match waitpid(ALL_PROCESSES, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return Ok(()),
                Err(Errno::EINTR) => continue,
                status => status?,
            };
            let code = match status {
                WaitStatus::Exited(_, code) => code,
                WaitStatus::Signaled(_, signal, _) => 128 + signal as i32,
                _ => continue,
            };
            if status.pid() == self.command {
                self.command = None;
                kill_all();
                write_event(self.control, &InitEvent::Exited { code })?;
            }
        }
    }
}

/// Lets all users of the container ping, as Docker does. `no_new_privs` disables the file capability of the program `ping`.
fn allow_ping(id_map: &IdMap) {
    let groups = format!("{} {}", id_map.to_host(0), id_map.last_group());
    // If this fails, only root of the container can ping.
    let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", groups);
}

/// Kills all other processes of the container.
fn kill_all() {
    loop {
        // Repeated, because a process may have been starting another one.
        let _ = kill(ALL_PROCESSES, Signal::SIGKILL);
        if waitpid(ALL_PROCESSES, None) == Err(Errno::ECHILD) {
            return;
        }
    }
}

fn write_event(mut control: &UnixStream, event: &InitEvent) -> io::Result<()> {
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    control.write_all(&line)
}
