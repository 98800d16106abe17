//! Creates the entries of an archive below a directory.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufRead};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Mode, Timespec, Timestamps, XattrFlags, lsetxattr, makedev, mknodat, utimensat,
};

use super::files::Directory;
use super::{Entry, Kind, MAX_DEPTH, Properties, at, too_deep};

/// A directory on the way to the current entry.
struct Level {
    name: OsString,
    directory: Directory,
    /// The directory's own metadata. It is applied after the content, because new files would
    /// change the directory's time and inherit its default ACL.
    entry: Option<Entry>,
}

/// The open directories, beginning with the root.
pub(super) struct Restorer(Vec<Level>);

impl Restorer {
    pub(super) fn new(root: &Path) -> io::Result<Self> {
        Ok(Self(vec![Level {
            name: OsString::new(),
            directory: Directory::at(root)?,
            entry: None,
        }]))
    }

    /// Creates an entry. For a regular file, `content` has the data of its extents. A later entry
    /// replaces an earlier one, except for a directory.
    pub(super) fn add(&mut self, entry: Entry, content: &mut impl BufRead) -> io::Result<()> {
        if let Kind::Directory = entry.kind {
            let depth = self.enter(&entry.path)?;
            self.0[depth].entry = Some(entry);
            return Ok(());
        }
        let (parent, name) = split(&entry.path)?;
        let depth = self.enter(parent)?;
        let location = self.0[depth].directory.join(name);
        match self.create(&entry, &location, content) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                if matches!(&entry.kind, Kind::HardLink(first) if *first == entry.path) {
                    return Ok(());
                }
                fs::remove_file(&location)?;
                self.create(&entry, &location, content)?;
            }
            created => created?,
        }
        match entry.kind {
            Kind::HardLink(_) => Ok(()),
            _ => apply(&entry.properties, &location),
        }
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.leave(0)
    }

    /// Creates and opens the directories of a path, and returns the index of its last one.
    fn enter(&mut self, path: &Path) -> io::Result<usize> {
        let levels = self.0[1..].iter().zip(path);
        let shared = levels.take_while(|(level, name)| level.name == *name);
        let shared = shared.count();
        self.leave(shared + 1)?;
        for (parent, name) in path.iter().enumerate().skip(shared) {
            if self.0.len() >= MAX_DEPTH {
                return Err(too_deep());
            }
            let location = self.0[parent].directory.join(name);
            match DirBuilder::new().mode(0o755).create(&location) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => created?,
            }
            let directory = self.0[parent].directory.enter(name)?;
            self.0.push(Level {
                name: name.to_owned(),
                directory,
                entry: None,
            });
        }
        Ok(self.0.len() - 1)
    }

    fn leave(&mut self, remaining: usize) -> io::Result<()> {
        for level in self.0.drain(remaining..).rev() {
            if let Some(entry) = level.entry {
                apply(&entry.properties, &level.directory.join(".")).map_err(at(&entry.path))?;
            }
        }
        Ok(())
    }

    fn create(&self, entry: &Entry, location: &Path, content: &mut impl BufRead) -> io::Result<()> {
        match &entry.kind {
            Kind::Directory => Ok(()),
            Kind::Symlink(target) => symlink(target, location),
            Kind::Special(kind, [major, minor]) => {
                let device = makedev(*major, *minor);
                Ok(mknodat(CWD, location, *kind, Mode::RUSR, device)?)
            }
            Kind::HardLink(first) => {
                let (parent, name) = self.0[0].directory.locate(first)?;
                fs::hard_link(parent.join(name), location)
            }
            Kind::File { size, extents } => {
                let mut options = File::options();
                options.write(true).create_new(true).mode(0o600);
                let file = options.open(location)?;
                for mut extent in extents.iter().cloned() {
                    while !extent.is_empty() {
                        let chunk = content.fill_buf()?;
                        let missing = (extent.end - extent.start).try_into().unwrap_or(usize::MAX);
                        let length = chunk.len().min(missing);
                        if length == 0 {
                            return Err(io::ErrorKind::UnexpectedEof.into());
                        }
                        file.write_all_at(&chunk[..length], extent.start)?;
                        content.consume(length);
                        extent.start += length as u64;
                    }
                }
                file.set_len(*size)
            }
        }
    }
}

fn split(path: &Path) -> io::Result<(&Path, &OsStr)> {
    let parts = path.parent().zip(path.file_name());
    parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the root is no directory"))
}

/// Gives a file its properties, and follows no link. The owner is set first, because changing it clears
/// the bits setuid and setgid, and the capabilities.
pub(super) fn apply(properties: &Properties, location: &Path) -> io::Result<()> {
    lchown(location, Some(properties.uid), Some(properties.gid))?;
    for (name, value) in &properties.attributes {
        let failed = |error: rustix::io::Errno| {
            let name = name.escape_ascii();
            let message = format!("could not set the extended attribute {name}: {error}");
            io::Error::new(error.kind(), message)
        };
        lsetxattr(location, name.as_slice(), value, XattrFlags::empty()).map_err(failed)?;
    }
    if !location.symlink_metadata()?.is_symlink() {
        fs::set_permissions(location, Permissions::from_mode(properties.mode))?;
        // Without the capability FSETID, the kernel drops the bit setgid without an error.
        if properties.mode > 0o777
            && fs::metadata(location)?.permissions().mode() & 0o7777 != properties.mode
        {
            let message = format!("could not set the mode {:o}", properties.mode);
            return Err(io::Error::other(message));
        }
    }
    let modified = Timespec {
        tv_sec: properties.modified.0,
        tv_nsec: properties.modified.1.into(),
    };
    let times = Timestamps {
        last_access: modified,
        last_modification: modified,
    };
    Ok(utimensat(CWD, location, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
