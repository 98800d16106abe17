//! A single container engine for tests.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::Namespace;
use arpanet_util::process::ProcessIdentity;
use tempfile::TempDir;

use crate::docker::{self, DockerVariant};
use crate::error::file_error;
use crate::podman;
use crate::process::{self, StopMode};
use crate::switch;

/// Sets up the namespaces of the engine. While the script waits, it also reaps processes.
/// `/var/lib` is private, because Podman always writes there and the hosts of other tests would see those files.
const INIT_SCRIPT: &str = "ip link set lo up && mount -t tmpfs -o mode=755 tmpfs /run && mount -t tmpfs -o mode=755 tmpfs /var/lib \
    && echo ready && sleep infinity; exit 1";

/// Which engine is started.
#[derive(Debug, Clone, PartialEq, Eq)]
enum EngineKind {
    Docker(DockerVariant),
    Podman,
}

/// A container engine in separate namespaces, with the lab's image. Dropping it stops the engine and all containers, and deletes their
/// files.
#[derive(Debug)]
pub struct Engine {
    kind: EngineKind,
    /// Keeps the namespaces open. When it exits, all processes in them are killed.
    namespace_holder: Child,
    init: ProcessIdentity,
    process: Option<Child>,
    cgroup: String,
    directory: TempDir,
}

impl Engine {
    /// Starts Docker, and waits until it responds.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] with the reason if the engine cannot be started.
    pub async fn start() -> Result<Self> {
        Self::start_variant(DockerVariant::default()).await
    }

    /// Starts a variant of Docker, and waits until it responds.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] with the reason if the engine cannot be started.
    pub async fn start_variant(variant: DockerVariant) -> Result<Self> {
        Self::start_engine(EngineKind::Docker(variant)).await
    }

    /// Starts Podman's service with Docker's API, and waits until it responds. Its containers continue when the service stops.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] with the reason if the engine cannot be started.
    pub async fn start_podman() -> Result<Self> {
        Self::start_engine(EngineKind::Podman).await
    }

    async fn start_engine(kind: EngineKind) -> Result<Self> {
        let failed = |source| {
            Error::new(
                ErrorKind::Unavailable,
                "cannot create the namespaces of an engine",
            )
            .with_source(source)
            .with_hint("run as root, and install Debian's package util-linux")
        };
        let directory = TempDir::with_prefix("arpanet2-engine-").map_err(failed)?;
        let mut namespace_holder = Command::new("unshare")
            .args(["--mount", "--net", "--pid", "--uts"])
            .args(["--fork", "--kill-child"])
            .args(["--mount-proc", "--propagation=private"])
            .args(["sh", "-c", INIT_SCRIPT])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let Some(init) = wait_for_init(&mut namespace_holder) else {
            let _ = namespace_holder.kill();
            let _ = namespace_holder.wait();
            return Err(failed(std::io::Error::other("unshare failed")));
        };
        let mut engine = Self {
            kind,
            namespace_holder,
            init,
            process: None,
            cgroup: docker::cgroup_name(directory.path(), "engine"),
            directory,
        };
        engine.start_again().await?;
        docker::import_image(&engine.init)?;
        Ok(engine)
    }

    /// Starts the engine after [`stop`](Self::stop), with its previous containers. Does nothing if it runs.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] with the reason if the engine does not start.
    pub async fn start_again(&mut self) -> Result<()> {
        if self.process.is_some() {
            return Ok(());
        }
        let data_dir = self.data_dir();
        let arguments = match &self.kind {
            EngineKind::Docker(variant) => variant.command_line(&self.cgroup, &data_dir),
            EngineKind::Podman => {
                podman::command_line(&data_dir).map_err(file_error("create", &data_dir))?
            }
        };
        let mut command = self.command(&arguments[0]);
        command.args(&arguments[1..]);
        self.process =
            Some(docker::start_engine(&mut command, &self.init, &self.log_path()).await?);
        Ok(())
    }

    /// Stops the engine, but not its containers, which the engine may stop itself. Does nothing if it does not run.
    ///
    /// # Errors
    /// [`ErrorKind::Timeout`] if the engine does not exit.
    pub async fn stop(&mut self, mode: StopMode) -> Result<()> {
        if let Some(engine) = docker::engine_process(&self.init) {
            process::stop(&engine, mode).await?;
        }
        if let Some(mut process) = self.process.take() {
            let _ = process.wait();
        }
        Ok(())
    }

    fn data_dir(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// The engine's socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        docker::socket_path(&self.init)
    }

    /// The engine's network namespace.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the namespace does not exist any more.
    pub fn namespace(&self) -> Result<Namespace> {
        switch::namespace_of(&self.init)
    }

    /// Prepares a command that runs in the engine's namespaces.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--all", "--target", &self.init.pid.to_string()])
            .arg(program)
            .env_remove(crate::host::LOGIN_RUNTIME_DIR);
        command
    }

    /// The engine's log file.
    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        self.directory.path().join("log")
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // When this process exits, the kernel kills all others in the namespaces.
        let _ = self.namespace_holder.kill();
        let _ = self.namespace_holder.wait();
        if let Some(mut process) = self.process.take() {
            let _ = process.wait();
        }
        match self.kind {
            EngineKind::Docker(_) => docker::remove_cgroup(&self.cgroup),
            EngineKind::Podman => podman::container_cgroups(&self.data_dir())
                .iter()
                .for_each(|cgroup| docker::remove_cgroup(cgroup)),
        }
    }
}

/// Waits until the first process in the namespaces is ready.
fn wait_for_init(namespace_holder: &mut Child) -> Option<ProcessIdentity> {
    use std::io::BufRead;
    let mut line = String::new();
    std::io::BufReader::new(namespace_holder.stdout.take()?)
        .read_line(&mut line)
        .ok()?;
    let children = format!("/proc/{0}/task/{0}/children", namespace_holder.id());
    let pid = std::fs::read_to_string(children).ok()?.trim().parse();
    (line == "ready\n").then_some(())?;
    ProcessIdentity::from_pid(pid.ok()?)
}
