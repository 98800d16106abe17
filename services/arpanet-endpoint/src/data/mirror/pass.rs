//! One pass that brings the mirror of a section up to date. All functions block.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::seen::{Stamp, UNKNOWN, hash};
use super::{Copy, Entry, Form, Links, POOL, Tree};
use crate::data::patch::{check_deadline, patch};
use crate::data::section::CONTENT;
use crate::volumes::content::files::{
    Directory, NANOS_PER_SECOND, SETTLING_NANOS, Status, copy_permissions, has_vanished,
    set_modified,
};

/// Files that have changed within this time are likely to change again. Larger ones count for a minute, unless they have changed before.
const RECENT_NANOS: i64 = 24 * 60 * 60 * NANOS_PER_SECOND;
const MAX_SMALL_BYTES: u64 = 64 << 20;
/// The limits for the copies of files that are only likely to change.
const MAX_OPTIONAL_COPIES: usize = 5_000;
const MAX_OPTIONAL_BYTES: u64 = 4 << 30;

/// What a pass knows about the writers.
#[derive(Debug, Default)]
pub(in crate::data) struct Writers {
    /// The inodes of the files that they have mapped for writing. Such a write need not change any time.
    pub(in crate::data) mapped: BTreeSet<u64>,
    /// The latest end of their pause. `None` while they run.
    pub(in crate::data) deadline: Option<Instant>,
}

/// A name in the live data, and its place in the mirror.
#[derive(Clone, Copy)]
struct Place<'a> {
    live: &'a Directory,
    name: &'a OsStr,
    mirror: &'a Directory,
    mirror_name: &'a OsStr,
    key: u64,
    directory_key: u64,
}

pub(super) struct Pass<'a> {
    tree: &'a mut Tree,
    links: &'a mut Links,
    writers: &'a Writers,
    pool: Directory,
    /// The entries of the previous pass.
    earlier: HashMap<u64, Entry>,
    /// The copies that this pass has not visited yet.
    earlier_copies: HashMap<super::Inode, Copy>,
    now: i64,
    /// The number of changes in the mirror so far.
    changes: u64,
}

impl<'a> Pass<'a> {
    pub(super) fn run(
        root: &Path,
        tree: &'a mut Tree,
        links: &'a mut Links,
        writers: &'a Writers,
    ) -> io::Result<()> {
        let (live, name) = tree.section.open_parent(root)?;
        let work = tree.section.open_work(root)?;
        let capacity = tree.entries.len();
        tree.used_bytes = 0;
        let mut pass = Self {
            pool: work.create(POOL)?,
            earlier: std::mem::replace(&mut tree.entries, HashMap::with_capacity(capacity)),
            earlier_copies: std::mem::take(&mut tree.copies),
            now: crate::docker::labels::now().cast_signed(),
            changes: 0,
            tree,
            links,
            writers,
        };
        let place = Place {
            live: &live,
            name: &name,
            mirror: &work,
            mirror_name: OsStr::new(CONTENT),
            key: 0,
            directory_key: 0,
        };
        pass.update(place, Path::new(""), true)?;
        for copy in pass.earlier_copies.values() {
            pass.pool.remove(copy.number.to_string())?;
        }
        Ok(())
    }

    /// Updates one entry. `parent` is the path of its directory below the section.
    fn update(&mut self, place: Place<'_>, parent: &Path, is_root: bool) -> io::Result<()> {
        let status = self
            .links
            .without_own_changes(place.live.require(place.name)?);
        let earlier = self.earlier.get(&place.key).copied();
        let entry = match status.kind {
            FileType::Socket => return Err(io::ErrorKind::NotFound.into()),
            FileType::RegularFile => self.update_file(place, &status, earlier)?,
            FileType::Directory if is_root => self.update_directory(place, parent, earlier)?,
            FileType::Directory => {
                self.update_directory(place, &parent.join(place.name), earlier)?
            }
            _ => self.update_special(place, &status, earlier)?,
        };
        self.tree.used_bytes += status.used_bytes;
        self.tree.entries.insert(place.key, entry);
        Ok(())
    }

    fn entry(&self, status: &Status, form: Form) -> Entry {
        let mut stamp = Stamp::of(status);
        if form != Form::Link && !status.is_settled(self.now, self.writers.deadline.is_some()) {
            stamp.hidden = UNKNOWN;
        }
        Entry {
            inode: status.inode.number,
            stamp,
            form,
        }
    }

    /// Makes room for a new entry in the mirror.
    fn vacate(&mut self, place: Place<'_>, earlier: Option<Entry>) -> io::Result<()> {
        self.changes += 1;
        match earlier {
            Some(_) => place.mirror.remove(place.mirror_name),
            None => Ok(()),
        }
    }

