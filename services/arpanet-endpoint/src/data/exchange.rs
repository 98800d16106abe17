//! Replaces the content of a section by that in its work directory. All functions block.
//!
//! The section's own directory stays, because it can be a mount point. [`clear`] and [`fill`] can each be repeated after a crash.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{OFlags, RenameFlags, renameat, renameat_with};

use super::patch::patch;
use super::section::{CONTENT, Section};
use crate::docker::labels;
use crate::volumes::content::files::{
    Directory, Status, copy_label, copy_permissions, set_modified,
};

/// The directory whose entry [`CONTENT`] is the new content.
pub(super) const NEW: &str = "new";
/// The directory that receives the earlier content.
const OLD: &str = "old";
/// The file by which a member of a group recognizes restored data.
const MARKER: &str = ".arpanet-restored";

/// The present and the new content of a section.
struct Sides {
    parent: Directory,
    name: std::ffi::OsString,
    present: Option<Status>,
    work: Directory,
    new: Directory,
    staged: Option<Status>,
}

impl Sides {
    fn open(root: &Path, section: &Section) -> io::Result<Self> {
        let (parent, name) = section.open_parent(root)?;
        let work = Directory::open(root, &section.work)?;
        let new = work.enter(NEW)?;
        Ok(Self {
            present: parent.status(&name)?,
            staged: new.status(CONTENT)?,
            parent,
            name,
            work,
            new,
        })
    }

    fn are_both(&self, is_kind: fn(&Status) -> bool) -> bool {
        [self.present, self.staged]
            .iter()
            .all(|status| status.as_ref().is_some_and(is_kind))
    }
}

/// Creates an empty place for the new content, and returns the directory [`NEW`].
pub(super) fn reset(root: &Path, section: &Section) -> io::Result<Directory> {
    let ((parent, name), work) = (section.open_parent(root)?, section.open_work(root)?);
    work.remove(NEW)?;
    let new = work.create(NEW)?;
    // New files would otherwise inherit a default ACL.
    let _ = rustix::fs::fremovexattr(&new.file, "system.posix_acl_default");
    copy_label(&parent.join(name), &new.join("."));
    Ok(new)
}

/// Writes the id of a restore into new content that is a directory with entries. The owner of that directory can delete the file.
pub(super) fn mark(root: &Path, section: &Section, id: &str) -> io::Result<()> {
    let sides = Sides::open(root, section)?;
    if !sides.staged.is_some_and(|status| status.is_directory()) {
        return Ok(());
    }
    let content = sides.new.enter(CONTENT)?;
    content.remove(MARKER)?;
    if content.names()?.is_empty() {
        return Ok(());
    }
    let owner = content.file.metadata()?;
    let mut file = content.open_file(MARKER, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
    // SMB and FAT have no owners.
    let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
    let _ = file.set_permissions(PermissionsExt::from_mode(0o644));
    writeln!(file, "{id}")
}

/// Returns whether the new content has any entry. Fails if it cannot replace the section.
pub(super) fn check(root: &Path, section: &Section) -> io::Result<bool> {
    let sides = Sides::open(root, section)?;
    section.check_mounts(root)?;
    let staged = sides.staged.ok_or(io::ErrorKind::NotFound)?;
    if sides.present.is_some_and(|it| it.kind != staged.kind)
        && (section.contains_work() || !section.omitted.is_empty())
    {
        return Err(io::Error::other("the backup has a file in its place"));
    }
    Ok(!staged.is_directory() || !sides.new.enter(CONTENT)?.names()?.is_empty())
}

/// Moves the present content into the work directory. Omitted paths stay, with the directories that lead to them.
pub(super) fn clear(root: &Path, section: &Section) -> io::Result<()> {
    let sides = Sides::open(root, section)?;
    let old = sides.work.create(OLD)?;
    if sides.are_both(Status::is_directory) {
        let present = sides.parent.enter(&sides.name)?;
        clear_directory(section, &present, &old, Path::new(""))
    } else if sides.present.is_some() && !sides.are_both(Status::is_file) {
        let (parent, name) = (&sides.parent.file, &sides.name);
        Ok(renameat(parent, name, &old.file, labels::new_id())?)
    } else {
        Ok(())
    }
}

fn clear_directory(
    section: &Section,
    present: &Directory,
    old: &Directory,
    path: &Path,
) -> io::Result<()> {
    let bin = old.create(labels::new_id())?;
    for name in section.names(present, path)? {
        let inner = path.join(&name);
        if section.leads_to_omitted(&inner) && present.require(&name)?.is_directory() {
            clear_directory(section, &present.enter(&name)?, old, &inner)?;
        } else {
            renameat(&present.file, &name, &bin.file, &name).map_err(at(&inner))?;
        }
    }
    Ok(())
}

/// Moves the new content into a section that is [clear].
pub(super) fn fill(root: &Path, section: &Section) -> io::Result<()> {
    let sides = Sides::open(root, section)?;
    let (parent, name, new) = (&sides.parent, &sides.name, &sides.new);
    if sides.are_both(Status::is_directory) {
        let (present, new) = (parent.enter(name)?, new.enter(CONTENT)?);
        fill_directory(section, &present, &new, Path::new(""))
    } else if sides.are_both(Status::is_file) {
        // A single file keeps its inode, because it can be a mount point, or have further names.
        let source = new.open_file(CONTENT, OFlags::RDONLY)?;
        patch(&source, &parent.open_file(name, OFlags::RDWR)?, None)?;
        copy_permissions(&new.join(CONTENT), &parent.join(name))?;
        set_modified(&parent.join(name), new.require(CONTENT)?.modified)
    } else if sides.staged.is_some() {
        move_in(new, OsStr::new(CONTENT), parent, name)
    } else {
        Ok(())
    }
}

fn fill_directory(
    section: &Section,
    present: &Directory,
    new: &Directory,
    path: &Path,
) -> io::Result<()> {
    let modified = new.require(".")?.modified;
    for name in section.names(new, path)? {
        let inner = path.join(&name);
        if section.leads_to_omitted(&inner) && present.status(&name)?.is_some() {
            if new.require(&name)?.is_directory() {
                fill_directory(section, &present.enter(&name)?, &new.enter(&name)?, &inner)?;
            }
        } else {
            move_in(new, &name, present, &name).map_err(at(&inner))?;
        }
    }
    copy_permissions(&new.join("."), &present.join("."))?;
    set_modified(&present.join("."), modified)
}

/// Also replaces an entry that a program of the host has created since the section was cleared.
fn move_in(new: &Directory, from: &OsStr, present: &Directory, name: &OsStr) -> io::Result<()> {
    if renameat_with(&new.file, from, &present.file, name, RenameFlags::NOREPLACE).is_err() {
        present.remove(name)?;
        renameat(&new.file, from, &present.file, name)?;
    }
    Ok(())
}

fn at<E: Into<io::Error>>(path: &Path) -> impl Fn(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{}: {error}", path.display()))
    }
}
