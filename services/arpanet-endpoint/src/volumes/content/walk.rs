//! Reads a directory tree, in the order of its names. Sockets are left out, and so are files that disappear meanwhile.
//!
//! The crate `walkdir` is not used. It opens files by their whole paths, in which a container can replace a directory by a link.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, OFlags, SeekFrom};
use rustix::io::Errno;

use super::files::{Directory, Status, has_vanished};
use super::{CHUNK_BYTES, Entry, Kind, MAX_DEPTH, Properties, SELINUX_LABEL, at, too_deep};

/// Extents begin at multiples of this, so that they do not depend on the block size of a file system.
pub(super) const BLOCK_BYTES: usize = 4096;
/// The kernel's limit for the value of an extended attribute, and for the list of their names.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// A file of any type that a walk has reached.
pub(super) struct Found<'a> {
    /// Relative to the root, and empty for that.
    pub(super) path: &'a Path,
    pub(super) directory: &'a Directory,
    pub(super) name: &'a OsStr,
    pub(super) status: Status,
}

impl Found<'_> {
    pub(super) fn properties(&self) -> io::Result<Properties> {
        let (uid, gid) = self.status.owner;
        Ok(Properties {
            mode: self.status.mode & 0o7777,
            uid,
            gid,
            modified: self.status.modified_time,
            attributes: attributes(&self.directory.join(self.name))?,
        })
    }
}

/// Calls `visit` with each file. A directory precedes its content.
pub(super) fn walk(
    root: &Path,
    mut visit: impl FnMut(&Found<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let list = |path: PathBuf, directory: Directory| {
        let mut names = directory.names()?;
        names.sort_unstable_by(|a, b| b.cmp(a));
        // A name that is created again meanwhile can be listed twice.
        names.dedup();
        io::Result::Ok((path, directory, names))
    };
    let (directory, name) = (Directory::at(root)?, OsStr::new("."));
    visit(&Found {
        path: Path::new(""),
        directory: &directory,
        name,
        status: directory.require(name)?,
    })?;
    let mut stack = vec![list(PathBuf::new(), directory)?];
    while let Some((parent, directory, names)) = stack.last_mut() {
        let Some(name) = names.pop() else {
            stack.pop();
            continue;
        };
        let path = parent.join(&name);
        let inner = directory.require(&name).and_then(|status| {
            if status.kind != FileType::Socket {
                visit(&Found {
                    path: &path,
                    directory,
                    name: &name,
                    status,
                })?;
            }
            let enter = || list(path.clone(), directory.enter(&name)?);
            status.is_directory().then(enter).transpose()
        });
        match inner {
            Ok(Some(_)) if stack.len() >= MAX_DEPTH => return Err(at(&path)(too_deep())),
            Err(error) if has_vanished(&error) => {}
            inner => stack.extend(inner.map_err(at(&path))?),
        }
    }
    Ok(())
}

/// Calls `visit` with each entry, and with the content of a regular file.
pub(super) fn entries(
    root: &Path,
    mut visit: impl FnMut(&Entry, Content<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut first_names = HashMap::new();
    let mut buffer = vec![0; CHUNK_BYTES];
    walk(root, |found| {
        let (status, path, mut file) = (&found.status, found.path.to_owned(), None);
        let kind = match status.kind {
            FileType::Directory => Kind::Directory,
            _ if let Some(first) = first_names.get(&status.inode).filter(|_| status.links > 1) => {
                Kind::HardLink(PathBuf::clone(first))
            }
            FileType::Symlink => Kind::Symlink(found.directory.read_link(found.name)?),
            FileType::RegularFile => {
                let file: &File =
                    file.insert(found.directory.open_file(found.name, OFlags::RDONLY)?);
                let size = file.metadata()?.len();
                let extents = extents(file, size)?;
                Kind::File { size, extents }
            }
            other => Kind::Special(other, status.device),
        };
        let properties = found.properties()?;
        if status.links > 1 && !status.is_directory() {
            first_names
                .entry(status.inode)
                .or_insert_with(|| path.clone());
        }
        let entry = Entry {
            path,
            kind,
            properties,
        };
        let buffer = &mut buffer;
        visit(&entry, Content { file, buffer })
    })
}

/// An open regular file, or nothing.
pub(super) struct Content<'a> {
    file: Option<File>,
    buffer: &'a mut [u8],
}

impl Content<'_> {
    /// Passes the extents of the entry in chunks, each with its offset.
    pub(super) fn read(
        self,
        entry: &Entry,
        mut receive: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let (Some(file), Kind::File { extents, .. }) = (self.file, &entry.kind) else {
            return Ok(());
        };
        for extent in extents {
            for offset in extent.clone().step_by(CHUNK_BYTES) {
                let length = usize::try_from(extent.end - offset).unwrap_or(CHUNK_BYTES);
                let chunk = &mut self.buffer[..length.min(CHUNK_BYTES)];
                read_padded(&file, offset, chunk)?;
                receive(offset, chunk)?;
            }
        }
        Ok(())
    }
}

/// Fills a buffer from a file. A file that has shrunk meanwhile continues with zeros.
pub(super) fn read_padded(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    match file.read_exact_at(buffer, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            let read = file.read_at(buffer, offset)?;
            buffer[read..].fill(0);
            Ok(())
        }
        result => result,
    }
}

/// Returns the parts of a file that are no holes, up to a size.
pub(crate) fn extents(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let block = BLOCK_BYTES as u64;
    let (mut extents, mut position) = (Vec::<Range<u64>>::new(), 0);
    while position < size {
        let start = match rustix::fs::seek(file, SeekFrom::Data(position)) {
            Ok(start) if start < size => start,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        let end = rustix::fs::seek(file, SeekFrom::Hole(start)).unwrap_or(size);
        position = end.max(start + 1).next_multiple_of(block).min(size);
        extents.push(start / block * block..position);
    }
    Ok(extents)
}

/// Returns the extended attributes of a file, except for its SELinux label.
pub(crate) fn attributes(location: &Path) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut all = BTreeMap::new();
    // Most files have none, and need no buffer. With an empty one, the result would always be 0.
    if let Ok(0) | Err(Errno::NOTSUP) = rustix::fs::llistxattr(location, &mut [0_u8; 1][..]) {
        return Ok(all);
    }
    let mut buffer = vec![0; 2 * MAX_ATTRIBUTE_BYTES];
    let (names, value) = buffer.split_at_mut(MAX_ATTRIBUTE_BYTES);
    let length = rustix::fs::llistxattr(location, &mut *names)?;
    let names = names[..length].split(|byte| *byte == 0);
    for name in names.filter(|name| !name.is_empty() && *name != SELINUX_LABEL) {
        match rustix::fs::lgetxattr(location, name, &mut *value) {
            Err(Errno::NODATA) => {}
            length => drop(all.insert(name.to_owned(), value[..length?].to_owned())),
        }
    }
    Ok(all)
}
