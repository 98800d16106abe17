//! A *mirror* is a directory tree that shows some data as it was at its last pass. All functions block.
//!
//! It has copies of the files that change, and hard links to the others, so it needs little room. Each pass changes only what differs.
//! A linked file can change nevertheless, so the mirror must be [checked](Mirror::check) after it was read.

mod pass;
mod seen;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use self::pass::Pass;
pub(super) use self::pass::Writers;
use self::seen::{Seen, Stamp, UNKNOWN, hash};
use super::section::{CONTENT, Section};
use crate::volumes::content::files::{Directory, Inode, Status, has_vanished};

/// The directory with the copies of files, beside the mirror of a section.
const POOL: &str = "pool";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Directory,
    /// A further name of the live file.
    Link,
    /// A further name of the file with this number in the pool.
    Copy(u32),
    Special,
}

/// A name in the mirror, with the state of its live file at the last pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    inode: u64,
    stamp: Stamp,
    form: Form,
}

/// A file in the pool.
#[derive(Debug, Clone, Copy)]
struct Copy {
    number: u32,
    /// That of the live file when it was read.
    stamp: Stamp,
    /// It is up to a microsecond later than that of the live file, if the backup program would otherwise skip the copy.
    modified: i64,
}

/// The mirror of one section.
#[derive(Debug)]
struct Tree {
    section: Section,
    /// The paths of the sections inside it.
    nested: Vec<PathBuf>,
    /// By the hashes of their paths.
    entries: HashMap<u64, Entry>,
    copies: HashMap<Inode, Copy>,
    used_bytes: u64,
    seen: Seen,
    seen_file: PathBuf,
    /// Whether a linked file has changed in a way that the backup program would miss.
    must_read_all: bool,
}

/// The state that all sections share, because a file can be in several.
#[derive(Debug, Default)]
struct Links {
    /// For each linked file, its `ctime` after the mirror's last link or unlink, and the one that it would have without those.
    own_changes: HashMap<Inode, (i64, i64)>,
    /// The files that have changed while they were linked.
    changed: HashSet<Inode>,
    /// The number and the bytes of the copies that were not necessary.
    optional_copies: (usize, u64),
    copies: u32,
}

impl Links {
    fn without_own_changes(&self, mut status: Status) -> Status {
        if let Some((own, original)) = self.own_changes.get(&status.inode)
            && *own == status.changed
        {
            status.changed = *original;
        }
        status
    }

    /// `before` is [without own changes](Self::without_own_changes).
    fn note_own_change(&mut self, before: &Status, after: &Status) {
        if before.inode == after.inode {
            let times = (after.changed, before.changed);
            self.own_changes.insert(after.inode, times);
        }
    }

    fn next_copy(&mut self) -> u32 {
        self.copies += 1;
        self.copies
    }
}

/// A regular file of a mirror.
struct Visit<'a> {
    mirror: &'a Directory,
    mirror_name: &'a OsStr,
    /// `None` if the live directory is gone.
    live: Option<&'a Directory>,
    name: &'a OsStr,
    key: u64,
    directory_key: u64,
}

impl Visit<'_> {
    /// Returns the live file with this name, if it is the one with this status.
    fn live_status(&self, status: &Status) -> Option<Status> {
        let live = self.live?.status(self.name).ok()??;
        (live.inode == status.inode).then_some(live)
    }

    /// Visits the files at or below this entry.
    fn walk(&self, visit: &mut impl FnMut(&Visit<'_>, Status) -> io::Result<()>) -> io::Result<()> {
        let status = self.mirror.require(self.mirror_name)?;
        if status.is_file() {
            return visit(self, status);
        } else if !status.is_directory() {
            return Ok(());
        }
        let mirror = self.mirror.enter(self.mirror_name)?;
        let live = self.live.and_then(|live| live.enter(self.name).ok());
        for name in &mirror.names()? {
            let inner = Visit {
                mirror: &mirror,
                mirror_name: name,
                live: live.as_ref(),
                name,
                key: hash((self.key, name)),
                directory_key: self.key,
            };
            inner.walk(visit)?;
        }
        Ok(())
    }
}

