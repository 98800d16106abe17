//! The operations on directories that backups, restores and moves share. All functions block.
//!
//! Containers choose the names and the symbolic links, so each access goes through an open directory, and follows no link.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, StatVfsMountFlags, StatxAttributes,
    StatxFlags, StatxTimestamp, Timespec, Timestamps, UTIME_OMIT, XattrFlags,
};
use rustix::io::Errno;

use super::{MAX_DEPTH, SELINUX_LABEL, attributes, too_deep};

pub(crate) const NANOS_PER_SECOND: i64 = 1_000_000_000;
/// A file can change again within this time without getting other times. A write also sets them before it is complete.
pub(crate) const SETTLING_NANOS: i64 = 2 * NANOS_PER_SECOND;
/// The same while nothing writes, on a file system that stores fractions of seconds.
const TICK_NANOS: i64 = 20_000_000;
/// Copies leave a twentieth of a disk to its applications, and at most this.
const MAX_RESERVE_BYTES: u64 = 1 << 30;

/// The identity of a file on its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Inode {
    pub(crate) device: (u32, u32),
    pub(crate) number: u64,
}

/// The metadata that shows whether a file has changed. Times are nanoseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) kind: FileType,
    pub(crate) inode: Inode,
    pub(crate) size: u64,
    pub(crate) used_bytes: u64,
    pub(crate) modified: i64,
    /// Its `ctime`.
    pub(crate) changed: i64,
    /// The seconds and nanoseconds of `modified`, which ends in the year 2262.
    pub(super) modified_time: (i64, u32),
    /// Includes the type.
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) links: u32,
    /// The major and minor number of a device.
    pub(super) device: [u32; 2],
    is_mount_root: bool,
}

impl Status {
    /// Whether any change of the file after `now` gives it another `ctime`. With `is_quiet`, nothing is writing at that moment.
    pub(crate) fn is_settled(&self, now: i64, is_quiet: bool) -> bool {
        let is_precise = is_quiet && self.changed % NANOS_PER_SECOND != 0;
        let margin = if is_precise {
            TICK_NANOS
        } else {
            SETTLING_NANOS
        };
        self.changed.saturating_add(margin) < now
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.kind == FileType::Directory
    }

    pub(crate) fn is_file(&self) -> bool {
        self.kind == FileType::RegularFile
    }

    /// Whether no link or rename leads from its directory into it. That is also true of a subvolume of btrfs.
    pub(crate) fn is_mount_point(&self, parent: &Self) -> bool {
        self.is_mount_root || (self.is_directory() && self.inode.device != parent.inode.device)
    }
}

fn nanos(time: StatxTimestamp) -> i64 {
    let whole = time.tv_sec.saturating_mul(NANOS_PER_SECOND);
    whole.saturating_add(time.tv_nsec.into())
}

/// Whether an entry has been removed, or replaced by one of another type, since it was listed.
pub(crate) fn has_vanished(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    error.kind() == io::ErrorKind::NotFound || matches!(errno, Some(Errno::NOTDIR | Errno::LOOP))
}

/// An open directory.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) file: File,
    depth: usize,
}

