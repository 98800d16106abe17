//! The process of a Docker engine, and the files that it sees.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};

use arpanet_util::process::ProcessIdentity;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use socket2::{Domain, SockAddr, Socket, Type};

/// The default of `--pidfile`.
const PID_FILE: &str = "/run/docker.pid";
/// The default of `--config-file`.
const CONFIG_FILE: &str = "/etc/docker/daemon.json";
/// The limit of Linux for symbolic links in a path.
const MAX_LINKS: u8 = 40;

/// A running `dockerd` on this host. All functions block while they read files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineProcess {
    identity: ProcessIdentity,
    command_line: Vec<String>,
}

impl EngineProcess {
    /// Finds the engine at a socket without sending a request, so also while it starts. Returns `None` if it is not running on
    /// this host, or if it is Podman.
    #[must_use]
    pub fn find(socket: &Path) -> Option<Self> {
        let listener = listening_process(socket)?;
        // With socket activation, systemd has created the socket.
        let by_pid_file =
            || Self::from_pid(fs::read_to_string(PID_FILE).ok()?.trim().parse().ok()?);
        match listener {
            1 => by_pid_file(),
            pid => Self::from_pid(pid),
        }
    }

    fn from_pid(pid: i32) -> Option<Self> {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
        name.starts_with("dockerd").then_some(())?;
        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let line = String::from_utf8_lossy(&line);
        Some(Self {
            identity: ProcessIdentity::from_pid(pid)?,
            command_line: line.split_terminator('\0').map(str::to_owned).collect(),
        })
    }

    /// Returns the program and its arguments.
    #[must_use]
    pub fn command_line(&self) -> &[String] {
        &self.command_line
    }

    /// Returns the path of `daemon.json`, as the engine sees it.
    pub(crate) fn config_file(&self) -> PathBuf {
        let option = option_values(&self.command_line, "config-file").last();
        let directory = fs::read_link(format!("/proc/{}/cwd", self.identity.pid));
        let directory = directory.unwrap_or_else(|_| "/".into());
        directory.join(option.unwrap_or(CONFIG_FILE))
    }

    /// Converts a path that the engine reports to a path for this process. The engine can have its own mount namespace, as in
    /// Docker's snap.
    #[must_use]
    pub fn local_path(&self, path: &Path) -> PathBuf {
        path_of_process(self.identity.pid, path)
    }
}

/// Converts a path that the engine at a socket reports to a path for this process. Without such a process, the path is unchanged.
#[must_use]
pub fn local_path(socket: &Path, path: &Path) -> PathBuf {
    EngineProcess::find(socket).map_or_else(|| path.to_owned(), |engine| engine.local_path(path))
}

/// Returns the id of the process that has created a listening socket.
fn listening_process(socket: &Path) -> Option<i32> {
    let connection = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None).ok()?;
    connection.connect(&SockAddr::unix(socket).ok()?).ok()?;
    let peer = getsockopt(&UnixStream::from(connection), PeerCredentials);
    Some(peer.ok()?.pid())
}

/// Converts a path in the mount namespace of a process to a path for this process.
pub(crate) fn path_of_process(pid: i32, path: &Path) -> PathBuf {
    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let mut links = MAX_LINKS;
    root.join(resolve(&root, PathBuf::new(), path, &mut links))
}

/// Resolves a path from a directory, which is relative to `root` like the result. The kernel would follow absolute links, such as
/// `/var/run`, from the root of this process.
fn resolve(root: &Path, mut resolved: PathBuf, path: &Path, links: &mut u8) -> PathBuf {
    for component in path.components() {
        match component {
            Component::RootDir => resolved.clear(),
            Component::ParentDir => drop(resolved.pop()),
            Component::Normal(name) => match fs::read_link(root.join(&resolved).join(name)) {
                Ok(target) if *links > 0 => {
                    *links -= 1;
                    resolved = resolve(root, resolved, &target, links);
                }
                _ => resolved.push(name),
            },
            Component::CurDir | Component::Prefix(_) => {}
        }
    }
    resolved
}

/// Iterates over the values of `--NAME=VALUE` and `--NAME VALUE`.
pub(crate) fn option_values<'a>(
    command_line: &'a [String],
    name: &'a str,
) -> impl Iterator<Item = &'a str> {
    let words = command_line.iter().enumerate();
    words.filter_map(
        move |(index, word)| match word.strip_prefix("--")?.strip_prefix(name)? {
            "" => Some(command_line.get(index + 1).map_or("", String::as_str)),
            rest => rest.strip_prefix('='),
        },
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn follows_links_inside_the_root() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("var")).unwrap();
        for (link, target) in [
            ("run", "/run"),
            ("lock", "../../run/lock"),
            ("loop", "loop"),
        ] {
            symlink(target, root.path().join("var").join(link)).unwrap();
        }
        for (path, expected) in [
            ("/var/run/docker/netns/1", "run/docker/netns/1"),
            ("/var/lock/a", "run/lock/a"),
            ("/var/loop", "var/loop"),
        ] {
            let resolved = resolve(root.path(), PathBuf::new(), path.as_ref(), &mut 40);
            assert_eq!(resolved, Path::new(expected));
        }
    }
}
