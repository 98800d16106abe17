//! The files of a volume, with their owners, modes, times, links, extended attributes and holes. All functions block.
//!
//! Containers and archives choose the names and the symbolic links, which could lead out of the
//! volume. Each access therefore goes through an open directory, and follows no link.

mod checks;
pub(crate) mod delta;
pub(crate) mod files;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
pub(crate) mod jobs;
mod pack;
mod restore;
#[cfg(test)]
mod tests;
mod unpack;
mod walk;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;
use serde::{Deserialize, Serialize};

pub(crate) use self::checks::{Usage, digest, measure};
pub(crate) use self::pack::{pack, pack_if};
pub(crate) use self::unpack::unpack;
pub(crate) use self::walk::{attributes, extents};

/// The size of a buffer for file content. It is below 128 KiB, because from that size on allocators
/// request new pages from the kernel for each chunk.
pub(crate) const CHUNK_BYTES: usize = 112 << 10;
/// The limit of nested directories, because each level needs a file descriptor.
pub(crate) const MAX_DEPTH: usize = 256;
/// An extended attribute that is not copied, because it is specific to the host, whose engine sets
/// it.
pub(crate) const SELINUX_LABEL: &[u8] = b"security.selinux";
/// The prefix of an extended attribute in the header of an archive, as in GNU tar.
const ATTRIBUTE_PREFIX: &[u8] = b"SCHILY.xattr.";
const TAR_BLOCK_BYTES: u64 = 512;

/// A file of any type, without its content.
#[derive(Debug)]
struct Entry {
    /// Relative to the volume, and empty for its root.
    path: PathBuf,
    kind: Kind,
    properties: Properties,
}

/// The metadata that a copy of a file keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Properties {
    mode: u32,
    uid: u32,
    gid: u32,
    /// In seconds and nanoseconds.
    modified: (i64, u32),
    attributes: BTreeMap<Vec<u8>, Vec<u8>>,
}

#[derive(Debug)]
enum Kind {
    Directory,
    /// The parts outside of the extents are holes.
    File {
        size: u64,
        extents: Vec<Range<u64>>,
    },
    Symlink(PathBuf),
    /// A further name of an earlier entry.
    HardLink(PathBuf),
    /// A named pipe, or a device with its major and minor number.
    Special(FileType, [u32; 2]),
}

/// Adds the path of an entry to an error.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        let message = format!("{:?}: {error}", Path::new(".").join(path));
        io::Error::new(error.kind(), message)
    }
}

pub(crate) fn too_deep() -> io::Error {
    let message = format!("it has more than {MAX_DEPTH} levels of directories");
    io::Error::new(io::ErrorKind::InvalidData, message)
}
