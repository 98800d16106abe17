//! The directory in the proxy's container through which Caddy and the agent exchange files.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use arpanet_core::{ContainerName, Error, ErrorKind, Result};
use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, openat2};

use super::replicas::process_of;
use crate::context::Context;

/// It is in memory, so a full disk does not affect it.
pub(super) const DIRECTORY: &str = "/dev/shm";

/// [`DIRECTORY`] in one run of a replica. Its files stay readable after that run, until this value is dropped.
#[derive(Debug)]
pub(super) struct SharedMemory {
    process: i32,
    pub(super) handle: OwnedFd,
}

impl SharedMemory {
    pub(super) async fn open(context: &Context, name: &ContainerName) -> Result<Self> {
        let container = context.cluster.runtime()?.inspect(name).await?;
        let process = container.namespace.as_ref().and_then(process_of);
        let process = process.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound));
        let open = |process| open_handle(process).map(|handle| Self { process, handle });
        process.and_then(open).map_err(|source| {
            let message = format!("could not open {DIRECTORY} of {name}");
            Error::new(ErrorKind::Internal, message).with_source(source)
        })
    }

    /// Whether the run has not ended.
    pub(super) fn is_current(&self) -> bool {
        let device = |handle: &OwnedFd| fstat(handle).ok().map(|status| status.st_dev);
        open_handle(self.process).is_ok_and(|now| device(&now) == device(&self.handle))
    }

    /// Returns the sorted names of the files that begin with a prefix.
    pub(super) fn list(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(format!("/proc/self/fd/{}", self.handle.as_raw_fd()))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            names.extend(name.starts_with(prefix).then_some(name));
        }
        names.sort();
        Ok(names)
    }
}

/// The container could have links to files of the host, so this follows none.
fn open_handle(process: i32) -> io::Result<OwnedFd> {
    let root = File::open(format!("/proc/{process}/root"))?;
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolution = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    Ok(openat2(root, DIRECTORY, flags, Mode::empty(), resolution)?)
}
