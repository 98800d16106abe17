//! Starts Docker engines in separate namespaces, and removes their control groups.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::process::ProcessIdentity;
use serde::{Deserialize, Serialize};

use crate::image::{self, IMAGE};
use crate::process;

/// Search path of the engine. Debian's packages install it there.
pub(crate) const SEARCH_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// The engine's socket, as seen in its namespaces.
pub(crate) const SOCKET: &str = "/run/docker.sock";

/// The file with the engine's process id, as seen in its namespaces.
pub(crate) const PID_FILE: &str = "/run/docker.pid";

/// Maximum time until an engine responds. It takes some seconds on an idle machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Mount point of the control groups.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Mounts the programs below the directory `$0` over the installed ones, and runs a command. A second run mounts nothing.
const MOUNT_SCRIPT: &str = r#"for program in sbin/dockerd sbin/docker-proxy bin/containerd bin/containerd-shim-runc-v2 bin/docker; do
    [ "$0/usr/$program" -ef "/usr/$program" ] || mount --bind "$0/usr/$program" "/usr/$program" || exit
done
exec "$@""#;

/// The programs and the image store of a Docker engine. The default is the installed engine with its default store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DockerVariant {
    /// The directory into which Debian's `docker.io`, `docker-cli` and `containerd` of another release are unpacked. In the engine's
    /// namespaces, their programs replace the installed ones.
    pub packages: Option<PathBuf>,
    /// Whether containerd stores the images, as it does by default since Docker 29. Needs Docker 28 or later.
    pub containerd_image_store: bool,
}

impl DockerVariant {
    /// Selects the packages that are unpacked in this directory, or the installed ones.
    #[must_use]
    pub fn new(packages: Option<PathBuf>) -> Self {
        Self {
            packages,
            containerd_image_store: false,
        }
    }

    /// Selects the containerd image store.
    #[must_use]
    pub const fn with_containerd_image_store(mut self) -> Self {
        self.containerd_image_store = true;
        self
    }

    /// Returns the command line of an engine that uses this control group for its containers.
    pub(crate) fn command_line(&self, cgroup: &str, data_dir: &Path) -> Vec<String> {
        let mut arguments = vec!["env".to_owned(), format!("PATH={SEARCH_PATH}")];
        if let Some(packages) = &self.packages {
            let packages = packages.to_string_lossy();
            arguments.extend(["sh", "-c", MOUNT_SCRIPT, &packages].map(String::from));
        }
        arguments.extend([
            "dockerd".to_owned(),
            format!("--data-root={}", data_dir.display()),
            "--exec-root=/run/docker".to_owned(),
            format!("--pidfile={PID_FILE}"),
            format!("--host=unix://{SOCKET}"),
            format!("--cgroup-parent=/{cgroup}"),
        ]);
        if self.containerd_image_store {
            arguments.push("--feature=containerd-snapshotter=true".to_owned());
        }
        arguments
    }
}

/// Returns a name for a control group. It is unique on this machine, because it depends on the lab's directory.
pub(crate) fn cgroup_name(directory: &Path, name: &str) -> String {
    let mut hasher = DefaultHasher::new();
    directory.hash(&mut hasher);
    format!("arpanet2-{:016x}-{name}", hasher.finish())
}

/// Removes a control group without processes from all hierarchies. It need not exist.
pub(crate) fn remove_cgroup(cgroup: &str) {
    let Ok(hierarchies) = std::fs::read_dir(CGROUP_ROOT) else {
        return;
    };
    let roots = std::iter::once(PathBuf::from(CGROUP_ROOT))
        .chain(hierarchies.flatten().map(|entry| entry.path()));
    for root in roots {
        let directory = root.join(cgroup);
        if directory.is_dir()
            && let Err(error) = remove_cgroup_tree(&directory)
        {
            tracing::warn!(cgroup, %error, "cannot remove a control group");
        }
    }
}