fn walk(
    root: &Path,
    section: &Section,
    mut visit: impl FnMut(&Visit<'_>, Status) -> io::Result<()>,
) -> io::Result<()> {
    let (live, name) = section.open_parent(root)?;
    let top = Visit {
        mirror: &Directory::open(root, &section.work)?,
        mirror_name: OsStr::new(CONTENT),
        live: Some(&live),
        name: &name,
        key: 0,
        directory_key: 0,
    };
    top.walk(&mut visit)
}

/// The mirrors of some sections. `root` is always that of the engine.
#[derive(Debug, Default)]
pub(super) struct Mirror {
    trees: Vec<Tree>,
    links: Links,
}

impl Mirror {
    /// Adds the sections of one part. `directory` has the files with what earlier backups have seen.
    pub(super) fn add(&mut self, sections: &[Section], directory: &Path) {
        for section in sections {
            let name = format!("{:016x}", hash((section.path(), &section.omitted)));
            let seen_file = directory.join(name);
            let positions = sections.iter().map(|other| &other.position);
            let nested = positions.filter_map(|it| it.strip_prefix(&section.position).ok());
            let nested = nested.filter(|path| section.omitted.contains(*path));
            self.trees.push(Tree {
                nested: nested.map(Path::to_owned).collect(),
                section: section.clone(),
                entries: HashMap::new(),
                copies: HashMap::new(),
                used_bytes: 0,
                seen: Seen::read(&seen_file).unwrap_or_default(),
                seen_file,
                must_read_all: false,
            });
        }
    }

    /// Makes a pass. After an error, the mirror can only be removed.
    pub(super) fn update(&mut self, root: &Path, writers: &Writers) -> io::Result<()> {
        for tree in &mut self.trees {
            Pass::run(root, tree, &mut self.links, writers)?;
        }
        Ok(())
    }

    fn tree(&self, section: &Section) -> Option<&Tree> {
        self.trees.iter().find(|tree| tree.section == *section)
    }

    /// Returns the space that the live files of a section have used at the last pass.
    pub(super) fn used_bytes(&self, section: &Section) -> u64 {
        self.tree(section).map_or(0, |tree| tree.used_bytes)
    }

    /// Whether each file of a section that has the size and the time as in a snapshot also has the same content.
    pub(super) fn continues(&self, section: &Section, snapshot: &str) -> bool {
        let tree = self.tree(section);
        tree.is_some_and(|tree| !tree.must_read_all && tree.seen.snapshots.contains(snapshot))
    }

    /// Notes that these snapshots were made of the mirror. Returns the name of a file that has changed since the last pass, if any has.
    ///
    /// The next pass copies such files. A file that was only deleted or renamed has not changed.
    pub(super) fn check(
        &mut self,
        root: &Path,
        mapped: &BTreeSet<u64>,
        snapshots: &BTreeSet<String>,
    ) -> io::Result<Option<PathBuf>> {
        let (links, mut example) = (&mut self.links, None);
        for tree in &mut self.trees {
            tree.seen.snapshots.clear();
            tree.seen.files.clear();
            walk(root, &tree.section, |file, status| {
                let entry = tree.entries.get(&file.key).ok_or(io::ErrorKind::NotFound)?;
                let mut stamp = Stamp::of(&links.without_own_changes(status));
                if entry.form == Form::Link
                    && (stamp.visible != entry.stamp.visible
                        || mapped.contains(&entry.inode)
                        || (stamp != entry.stamp && file.live_status(&status).is_some()))
                {
                    links.changed.insert(status.inode);
                    tree.seen.busy_directories.insert(file.directory_key);
                    example.get_or_insert_with(|| PathBuf::from(file.name));
                    (stamp.visible, stamp.hidden) = (UNKNOWN, UNKNOWN);
                } else {
                    stamp.hidden = entry.stamp.hidden;
                }
                tree.seen.files.insert(file.key, stamp);
                Ok(())
            })?;
            let is_file = |entry: &&Entry| matches!(entry.form, Form::Link | Form::Copy(_));
            if tree.entries.values().filter(is_file).count() != tree.seen.files.len() {
                return Err(io::ErrorKind::NotFound.into());
            }
            tree.seen.snapshots.clone_from(snapshots);
            tree.must_read_all = false;
        }
        Ok(example)
    }

    /// Notes that a snapshot has got another id.
    pub(super) fn rename_snapshot(&mut self, earlier: &str, id: &str) {
        for tree in &mut self.trees {
            if tree.seen.snapshots.remove(earlier) {
                tree.seen.snapshots.insert(id.to_owned());
            }
        }
    }

    /// Removes the links to live files, and stores what the next backup must know. The caller removes the work directories.
    pub(super) fn unlink(mut self, root: &Path) -> io::Result<()> {
        let (links, mut unchanged) = (&mut self.links, Vec::new());
        for (index, tree) in self.trees.iter().enumerate() {
            let result = walk(root, &tree.section, |file, status| {
                let before = links.without_own_changes(status);
                file.mirror.remove(file.mirror_name)?;
                if let Some(after) = file.live_status(&status) {
                    links.note_own_change(&before, &after);
                    if tree.seen.has_content(file.key, Stamp::of(&before)) {
                        unchanged.push((index, file.key, before.inode, before.changed));
                    }
                }
                Ok(())
            });
            match result {
                Err(error) if has_vanished(&error) => {}
                result => result?,
            }
        }
        for (index, key, inode, changed) in unchanged {
            if let Some((own, original)) = links.own_changes.get(&inode)
                && let Some(stamp) = self.trees[index].seen.files.get_mut(&key)
                && *original == changed
            {
                stamp.hidden = hash((inode.number, *own));
            }
        }
        (self.trees.iter_mut()).try_for_each(|tree| tree.seen.write(&tree.seen_file))
    }
}