    fn update_directory(
        &mut self,
        place: Place<'_>,
        path: &Path,
        earlier: Option<Entry>,
    ) -> io::Result<Entry> {
        let live = place.live.enter(place.name)?;
        let status = live.require(".")?;
        let is_same = earlier.is_some_and(|earlier| earlier.stamp == Stamp::of(&status));
        if earlier.is_none_or(|earlier| earlier.form != Form::Directory) {
            self.vacate(place, earlier)?;
        }
        let (mirror, changes) = (place.mirror.create(place.mirror_name)?, self.changes);
        let names = self.tree.section.names(&live, path)?;
        if !is_same {
            let present = HashSet::<_>::from_iter(&names);
            for name in mirror.names()? {
                if !present.contains(&name) {
                    mirror.remove(name)?;
                }
            }
            // The backup program's container can mount a nested section only at an existing directory.
            let nested = self
                .tree
                .nested
                .iter()
                .filter(|it| it.parent() == Some(path));
            for name in nested.filter_map(|it| it.file_name()) {
                mirror.create(name)?;
            }
        }
        for name in &names {
            check_deadline(self.writers.deadline)?;
            let inner = Place {
                live: &live,
                name,
                mirror: &mirror,
                mirror_name: name,
                key: hash((place.key, name)),
                directory_key: place.key,
            };
            match self.update(inner, path, false) {
                Err(error) if has_vanished(&error) => {
                    self.changes += 1;
                    mirror.remove(name)?;
                }
                result => result?,
            }
        }
        if !is_same || self.changes != changes {
            copy_permissions(&live.join("."), &mirror.join("."))?;
            set_modified(&mirror.join("."), status.modified)?;
        }
        Ok(self.entry(&status, Form::Directory))
    }

    /// Updates a symbolic link, a named pipe or a device.
    fn update_special(
        &mut self,
        place: Place<'_>,
        status: &Status,
        earlier: Option<Entry>,
    ) -> io::Result<Entry> {
        if earlier.is_none_or(|earlier| earlier.stamp != Stamp::of(status)) {
            self.vacate(place, earlier)?;
            let model = place.live.join(place.name);
            let path = place.mirror.join(place.mirror_name);
            if status.kind == FileType::Symlink {
                std::os::unix::fs::symlink(model.read_link()?, &path)?;
            } else {
                let device = model.symlink_metadata()?.rdev();
                rustix::fs::mknodat(rustix::fs::CWD, &path, status.kind, Mode::RUSR, device)?;
            }
            copy_permissions(&model, &path)?;
            set_modified(&path, status.modified)?;
        }
        Ok(self.entry(status, Form::Special))
    }

    fn update_file(
        &mut self,
        place: Place<'_>,
        status: &Status,
        earlier: Option<Entry>,
    ) -> io::Result<Entry> {
        let linked = self.entry(status, Form::Link);
        let is_mapped = self.writers.mapped.contains(&status.inode.number);
        let has_copy = self.earlier_copies.contains_key(&status.inode)
            || self.tree.copies.contains_key(&status.inode);
        let has_changed_meanwhile = earlier.is_some_and(|earlier| {
            earlier.inode == linked.inode && earlier.stamp.visible != linked.stamp.visible
        });
        let is_busy = is_mapped
            || has_changed_meanwhile
            || self.now.abs_diff(status.modified) < SETTLING_NANOS.unsigned_abs()
            || self.links.changed.contains(&status.inode);
        let is_in_busy_directory = self
            .tree
            .seen
            .busy_directories
            .contains(&place.directory_key);
        if earlier == Some(linked) && !is_busy && !has_copy && !is_in_busy_directory {
            return Ok(linked);
        }
        let seen = &self.tree.seen;
        let is_known = seen.has_content(place.key, linked.stamp);
        let is_hidden_change = !is_known && seen.might_skip(place.key, linked.stamp);
        let is_worth_copy = is_hidden_change || self.is_likely_to_change(place, status, is_known);
        if has_copy
            || (is_busy && status.used_bytes <= self.pool.room()?)
            || (is_worth_copy && self.take_optional_room(status)?)
        {
            return self.copy(place, status, earlier);
        } else if !is_mapped && (earlier == Some(linked) || self.link(place, status, earlier)?) {
            self.tree.must_read_all |= is_hidden_change;
            return Ok(linked);
        } else if status.used_bytes > self.pool.room()? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.copy(place, status, earlier)
    }

