//! Divides data at its mount points, because no link and no rename crosses one. All functions block.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::source::Part;
use crate::volumes::content::files::{Directory, has_vanished};

/// The start of the names of work directories. Backups and restores skip such names at any level.
const WORK_PREFIX: &str = ".arpanet2-work-";
/// The name of a section's copy, which can be a single file.
pub(super) const CONTENT: &str = "content";

/// A directory with its content on the same mount, or a single file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Section {
    /// The path of its part.
    pub(super) part: PathBuf,
    /// Its path below that. Empty for the first section of a part.
    pub(super) position: PathBuf,
    /// The paths below it that do not belong to it: exclusions, and mount points.
    pub(super) omitted: BTreeSet<PathBuf>,
    /// A directory for copies on the same mount. It is beside the section if possible, and otherwise inside.
    pub(super) work: PathBuf,
}

impl Section {
    /// Returns the sections of a part, with each outer one before those inside it. `id` makes the names of work directories unique.
    ///
    /// Read-only mounts and mounts of single files inside the part belong to no section.
    pub(super) fn find_all(root: &Path, part: &Part, id: &str) -> io::Result<Vec<Self>> {
        let (mut sections, mut positions) = (Vec::new(), vec![PathBuf::new()]);
        while let Some(position) = positions.pop() {
            let excluded = part.excluded.iter();
            let excluded = excluded.filter_map(|path| path.strip_prefix(&position).ok());
            let mut section = Self {
                part: part.path.clone(),
                omitted: excluded.map(Path::to_owned).collect(),
                work: PathBuf::new(),
                position,
            };
            let (parent, name) = section.open_parent(root)?;
            let (path, own) = (section.path(), parent.require(".")?);
            let work = format!("{WORK_PREFIX}{id}-{}", sections.len());
            section.work = path.with_file_name(&work);
            if let Some(status) = parent.status(&name)?.filter(|it| it.is_directory()) {
                if status.is_mount_point(&own) {
                    section.work = path.join(work);
                }
                let mut mounts = Vec::new();
                section.find_mounts(&parent.enter(&name)?, Path::new(""), &mut mounts)?;
                for (path, is_section) in mounts {
                    positions.extend(is_section.then(|| section.position.join(&path)));
                    section.omitted.insert(path);
                }
            }
            sections.push(section);
        }
        Ok(sections)
    }

    /// Adds the mount points below a directory, and whether each is a writable directory.
    fn find_mounts(
        &self,
        directory: &Directory,
        path: &Path,
        mounts: &mut Vec<(PathBuf, bool)>,
    ) -> io::Result<()> {
        let own = directory.require(".")?;
        for name in self.names(directory, path)? {
            let mut visit = || {
                let status = directory.require(&name)?;
                if status.is_mount_point(&own) {
                    let is_section =
                        status.is_directory() && !directory.enter(&name)?.is_read_only()?;
                    mounts.push((path.join(&name), is_section));
                } else if status.is_directory() {
                    self.find_mounts(&directory.enter(&name)?, &path.join(&name), mounts)?;
                }
                Ok(())
            };
            match visit() {
                Err(error) if has_vanished(&error) => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Fails if something has been mounted inside it since it was found.
    pub(super) fn check_mounts(&self, root: &Path) -> io::Result<()> {
        let ((parent, name), mut mounts) = (self.open_parent(root)?, Vec::new());
        if parent.status(&name)?.is_some_and(|it| it.is_directory()) {
            self.find_mounts(&parent.enter(&name)?, Path::new(""), &mut mounts)?;
        }
        match mounts.first() {
            Some((path, _)) => {
                let path = self.path().join(path);
                let message = format!("{} has been mounted meanwhile", path.display());
                Err(io::Error::other(message))
            }
            None => Ok(()),
        }
    }

    pub(super) fn path(&self) -> PathBuf {
        PathBuf::from_iter(self.part.iter().chain(&self.position))
    }

    pub(super) fn is_nested(&self) -> bool {
        !self.position.as_os_str().is_empty()
    }

    /// Whether containers can see its work directory.
    pub(super) fn contains_work(&self) -> bool {
        self.work.starts_with(self.path())
    }

    /// Returns the directory that has it, and its name there.
    pub(super) fn open_parent(&self, root: &Path) -> io::Result<(Directory, OsString)> {
        open_parent(root, &self.path())
    }

    /// Opens its work directory, and creates that if it is missing.
    pub(super) fn open_work(&self, root: &Path) -> io::Result<Directory> {
        let (parent, name) = open_parent(root, &self.work)?;
        parent.create(name)
    }

    pub(super) fn remove_work(&self, root: &Path) -> io::Result<()> {
        match open_parent(root, &self.work) {
            Ok((parent, name)) => parent.remove(name),
            Err(error) if has_vanished(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the names that belong to it in a directory, which has this path below it.
    pub(super) fn names(&self, directory: &Directory, path: &Path) -> io::Result<Vec<OsString>> {
        let here = self.omitted.iter().filter(|it| it.parent() == Some(path));
        let omitted = Vec::from_iter(here.filter_map(|it| it.file_name()));
        let is_work = |name: &OsStr| name.as_bytes().starts_with(WORK_PREFIX.as_bytes());
        let mut names = directory.names()?;
        names.retain(|name| !is_work(name) && !omitted.contains(&name.as_os_str()));
        Ok(names)
    }

    /// Whether a path below it has an omitted one below itself.
    pub(super) fn leads_to_omitted(&self, path: &Path) -> bool {
        self.omitted.iter().any(|other| other.starts_with(path))
    }
}

fn open_parent(root: &Path, path: &Path) -> io::Result<(Directory, OsString)> {
    let parts = path.parent().zip(path.file_name());
    let (parent, name) = parts.ok_or(io::ErrorKind::InvalidInput)?;
    Ok((Directory::open(root, parent)?, name.to_owned()))
}
