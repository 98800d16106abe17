//! Creates the namespaces of a container, and starts the init process in them.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdStream;
use std::process::Command;
use std::sync::Arc;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::Namespace;
use arpanet_util::process::ProcessIdentity;
use nix::sched::{CloneFlags, setns, unshare};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::oneshot;

use super::child::{self, ChildProcess, Outputs, SpawnedChild};
use super::confinement::{self, Confinement};
use super::init_protocol::{InitCommand, InitEvent};
use crate::error::{backend_error, io_error};
use crate::id_map::IdMap;
use crate::state_dir::StateDir;

/// The executable of this process, even if its file was replaced.
pub(super) const CURRENT_PROGRAM: &str = "/proc/self/exe";

/// The namespaces of a container, except for the user namespace.
const NAMESPACE_KINDS: [(&str, CloneFlags); 5] = [
    ("net", CloneFlags::CLONE_NEWNET),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("pid", CloneFlags::CLONE_NEWPID),
    // Must be the last one, because it changes the meaning of paths.
    ("mnt", CloneFlags::CLONE_NEWNS),
];

/// The namespaces of a container, which further commands can enter.
#[derive(Debug, Clone)]
pub(super) struct Namespaces(Arc<Vec<(File, CloneFlags)>>);

impl Namespaces {
    fn of_process(pid: i32) -> io::Result<Self> {
        let open =
            |(name, flag)| File::open(format!("/proc/{pid}/ns/{name}")).map(|file| (file, flag));
        let files = NAMESPACE_KINDS
            .into_iter()
            .map(open)
            .collect::<io::Result<_>>()?;
        Ok(Self(Arc::new(files)))
    }

    /// Moves the calling thread into the namespaces. The pid namespace applies to its future child processes.
    pub(super) fn enter(&self) -> io::Result<()> {
        // A thread that shares its working directory with others cannot enter a mount namespace.
        unshare(CloneFlags::CLONE_FS)?;
        for (file, flag) in self.0.iter() {
            setns(file, *flag)?;
        }
        Ok(())
    }
}

/// The init process, as seen by the shim.
#[derive(Debug)]
pub(super) struct InitHandle {
    pub(super) process: ChildProcess,
    pub(super) identity: ProcessIdentity,
    pub(super) namespaces: Namespaces,
    pub(super) confinement: Arc<Confinement>,
    /// Dropping it stops the init process, and with it all processes of the container.
    pub(super) control: Option<InitControl>,
    pub(super) events: InitEvents,
    pub(super) exit_code: oneshot::Receiver<i32>,
}

/// The sending side of the control connection.
#[derive(Debug)]
pub(super) struct InitControl(OwnedWriteHalf);

impl InitControl {
    pub(super) async fn send(&mut self, command: InitCommand) -> io::Result<()> {
        let mut line = serde_json::to_vec(&command)?;
        line.push(b'\n');
        self.0.write_all(&line).await
    }
}

/// The receiving side of the control connection.
#[derive(Debug)]
pub(super) struct InitEvents(Lines<BufReader<OwnedReadHalf>>);

impl InitEvents {
    /// Receives the next event, or `None` if the connection has ended. Cancelling the call loses no event.
    pub(super) async fn recv(&mut self) -> Option<InitEvent> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }
}

/// Creates the namespaces, and waits until the init process has created the mounts. Also returns the container's output.
pub(super) async fn launch_init(
    state_dir: &StateDir,
    id_map: IdMap,
    shim_args: &[OsString],
) -> Result<(InitHandle, Outputs)> {
    let failed =
        |error: io::Error| io_error("cannot create the namespaces of the container", error);
    let network = confinement::create_network_namespace(shim_args, &id_map).map_err(|error| {
        let message = "cannot create the user namespace of the container";
        io_error(message, error)
            .with_hint("check whether the setting user.max_user_namespaces allows it")
    })?;
    let confinement = Arc::new(Confinement::for_network(&network, id_map).map_err(failed)?);
    let (shim_socket, init_socket) = StdStream::pair().map_err(failed)?;
    let mut command = Command::new(CURRENT_PROGRAM);
    command
        .args(shim_args)
        .arg("init")
        .arg(state_dir.path())
        .env_clear()
        .stdin(OwnedFd::from(init_socket));
    let outputs = child::pipe_outputs(&mut command).map_err(failed)?;
    let enter = move || {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        let flags: CloneFlags = NAMESPACE_KINDS.into_iter().map(|(_, flag)| flag).collect();
        Ok(unshare(flags - CloneFlags::CLONE_NEWNET)?)
    };
    let spawned = child::spawn(command, enter).map_err(failed)?;
    let mut init = connect(shim_socket, spawned, confinement).map_err(failed)?;
    match init.events.recv().await {
        Some(InitEvent::Ready) => {}
        Some(InitEvent::SetupFailed(error)) => return Err(Error::from(error)),
        _ => {
            let message = "the init process exited during its setup";
            return Err(backend_error(ErrorKind::Internal, message));
        }
    }
    Namespace::open(format!("/proc/{}/ns/net", init.identity.pid))?
        .netlink()?
        .set_link_up("lo", true)
        .await?;
    Ok((init, outputs))
}

fn connect(
    socket: StdStream,
    spawned: SpawnedChild,
    confinement: Arc<Confinement>,
) -> io::Result<InitHandle> {
    socket.set_nonblocking(true)?;
    let (reader, writer) = UnixStream::from_std(socket)?.into_split();
    let exited = || io::Error::other("the init process has exited");
    let pid = spawned.process.pid().ok_or_else(exited)?;
    Ok(InitHandle {
        identity: ProcessIdentity::from_pid(pid).ok_or_else(exited)?,
        namespaces: Namespaces::of_process(pid)?,
        confinement,
        process: spawned.process,
        control: Some(InitControl(writer)),
        events: InitEvents(BufReader::new(reader).lines()),
        exit_code: spawned.exit_code,
    })
}
