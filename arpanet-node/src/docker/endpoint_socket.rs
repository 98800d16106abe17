//! The Unix sockets of the cluster endpoint. Every client is root on all hosts, so only root can open them on the host.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::net::UnixListener;

use crate::process::descriptor_store::{DescriptorStore, HeldDescriptor};
use crate::ticks::next_tick;

/// Interval between checks of the engine's socket, and the one while it is missing. A starting engine soon starts its containers.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MISSING_INTERVAL: Duration = Duration::from_millis(250);

/// Containers mount the socket's inode, so a restarted agent must continue with the same socket.
pub(super) fn listen(
    store: &DescriptorStore,
    name: &str,
    path: &Path,
) -> io::Result<(UnixListener, HeldDescriptor)> {
    let mut taken = store.take_or_create(name, || bind(path))?;
    if !fs::metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
        drop(taken);
        taken = store.take_or_create(name, || bind(path))?;
    }
    taken.0.set_nonblocking(true)?;
    Ok((UnixListener::from_std(taken.0)?, taken.1))
}

/// Closes the directory of the containers' socket to other users. Docker can have created it for a mount.
pub(super) fn create_private_directory(socket: &Path) -> io::Result<()> {
    let directory = socket.parent().unwrap_or(socket);
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o700))
}

/// Gives the containers' socket the group and mode of the engine's at once, and returns the future that applies their changes.
pub(super) fn follow_permissions(engine: PathBuf, socket: PathBuf) -> impl Future<Output = ()> {
    let copy =
        move || copy_permissions(&engine, &socket).map_or(MISSING_INTERVAL, |()| CHECK_INTERVAL);
    let mut interval = copy();
    async move {
        loop {
            next_tick(interval).await;
            interval = copy();
        }
    }
}

fn copy_permissions(engine: &Path, socket: &Path) -> io::Result<()> {
    let (wanted, current) = (fs::metadata(engine)?, fs::metadata(socket)?);
    if wanted.file_type().is_socket()
        && (wanted.gid(), wanted.mode()) != (current.gid(), current.mode())
    {
        chown(socket, None, Some(wanted.gid()))?;
        fs::set_permissions(socket, wanted.permissions())?;
    }
    Ok(())
}

/// The socket gets its path only after its mode.
fn bind(path: &Path) -> io::Result<net::UnixListener> {
    let mut private = tempfile::Builder::new();
    private
        .prefix("")
        .permissions(Permissions::from_mode(0o700));
    let private = private
        .rand_bytes(4)
        .tempdir_in(path.parent().unwrap_or(path))?;
    let temporary = private.path().join("s");
    let listener = net::UnixListener::bind(&temporary)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o600))?;
    // Docker creates a directory if it starts a container that mounts the missing socket.
    let _ = fs::remove_dir(path);
    fs::rename(&temporary, path).map(|()| listener)
}