fn remove_cgroup_tree(directory: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)?.flatten() {
        if entry.file_type()?.is_dir() {
            remove_cgroup_tree(&entry.path())?;
        }
    }
    std::fs::remove_dir(directory)
}

/// Converts a path in the namespaces of a process to one that is valid here.
fn path_in_namespace(init: &ProcessIdentity, path: &str) -> PathBuf {
    PathBuf::from(format!("/proc/{}/root{path}", init.pid))
}

/// The engine's socket, for a process in its namespaces.
pub(crate) fn socket_path(init: &ProcessIdentity) -> PathBuf {
    path_in_namespace(init, SOCKET)
}

/// The running engine in the namespaces of a process.
pub(crate) fn engine_process(init: &ProcessIdentity) -> Option<ProcessIdentity> {
    let file = std::fs::read_to_string(path_in_namespace(init, PID_FILE)).ok()?;
    // The file has the id inside the namespace. Another process can have it by now, so the name is checked.
    let engine = process::find_in_namespace(init, file.trim().parse().ok()?)?;
    let name = std::fs::read_to_string(format!("/proc/{}/comm", engine.pid)).ok()?;
    matches!(name.trim(), "dockerd" | "podman").then_some(engine)
}

/// Runs a command that starts an engine in the namespaces of `init`, and waits until the engine responds.
pub(crate) async fn start_engine(
    command: &mut Command,
    init: &ProcessIdentity,
    log_path: &Path,
) -> Result<Child> {
    let failed =
        |source| Error::new(ErrorKind::Internal, "cannot start the engine").with_source(source);
    let log = std::fs::File::create(log_path).map_err(failed)?;
    command.stdout(log.try_clone().map_err(failed)?).stderr(log);
    let mut child = command.stdin(Stdio::null()).spawn().map_err(failed)?;
    let start = tokio::time::Instant::now();
    let mut interval = tokio::time::interval(Duration::from_millis(10));
    while !responds_to_ping(init) {
        if let Ok(Some(_)) = child.try_wait() {
            let log = std::fs::read_to_string(log_path).unwrap_or_default();
            let reason = log.lines().last().unwrap_or("its log is empty");
            let message = format!("the engine does not start: {reason}");
            return Err(Error::new(ErrorKind::Unavailable, message).with_hint(
                "run as root, and install Debian's package docker.io, or podman for Podman",
            ));
        }
        if start.elapsed() > START_TIMEOUT {
            let message = format!("the engine did not respond within {START_TIMEOUT:?}");
            return Err(Error::new(ErrorKind::Timeout, message));
        }
        interval.tick().await;
    }
    Ok(child)
}

/// Whether the engine responds to a ping of its API.
fn responds_to_ping(init: &ProcessIdentity) -> bool {
    let ping = || -> std::io::Result<bool> {
        let mut engine = UnixStream::connect(socket_path(init))?;
        engine.set_read_timeout(Some(Duration::from_secs(1)))?;
        engine.write_all(b"GET /_ping HTTP/1.0\r\n\r\n")?;
        let mut status = [0; 12];
        engine.read_exact(&mut status)?;
        Ok(status.ends_with(b"200"))
    };
    ping().unwrap_or(false)
}

/// Imports the lab's image into the engine in the namespaces of a process.
pub(crate) fn import_image(init: &ProcessIdentity) -> Result<()> {
    let failed = |source: std::io::Error| {
        Error::new(ErrorKind::Unavailable, "cannot run docker import").with_source(source)
    };
    let mut client = Command::new("docker")
        .env("PATH", SEARCH_PATH)
        .env_remove("DOCKER_CONTEXT")
        .arg("--host")
        .arg(format!("unix://{}", socket_path(init).display()))
        .args(["import", "--change", "CMD [\"sh\"]", "-", IMAGE])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let written = client.stdin.take().map_or(Ok(()), image::write_image);
    let output = client.wait_with_output().map_err(failed)?;
    written?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let message = format!("docker import failed: {stderr}");
    Err(Error::new(ErrorKind::Unavailable, message))
}