impl Directory {
    /// Opens a path of the engine that has no links. `root` is that of the engine.
    pub(crate) fn open(root: &Path, path: &Path) -> io::Result<Self> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let file = rustix::fs::openat2(File::open(root)?, path, flags, Mode::empty(), resolve)?;
        Ok(Self {
            file: file.into(),
            depth: 0,
        })
    }

    /// Opens a path of this process, whose last part is no link.
    pub(super) fn at(path: &Path) -> io::Result<Self> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Self {
            file: rustix::fs::open(path, flags, Mode::empty())?.into(),
            depth: 0,
        })
    }

    /// Returns the directory and the name of a relative path. The empty path has the name `.`.
    pub(super) fn locate<'a>(&self, path: &'a Path) -> io::Result<(Self, &'a OsStr)> {
        let (file, depth) = (self.file.try_clone()?, self.depth);
        let (mut directory, mut last) = (Self { file, depth }, None);
        for component in path.components() {
            let Component::Normal(name) = component else {
                let message = "it leads out of the volume";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            };
            if let Some(parent) = last.replace(name) {
                directory = directory.enter(parent)?;
            }
        }
        Ok((directory, last.unwrap_or(OsStr::new("."))))
    }

    pub(crate) fn enter(&self, name: impl AsRef<OsStr>) -> io::Result<Self> {
        self.enter_with(name.as_ref(), ResolveFlags::empty())
    }

    fn enter_with(&self, name: &OsStr, resolve: ResolveFlags) -> io::Result<Self> {
        if self.depth > MAX_DEPTH {
            return Err(too_deep());
        }
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Self {
            file: rustix::fs::openat2(&self.file, name, flags, Mode::empty(), resolve)?.into(),
            depth: self.depth + 1,
        })
    }

    /// Opens a directory in this one, and creates it first if it is missing. Only root can enter a new one.
    pub(crate) fn create(&self, name: impl AsRef<OsStr>) -> io::Result<Self> {
        match rustix::fs::mkdirat(&self.file, name.as_ref(), Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => self.enter(name),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens a regular file. Another type counts as missing. `CREATE` is only for directories that no container can change.
    pub(crate) fn open_file(&self, name: impl AsRef<OsStr>, access: OFlags) -> io::Result<File> {
        // A container can replace the file by a device, on which even an open has effects. So its type is checked first.
        let is_own = access.contains(OFlags::CREATE);
        let flags = if is_own { access } else { OFlags::PATH };
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mode = Mode::RUSR | Mode::WUSR;
        let file = File::from(rustix::fs::openat(&self.file, name.as_ref(), flags, mode)?);
        if !file.metadata()?.is_file() {
            return Err(io::ErrorKind::NotFound.into());
        } else if is_own {
            return Ok(file);
        }
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
    }

    /// Returns a path that stays in this directory, whatever happens to its parents.
    pub(crate) fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}", self.file.as_raw_fd())).join(name)
    }

    /// Returns the target of a symbolic link. Another type counts as missing.
    pub(super) fn read_link(&self, name: &OsStr) -> io::Result<PathBuf> {
        match rustix::fs::readlinkat(&self.file, name, Vec::new()) {
            Err(Errno::INVAL) => Err(io::ErrorKind::NotFound.into()),
            target => Ok(OsStr::from_bytes(target?.as_bytes()).into()),
        }
    }

    pub(crate) fn names(&self) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.file)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if name != b"." && name != b".." {
                names.push(OsStr::from_bytes(name).to_owned());
            }
        }
        Ok(names)
    }

    /// Returns `None` for a missing entry.
    pub(crate) fn status(&self, name: impl AsRef<OsStr>) -> io::Result<Option<Status>> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        let found = rustix::fs::statx(&self.file, name.as_ref(), flags, StatxFlags::BASIC_STATS);
        let found = match found {
            Err(Errno::NOENT) => return Ok(None),
            found => found?,
        };
        Ok(Some(Status {
            kind: FileType::from_raw_mode(found.stx_mode.into()),
            inode: Inode {
                device: (found.stx_dev_major, found.stx_dev_minor),
                number: found.stx_ino,
            },
            size: found.stx_size,
            used_bytes: found.stx_blocks * 512,
            modified: nanos(found.stx_mtime),
            changed: nanos(found.stx_ctime),
            modified_time: (found.stx_mtime.tv_sec, found.stx_mtime.tv_nsec),
            mode: found.stx_mode.into(),
            owner: (found.stx_uid, found.stx_gid),
            links: found.stx_nlink,
            device: [found.stx_rdev_major, found.stx_rdev_minor],
            is_mount_root: found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
        }))
    }

    /// Same as [`status`](Self::status), and fails for a missing entry.
    pub(crate) fn require(&self, name: impl AsRef<OsStr>) -> io::Result<Status> {
        self.status(name)?
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(crate) fn is_read_only(&self) -> io::Result<bool> {
        let flags = rustix::fs::fstatvfs(&self.file)?.f_flag;
        Ok(flags.contains(StatVfsMountFlags::RDONLY))
    }

    /// Returns the bytes that copies can still use on its file system.
    pub(crate) fn room(&self) -> io::Result<u64> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        let reserve = (disk.f_blocks * disk.f_frsize / 20).min(MAX_RESERVE_BYTES);
        Ok((disk.f_bavail * disk.f_frsize).saturating_sub(reserve))
    }

    /// Writes all cached changes of its file system to the disk.
    pub(crate) fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.file)?)
    }

    /// Deletes an entry with its content, if it exists. Fails at a mount point, and deletes nothing below that.
    pub(crate) fn remove(&self, name: impl AsRef<OsStr>) -> io::Result<()> {
        let name = name.as_ref();
        match rustix::fs::unlinkat(&self.file, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => return Ok(()),
            Err(Errno::ISDIR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut inner = self.enter_with(name, ResolveFlags::NO_XDEV)?;
        // The replaced data of a restore is some levels below its former place.
        inner.depth = inner.depth.min(MAX_DEPTH);
        for name in inner.names()? {
            inner.remove(name)?;
        }
        Ok(rustix::fs::unlinkat(&self.file, name, AtFlags::REMOVEDIR)?)
    }
}

/// Sets the time of a file's last modification.
pub(crate) fn set_modified(path: &Path, nanos: i64) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: nanos.div_euclid(NANOS_PER_SECOND),
            tv_nsec: nanos.rem_euclid(NANOS_PER_SECOND),
        },
    };
    let flags = AtFlags::SYMLINK_NOFOLLOW;
    Ok(rustix::fs::utimensat(CWD, path, &times, flags)?)
}

/// Gives a file the owner, the mode and the extended attributes of another one. It changes only what differs, because SMB and FAT refuse most changes.
///
/// The owner is set first, because that clears the bits setuid and setgid, and the capabilities.
pub(crate) fn copy_permissions(model: &Path, path: &Path) -> io::Result<()> {
    let (wanted, present) = (model.symlink_metadata()?, path.symlink_metadata()?);
    if (wanted.uid(), wanted.gid()) != (present.uid(), present.gid()) {
        lchown(path, Some(wanted.uid()), Some(wanted.gid()))?;
    }
    let (wanted_attributes, present_attributes) = (attributes(model)?, attributes(path)?);
    for name in present_attributes.keys() {
        if !wanted_attributes.contains_key(name) {
            rustix::fs::lremovexattr(path, name.as_slice())?;
        }
    }
    for (name, value) in &wanted_attributes {
        if present_attributes.get(name) != Some(value) {
            rustix::fs::lsetxattr(path, name.as_slice(), value, XattrFlags::empty())?;
        }
    }
    let present = path.symlink_metadata()?;
    if !present.is_symlink() && wanted.mode() != present.mode() {
        fs::set_permissions(path, Permissions::from_mode(wanted.mode() & 0o7777))?;
    }
    Ok(())
}

/// Gives a directory the SELinux label of another file, so that its new files inherit that. Hosts without SELinux have none.
pub(crate) fn copy_label(model: &Path, directory: &Path) {
    let mut label = [0; 1024];
    if let Ok(length) = rustix::fs::lgetxattr(model, SELINUX_LABEL, &mut label[..]) {
        let flags = XattrFlags::empty();
        let _ = rustix::fs::lsetxattr(directory, SELINUX_LABEL, &label[..length], flags);
    }
}
