//! Applies the changes of a pass to the copy, and verifies the result.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use itertools::Itertools;
use rustix::fs::{AtFlags, FallocateFlags, FileType, Mode, OFlags};

use super::blocks::{Block, BlockSize, Blocks, is_zero};
use super::changes::{Change, damaged};
use super::tree::{Digest, FileId, Kind, Tree};
use crate::docker::labels;
use crate::volumes::content::files::Directory;
use crate::volumes::content::restore::apply;
use crate::volumes::content::walk::BLOCK_BYTES;
use crate::volumes::content::{Properties, at, attributes};

/// The directory beside the copy for the files that are being renamed.
const HELD: &str = "arpanet2-renamed";

/// The result of a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The copy equals what the sender has read. A further pass follows.
    Equal,
    /// The same after the last pass.
    Complete,
    Different,
}

/// The blocks of a file in the copy, as they were read back.
#[derive(Debug)]
struct Content {
    blocks: Blocks,
    /// The file's time afterwards. A write by another program changes it.
    modified: (i64, u32),
}

/// The regular file that is being written.
#[derive(Debug)]
struct OpenFile {
    path: OsString,
    file: File,
    is_sparse: bool,
    blocks: Blocks,
    written: Vec<Block>,
}

/// The state of a copy, as its own node has read it.
#[derive(Debug)]
pub(crate) struct Receiver {
    block: BlockSize,
    tree: Tree,
    contents: HashMap<FileId, Content>,
    open: Option<OpenFile>,
}

impl Receiver {
    /// Returns the receiver for a copy that is an empty directory.
    pub(crate) fn new(block: BlockSize) -> Self {
        Self {
            block,
            tree: Tree::default(),
            contents: HashMap::new(),
            open: None,
        }
    }

