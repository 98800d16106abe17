//! Finds what has changed in the original since the previous pass.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use itertools::Itertools;
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::blocks::{BlockSize, Blocks};
use super::changes::{Change, Output};
use super::tree::{FileId, Kind, Tree};
use crate::docker::labels;
use crate::volumes::content::files::{Directory, NANOS_PER_SECOND, has_vanished};
use crate::volumes::content::jobs::{JOB_BYTES, in_parallel, split};
use crate::volumes::content::{Usage, at, extents};

/// The types of ext4, XFS, btrfs and F2FS. After a sync, the first write through a memory mapping gives a file new times there.
/// Elsewhere, as on tmpfs, such a write can leave no trace, so each pass reads all files.
const RELIABLE_FILE_SYSTEMS: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010];

/// A direct write sets the times when it begins, and no sync waits for its end. On a slow disk, it can take this long.
const MAX_WRITE_NANOS: i64 = 60 * NANOS_PER_SECOND;

/// The state of a copy, as the original's node has sent it.
#[derive(Debug)]
pub(crate) struct Sender {
    block: BlockSize,
    tree: Tree,
    contents: HashMap<FileId, Blocks>,
    /// Files that have changed within this time before a pass are read again in the next one.
    pub(super) write_nanos: i64,
}

/// A regular file whose content might have changed.
struct Suspect<'a> {
    path: &'a OsStr,
    id: FileId,
    /// The bytes that the copy keeps at its new size.
    kept: u64,
    is_described: bool,
    /// The blocks among the kept bytes that differ.
    differences: Mutex<Vec<Range<u64>>>,
}

impl Suspect<'_> {
    /// Returns `None` if the path no longer leads to the file.
    fn open(&self, root: &Directory) -> io::Result<Option<File>> {
        let located = root.locate(Path::new(self.path));
        match located.and_then(|(parent, name)| parent.open_file(name, OFlags::RDONLY)) {
            Ok(file) => Ok((file.metadata()?.ino() == self.id.inode.number).then_some(file)),
            Err(error) if has_vanished(&error) => Ok(None),
            Err(error) => Err(at(Path::new(self.path))(error)),
        }
    }
}

impl Sender {
    /// Returns the sender for a copy that is an empty directory.
    pub(crate) fn new(block: BlockSize) -> Self {
        Self {
            block,
            tree: Tree::default(),
            contents: HashMap::new(),
            write_nanos: MAX_WRITE_NANOS,
        }
    }

    /// Writes one pass. Returns the state of the original before it was read, and the number of written bytes.
    ///
    /// During the last pass, nothing may change the original. The caller checks that afterwards, by the returned fingerprint.
    pub(crate) fn pass(
        &mut self,
        root: &Path,
        is_last: bool,
        writer: &mut dyn Write,
    ) -> io::Result<(Usage, u64)> {
        let (now, directory) = (labels::now().cast_signed(), Directory::at(root)?);
        let kind = rustix::fs::fstatfs(&directory.file)?.f_type as u32;
        let device = directory.require(".")?.inode.device;
        let reliable_device = RELIABLE_FILE_SYSTEMS.contains(&kind).then_some(device);
        if reliable_device.is_some() {
            directory.sync()?;
        }
        let (mut tree, usage) = self
            .tree
            .list_again(root, now - self.write_nanos, is_last)?;
        let mut output = Output::new(writer);
        let changed_directories = send_names(&self.tree, &tree, &mut output)?;

        let (mut suspects, mut others, mut visited) = (Vec::new(), Vec::new(), HashSet::new());
        for (path, &id) in &tree.names {
            let node = &tree.nodes[&id];
            let earlier = self
                .tree
                .nodes
                .get(&id)
                .filter(|earlier| earlier.kind == node.kind);
            let is_described = earlier.is_some_and(|earlier| earlier.properties == node.properties);
            if node.kind != Kind::File {
                // A directory stays at its path, whatever happens to the original.
                let is_replaced = id.is_directory() && self.tree.names.get(path) != Some(&id);
                if !is_described || is_replaced || changed_directories.contains(path.as_os_str()) {
                    others.push((path, &node.properties));
                }
            } else if visited.insert(id)
                && !(reliable_device == Some(id.inode.device)
                    && earlier.is_some_and(|earlier| earlier.is_untouched(node.changed, node.size)))
            {
                let blocks = self.contents.entry(id).or_default();
                suspects.push(Suspect {
                    path,
                    id,
                    is_described: is_described && blocks.size == node.size,
                    kept: blocks.resize(node.size, self.block),
                    differences: Mutex::default(),
                });
            }
        }
        self.contents.retain(|id, _| visited.contains(id));
        let mut vanished = self.compare(&directory, &suspects)?;
        for suspect in suspects {
            let id = suspect.id;
            if !self.send_file(&directory, &tree, suspect, &mut output)? {
                vanished.push(id);
            }
        }
        for (path, properties) in others {
            output.send(&Change::Describe(path.clone(), properties.clone()))?;
        }

        // The renaming of its directory hides a file, and does not change its times.
        for id in vanished {
            if is_last {
                return Err(io::Error::other("its files have changed during the copy"));
            }
            tree.nodes
                .entry(id)
                .and_modify(|node| Arc::make_mut(node).changed = None);
        }
        let digest = tree.digest(|id| self.contents.get(&id))?;
        output.send(&Change::End { digest, is_last })?;
        self.tree = tree;
        Ok((usage, output.finish()?))
    }