    fn is_likely_to_change(&self, place: Place<'_>, status: &Status, is_known: bool) -> bool {
        let (seen, age) = (&self.tree.seen, self.now.saturating_sub(status.modified));
        let is_small = status.size <= MAX_SMALL_BYTES;
        // A database reuses the files of its log, which can have rested for a long time.
        if is_small && seen.busy_directories.contains(&place.directory_key) {
            return true;
        }
        let limit = if is_small || seen.files.contains_key(&place.key) {
            RECENT_NANOS
        } else {
            60 * NANOS_PER_SECOND
        };
        !is_known && age < limit
    }

    /// Counts a copy that is not necessary. Returns false if the limits forbid it.
    fn take_optional_room(&mut self, status: &Status) -> io::Result<bool> {
        let (count, bytes) = self.links.optional_copies;
        let bytes = bytes + status.used_bytes;
        // These copies take at most half of the room.
        if count >= MAX_OPTIONAL_COPIES
            || bytes > MAX_OPTIONAL_BYTES
            || bytes + status.used_bytes > self.pool.room()?
        {
            return Ok(false);
        }
        self.links.optional_copies = (count + 1, bytes);
        Ok(true)
    }

    /// Returns false if the file cannot have a further link.
    fn link(
        &mut self,
        place: Place<'_>,
        status: &Status,
        earlier: Option<Entry>,
    ) -> io::Result<bool> {
        self.vacate(place, earlier)?;
        let (live, mirror, flags) = (&place.live.file, &place.mirror.file, AtFlags::empty());
        match rustix::fs::linkat(live, place.name, mirror, place.mirror_name, flags) {
            Err(Errno::XDEV | Errno::PERM | Errno::MLINK | Errno::NOTSUP | Errno::NOSYS) => {
                return Ok(false);
            }
            result => result?,
        }
        let after = place.mirror.require(place.mirror_name)?;
        self.links.note_own_change(status, &after);
        Ok(true)
    }

    /// Links the name to the file's copy in the pool, so that all names of one file stay links of each other.
    fn copy(
        &mut self,
        place: Place<'_>,
        status: &Status,
        earlier: Option<Entry>,
    ) -> io::Result<Entry> {
        let (stamp, inode) = (Stamp::of(status), status.inode);
        let is_mapped = self.writers.mapped.contains(&inode.number);
        let visited = self.tree.copies.get(&inode).copied();
        let known = visited.or_else(|| self.earlier_copies.remove(&inode));
        let number = known.map_or_else(|| self.links.next_copy(), |known| known.number);
        let (mut entry, name) = (self.entry(status, Form::Copy(number)), number.to_string());
        if is_mapped {
            entry.stamp.hidden = UNKNOWN;
        }
        let mut copy = visited.unwrap_or(Copy {
            number,
            stamp: entry.stamp,
            modified: status.modified,
        });
        let is_outdated =
            visited.is_none() && (is_mapped || known.is_none_or(|known| known.stamp != stamp));
        if is_outdated {
            let source = place.live.open_file(place.name, OFlags::RDONLY)?;
            let file = self.pool.open_file(&name, OFlags::RDWR | OFlags::CREATE)?;
            patch(&source, &file, self.writers.deadline)?;
            copy_permissions(&place.live.join(place.name), &self.pool.join(&name))?;
        }
        // The backup program notices a change only by the size and the time.
        let seen = &self.tree.seen;
        let must_differ = is_mapped || !seen.has_content(place.key, stamp);
        if must_differ && copy.modified == status.modified && seen.might_skip(place.key, stamp) {
            copy.modified = copy.modified.saturating_add(rand::random_range(1..1_000));
        }
        if is_outdated || known.is_none_or(|known| known.modified != copy.modified) {
            set_modified(&self.pool.join(&name), copy.modified)?;
            let is_rounded = self.pool.require(&name)?.modified != copy.modified;
            self.tree.must_read_all |= must_differ && is_rounded;
        }
        self.tree.copies.insert(inode, copy);
        if earlier.is_none_or(|earlier| earlier.form != entry.form) {
            self.vacate(place, earlier)?;
            let (pool, mirror) = (&self.pool.file, &place.mirror.file);
            match rustix::fs::linkat(pool, &name, mirror, place.mirror_name, AtFlags::empty()) {
                // A file system without links gets a new copy in each pass.
                Err(Errno::PERM | Errno::NOTSUP | Errno::NOSYS) => {
                    rustix::fs::renameat(pool, &name, mirror, place.mirror_name)?;
                    self.tree.copies.remove(&inode);
                }
                result => result?,
            }
        }
        Ok(entry)
    }
}