    /// Applies a batch to the copy at `root`, whose parent also belongs to the volume. Returns the outcome if a pass ends with it.
    pub(crate) fn apply(&mut self, root: &Path, mut batch: &[u8]) -> io::Result<Option<Outcome>> {
        let copy = Directory::at(root)?;
        let volume = Directory::at(root.parent().ok_or(io::ErrorKind::NotFound)?)?;
        while !batch.is_empty() {
            let change;
            (change, batch) = postcard::take_from_bytes(batch).map_err(|_| damaged())?;
            match change {
                Change::Remove(path) => with_name(&copy, &path, |parent, name| {
                    let is_directory = parent.require(name)?.is_directory();
                    let flags = if is_directory {
                        AtFlags::REMOVEDIR
                    } else {
                        AtFlags::empty()
                    };
                    Ok(rustix::fs::unlinkat(&parent.file, name, flags)?)
                })?,
                Change::Hold(path, number) => with_name(&copy, &path, |parent, name| {
                    std::fs::rename(
                        parent.join(name),
                        volume.create(HELD)?.join(number.to_string()),
                    )
                })?,
                Change::Release(path, number) => with_name(&copy, &path, |parent, name| {
                    std::fs::rename(
                        volume.enter(HELD)?.join(number.to_string()),
                        parent.join(name),
                    )
                })?,
                Change::Create(path, kind) => {
                    with_name(&copy, &path, |parent, name| create(parent, name, &kind))?;
                }
                Change::Link(path, other) => with_name(&copy, &path, |parent, name| {
                    let (other_parent, other) = copy.locate(Path::new(&other))?;
                    std::fs::hard_link(other_parent.join(other), parent.join(name))
                })?,
                Change::Open {
                    path,
                    size,
                    is_sparse,
                } => {
                    let (file, blocks) =
                        with_name(&copy, &path, |parent, name| self.resize(parent, name, size))?;
                    let written = Vec::new();
                    self.open = Some(OpenFile {
                        path,
                        file,
                        is_sparse,
                        blocks,
                        written,
                    });
                }
                Change::Write { offset, length } => {
                    let chunk = batch.split_off(..length).ok_or_else(damaged)?;
                    let open = self.open.as_mut().ok_or_else(damaged)?;
                    open.write(offset, chunk, self.block)
                        .map_err(at(Path::new(&open.path)))?;
                }
                Change::Close(properties) => self.close(&copy, &properties)?,
                Change::Describe(path, properties) => {
                    with_name(&copy, &path, |parent, name| {
                        describe(&parent.join(name), &properties)
                    })?;
                }
                Change::End { digest, is_last } => {
                    volume.remove(HELD)?;
                    return Ok(Some(match (self.digest(root)? == digest, is_last) {
                        (false, _) => Outcome::Different,
                        (true, false) => Outcome::Equal,
                        (true, true) => Outcome::Complete,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Opens a file, and gives it a size. A file with unknown content is emptied first.
    fn resize(
        &mut self,
        parent: &Directory,
        name: &OsStr,
        size: u64,
    ) -> io::Result<(File, Blocks)> {
        let status = parent.require(name)?;
        if !status.is_file() {
            return Err(damaged());
        }
        let file = parent.open_file(name, OFlags::RDWR)?;
        let known = self.contents.remove(&FileId::of(&status));
        let known = known.filter(|content| content.is_current(status.size, status.modified_time));
        let mut blocks = known.map(|content| content.blocks).unwrap_or_default();
        let kept = blocks.resize(size, self.block);
        if kept < status.size {
            file.set_len(kept)?;
        }
        if kept < size {
            file.set_len(size)?;
        }
        Ok((file, blocks))
    }

    fn close(&mut self, copy: &Directory, properties: &Properties) -> io::Result<()> {
        let OpenFile {
            path,
            mut blocks,
            written,
            ..
        } = self.open.take().ok_or_else(damaged)?;
        let status = with_name(copy, &path, |parent, name| {
            describe(&parent.join(name), properties)?;
            parent.require(name)
        })?;
        blocks.update(written);
        let modified = status.modified_time;
        self.contents
            .insert(FileId::of(&status), Content { blocks, modified });
        Ok(())
    }

    fn digest(&mut self, root: &Path) -> io::Result<Digest> {
        (self.tree, _) = self
            .tree
            .list_again(root, labels::now().cast_signed(), true)?;
        self.contents.retain(|id, content| {
            let node = self.tree.nodes.get(id);
            node.is_some_and(|node| content.is_current(node.size, node.properties.modified))
        });
        self.tree.digest(|id| Some(&self.contents.get(&id)?.blocks))
    }
}

impl Content {
    fn is_current(&self, size: u64, modified: (i64, u32)) -> bool {
        (self.blocks.size, self.modified) == (size, modified)
    }
}

impl OpenFile {
    /// Writes whole blocks, and reads them back.
    fn write(&mut self, offset: u64, chunk: &[u8], block: BlockSize) -> io::Result<()> {
        let end = offset
            .checked_add(chunk.len() as u64)
            .filter(|end| *end <= self.blocks.size);
        let (range, mut position) = (offset..end.ok_or_else(damaged)?, 0);
        let pages = chunk
            .chunks(BLOCK_BYTES)
            .map(|page| self.is_sparse && is_zero(page));
        for (count, is_hole) in pages.dedup_with_count() {
            let run = &chunk[position..chunk.len().min(position + count * BLOCK_BYTES)];
            let start = offset + position as u64;
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            if !is_hole
                || rustix::fs::fallocate(&self.file, flags, start, run.len() as u64).is_err()
            {
                self.file.write_all_at(run, start)?;
            }
            position += run.len();
        }
        block.read(&self.file, vec![range], |offset, stored| {
            self.written.extend(block.hash(offset, stored));
            Ok(())
        })
    }
}

/// Runs an operation on the directory and the name of a path in the copy. No link is followed on the way there.
fn with_name<T>(
    copy: &Directory,
    path: &OsStr,
    operation: impl FnOnce(&Directory, &OsStr) -> io::Result<T>,
) -> io::Result<T> {
    let path = Path::new(path);
    let result = copy
        .locate(path)
        .and_then(|(parent, name)| operation(&parent, name));
    result.map_err(at(path))
}

fn create(parent: &Directory, name: &OsStr, kind: &Kind) -> io::Result<()> {
    let (parent, mode) = (&parent.file, Mode::RUSR | Mode::WUSR);
    Ok(match kind {
        Kind::Directory => rustix::fs::mkdirat(parent, name, Mode::RWXU),
        Kind::File => rustix::fs::mknodat(parent, name, FileType::RegularFile, mode, 0),
        Kind::Symlink(target) => rustix::fs::symlinkat(target.as_os_str(), parent, name),
        Kind::Special(bits, [major, minor]) => {
            let device = rustix::fs::makedev(*major, *minor);
            rustix::fs::mknodat(parent, name, FileType::from_raw_mode(*bits), mode, device)
        }
    }?)
}

/// Replaces the properties of a file. It can have attributes from an earlier pass, or from the default ACL of its directory.
fn describe(location: &Path, properties: &Properties) -> io::Result<()> {
    for name in attributes(location)?.keys() {
        if !properties.attributes.contains_key(name) {
            rustix::fs::lremovexattr(location, name.as_slice())?;
        }
    }
    apply(properties, location)
}
