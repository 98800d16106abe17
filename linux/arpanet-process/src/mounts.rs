//! The file system of a container: the host's files without the agent's directories, and separate files in /etc.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use arpanet_core::{ErrorKind, Result};
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use nix::mount::{MsFlags, mount};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::unistd::sethostname;

use crate::error::{backend_error, io_error};
use crate::id_map::IdMap;
use crate::state_dir::{SpecFile, StateDir, open_directory};

const NONE: Option<&str> = None;

const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Directories that each container has for itself, in memory. The host's /run contains the sockets of services, and only root can use
/// /root.
const PRIVATE_DIRS: [&str; 2] = ["/run", "/root"];

/// Creates the mounts and sets the host name, in the namespaces of the calling process.
///
/// The mounts belong to the agent's user namespace, so processes of the container cannot unmount them.
pub(crate) fn mount_container_files(
    state_dir: &StateDir,
    spec_file: &SpecFile,
    id_map: &IdMap,
) -> Result<EtcMounts> {
    let (state_dir_fd, state_dir) = state_dir.open_by_descriptor()?;
    // Later mounts of the host become visible here, but those of the container are not visible on the host.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)
        .map_err(|error| io_error("cannot separate the mounts of the container", error))?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, NONE)
        .map_err(|error| io_error("cannot mount /proc of the container", error))?;
    mount_sys(flags);
    if let Some(name) = &spec_file.spec.name {
        sethostname(name.as_str()).map_err(|error| io_error("cannot set the host name", error))?;
    }
    let host_resolv_conf = input::read(RESOLV_CONF, MAX_SETTINGS_BYTES);
    let root = id_map.to_host(0);
    for path in PRIVATE_DIRS {
        mount_empty_dir(
            path.as_ref(),
            &format!("mode=755,size=64m,uid={root},gid={root}"),
        )?;
    }
    for path in &spec_file.hidden_dirs {
        mount_empty_dir(path, "mode=555,size=4k")?;
    }
    if let Ok(text) = host_resolv_conf {
        create_link_target(Path::new(RESOLV_CONF), &text)
            .map_err(|error| io_error("cannot keep /etc/resolv.conf", error))?;
    }
    bind_etc_files(&state_dir)?;
    Ok(EtcMounts::new(state_dir, state_dir_fd))
}

/// Mounts an empty directory over a directory, if that exists.
fn mount_empty_dir(path: &Path, options: &str) -> Result<()> {
    if !path.is_dir() {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), path, Some("tmpfs"), flags, Some(options))
        .map_err(|error| io_error(format!("cannot hide {}", path.display()), error))
}

/// Creates the target of a link if it is missing. On many hosts, /etc/resolv.conf is a link into /run, which is empty in a container.
fn create_link_target(link: &Path, text: &[u8]) -> io::Result<()> {
    if link.exists() {
        return Ok(());
    }
    let mut path = link.to_owned();
    while let Ok(target) = fs::read_link(&path) {
        path.pop();
        path.push(target);
    }
    if path == link {
        return Ok(());
    }
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    fs::write(path, text)
}

/// Mounts the container's files over those in /etc.
fn bind_etc_files(state_dir: &StateDir) -> Result<()> {
    let resolv_conf = Path::new(RESOLV_CONF);
    if state_dir.resolv_conf_path().exists() && !resolv_conf.exists() {
        let message =
            "the container has DNS settings, but the host has no /etc/resolv.conf to replace";
        return Err(backend_error(ErrorKind::Unsupported, message)
            .with_hint("create an empty /etc/resolv.conf"));
    }
    for (source, target) in existing_etc_files(state_dir) {
        if target.exists() {
            bind_mount(&source, target)?;
        }
    }
    Ok(())
}

/// The files that the container has, with their paths in /etc.
fn existing_etc_files(state_dir: &StateDir) -> impl Iterator<Item = (PathBuf, &'static Path)> {
    [
        (state_dir.resolv_conf_path(), RESOLV_CONF),
        (state_dir.hosts_path(), "/etc/hosts"),
        (state_dir.hostname_path(), "/etc/hostname"),
    ]
    .into_iter()
    .filter(|(source, _)| source.exists())
    .map(|(source, target)| (source, Path::new(target)))
}

/// The mounts over files in /etc. They are restored after changes on the host.
///
/// When a program of the host replaces such a file by renaming another one, the kernel removes the mounts on it from all mount
/// namespaces. Many programs update /etc/resolv.conf in this way.
#[derive(Debug)]
pub(crate) struct EtcMounts {
    state_dir: StateDir,
    /// Keeps the path in `state_dir` valid.
    _state_dir_fd: File,
    /// Reports changed directories. `None` if the user has reached the limit of inotify instances.
    inotify: Option<Inotify>,
}

impl EtcMounts {
    fn new(state_dir: StateDir, state_dir_fd: File) -> Self {
        let mounts = Self {
            state_dir,
            _state_dir_fd: state_dir_fd,
            inotify: Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok(),
        };
        mounts.watch_directories();
        mounts
    }

    /// A descriptor that is readable after a change, when [`restore`](Self::restore) should be called.
    pub(crate) fn events(&self) -> Option<BorrowedFd<'_>> {
        self.inotify.as_ref().map(AsFd::as_fd)
    }

    /// Repeats removed mounts. Errors are ignored, because the next change repeats the attempt.
    pub(crate) fn restore(&self) {
        if let Some(inotify) = &self.inotify {
            while inotify.read_events().is_ok_and(|events| !events.is_empty()) {}
        }
        self.watch_directories();
        for (source, target) in existing_etc_files(&self.state_dir) {
            if !is_same_file(&source, target) {
                let _ = create_link_target(target, &[]);
                let _ = bind_mount(&source, target);
            }
        }
    }

    /// Watches the directories of the files, and of the files that they link to.
    fn watch_directories(&self) {
        let Some(inotify) = &self.inotify else {
            return;
        };
        let flags = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO;
        for (_, target) in existing_etc_files(&self.state_dir) {
            let link_target = target.canonicalize();
            let files = [Some(target), link_target.as_deref().ok()];
            for directory in files.into_iter().flatten().filter_map(Path::parent) {
                let _ = inotify.add_watch(directory, flags);
            }
        }
    }
}

fn is_same_file(first: &Path, second: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    id(first) == id(second)
}

fn bind_mount(source: &Path, target: &Path) -> Result<()> {
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE).map_err(|error| {
        io_error(
            format!("cannot mount a file over {}", target.display()),
            error,
        )
    })
}

/// Mounts /sys, which shows the network interfaces of the namespace that it was mounted in.
///
/// In some user namespaces this is not permitted. The container then sees the host's /sys.
fn mount_sys(flags: MsFlags) {
    let cgroups = open_directory(Path::new("/sys/fs/cgroup"));
    if mount(Some("sysfs"), "/sys", Some("sysfs"), flags, NONE).is_err() {
        return;
    }
    if let Ok((_directory, path)) = cgroups {
        let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
        let _ = mount(Some(&path), "/sys/fs/cgroup", NONE, flags, NONE);
    }
}