    /// Finds the differences of the suspects, and returns those that have vanished.
    fn compare(&self, root: &Directory, suspects: &[Suspect<'_>]) -> io::Result<Vec<FileId>> {
        let (block, mut vanished) = (self.block, Vec::new());
        let mut jobs_of = |suspect: &Suspect<'_>| {
            let Some(file) = suspect.open(root)? else {
                vanished.push(suspect.id);
                return Ok(Vec::new());
            };
            // The file can have got holes where the copy has data.
            let copied = self.contents[&suspect.id]
                .offsets()
                .map(|offset| offset..offset + 1);
            let ranges = extents(&file, suspect.kept)?.into_iter().chain(copied);
            let ranges = ranges.map(|range| block.align(&range, &(0..suspect.kept)));
            let (file, jobs) = (Arc::new(file), split(ranges.collect(), JOB_BYTES));
            io::Result::Ok(Vec::from_iter(jobs.map(|job| (Arc::clone(&file), job))))
        };
        let with_content = suspects.iter().filter(|suspect| suspect.kept > 0);
        let jobs = with_content.map(|suspect| {
            jobs_of(suspect).map(|jobs| jobs.into_iter().map(move |job| (suspect, job)))
        });
        in_parallel(jobs.flatten_ok(), |job| {
            let (suspect, (file, range)) = job?;
            let copy = &self.contents[&suspect.id];
            let read = block.read(&file, vec![range], |offset, chunk| {
                for (offset, _) in block.hash(offset, chunk).filter(|own| !copy.contains(*own)) {
                    let range = block.align(&(offset..offset + 1), &(0..suspect.kept));
                    suspect.differences.lock().push(range);
                }
                Ok(())
            });
            read.map_err(at(Path::new(suspect.path)))
        })?;
        Ok(vanished)
    }

    /// Sends the differences of a file, and the part that the copy lacks. Returns false if the file has vanished.
    fn send_file(
        &mut self,
        root: &Directory,
        tree: &Tree,
        mut suspect: Suspect<'_>,
        output: &mut Output<'_>,
    ) -> io::Result<bool> {
        let mut ranges = std::mem::take(suspect.differences.get_mut());
        if suspect.is_described && ranges.is_empty() {
            return Ok(true);
        }
        let (node, block, file) = (&tree.nodes[&suspect.id], self.block, suspect.open(root)?);
        let (size, path) = (node.size, Path::new(suspect.path));
        let data = file.as_ref().map(|file| extents(file, size)).transpose()?;
        let data = data.unwrap_or_default();
        output.send(&Change::Open {
            path: path.into(),
            size,
            is_sparse: data.first() != Some(&(0..size)),
        })?;
        if let Some(file) = &file {
            if suspect.kept < size {
                ranges.extend(
                    data.iter()
                        .map(|range| block.align(range, &(suspect.kept..size))),
                );
            }
            // The file can have changed since its comparison, so the hashes come from the bytes that are sent.
            let mut sent = Vec::new();
            let read = block.read(file, ranges, |offset, chunk| {
                sent.extend(block.hash(offset, chunk));
                let length = chunk.len();
                output.send_with(&Change::Write { offset, length }, chunk)
            });
            read.map_err(at(path))?;
            self.contents.entry(suspect.id).or_default().update(sent);
        }
        output.send(&Change::Close(node.properties.clone()))?;
        Ok(file.is_some())
    }
}

/// Gives the copy the names of the `present` tree. A renamed file keeps its content. Returns the directories whose names have changed.
fn send_names<'a>(
    earlier: &Tree,
    present: &'a Tree,
    output: &mut Output<'_>,
) -> io::Result<HashSet<&'a OsStr>> {
    let persists = |id: &FileId| {
        let nodes = earlier.nodes.get(id).zip(present.nodes.get(id));
        nodes.is_some_and(|(old, new)| old.kind == new.kind)
    };
    let stays = |id: &FileId, other: Option<&FileId>| {
        other.is_some_and(|other| {
            (id.is_directory() && other.is_directory()) || (id == other && persists(id))
        })
    };
    // A name in the copy for each file that has one.
    let (mut places, mut added) = (HashMap::new(), Vec::new());
    for (path, id) in present.names.iter().filter(|(path, _)| !path.is_empty()) {
        if stays(id, earlier.names.get(path)) {
            places.insert(id, path);
        } else {
            added.push((path, id));
        }
    }
    let mut changed_directories = HashSet::new();
    let mut note_parent = |path: &OsStr| {
        let parent = Path::new(path).parent().unwrap_or(Path::new(""));
        let found = present.names.get_key_value(parent.as_os_str());
        changed_directories.extend(found.map(|(parent, _)| parent.as_os_str()));
    };
    let mut held = HashMap::new();
    for (number, (path, id)) in earlier.names.iter().enumerate().rev() {
        if stays(id, present.names.get(path)) {
            continue;
        }
        note_parent(path);
        if !id.is_directory() && persists(id) && !places.contains_key(id) && !held.contains_key(id)
        {
            held.insert(id, number);
            output.send(&Change::Hold(path.clone(), number))?;
        } else {
            output.send(&Change::Remove(path.clone()))?;
        }
    }
    for (path, id) in added {
        note_parent(path);
        let other_name = places.insert(id, path).filter(|_| !id.is_directory());
        output.send(&match (other_name, held.get(id)) {
            (Some(other), _) => Change::Link(path.clone(), other.clone()),
            (None, Some(number)) => Change::Release(path.clone(), *number),
            (None, None) => Change::Create(path.clone(), present.nodes[id].kind.clone()),
        })?;
    }
    Ok(changed_directories)
}
