//! Access to the host's mounts from a service with its own mount namespace.
//!
//! systemd creates such a namespace for `ProtectSystem=`, `PrivateTmp=` and similar settings. It receives the mounts of the host, but
//! its own mounts are invisible to others and end with the service.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::parent_id;
use std::{io, panic, thread};

use nix::sched::{CloneFlags, setns, unshare};

/// Runs `work` in the mount namespace of the host if this process is a systemd service, and otherwise in the current one.
/// `work` may run on another thread, and must use absolute paths.
///
/// # Errors
/// Those of `work`, or of the system if the sandbox forbids entering the namespace.
pub fn with_host_mounts<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    // systemd sets the variable, and all descendants of a service inherit it.
    if parent_id() != 1 || std::env::var_os("INVOCATION_ID").is_none() {
        return work();
    }
    let denied = |source: io::Error| {
        let message = format!(
            "the mount namespace of the host needs CAP_SYS_ADMIN, CAP_SYS_CHROOT and CAP_SYS_PTRACE: {source}"
        );
        io::Error::new(source.kind(), message)
    };
    let host = File::open("/proc/1/ns/mnt").map_err(denied)?;
    if host.metadata()?.ino() == fs::metadata("/proc/thread-self/ns/mnt")?.ino() {
        return work();
    }
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, || {
            // A thread that shares its working directory with others cannot enter a mount namespace.
            unshare(CloneFlags::CLONE_FS)
                .and_then(|()| setns(host, CloneFlags::CLONE_NEWNS))
                .map_err(|error| denied(error.into()))?;
            work()
        })?;
        thread
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}
