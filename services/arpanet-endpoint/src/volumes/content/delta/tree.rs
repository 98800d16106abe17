//! The names and the metadata of all files below a directory, as one walk has found them.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::FileType;
use serde::{Deserialize, Serialize};

use super::blocks::Blocks;
use crate::volumes::content::Properties;
use crate::volumes::content::checks::{Meter, Usage};
use crate::volumes::content::files::{Inode, Status};
use crate::volumes::content::walk::{Found, walk};

/// The hash of a tree with its content.
pub(super) type Digest = [u8; 32];

/// The identity of a file. It includes the type, because a file system reuses inodes, even during a walk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct FileId {
    pub(super) inode: Inode,
    kind: u32,
}

impl FileId {
    pub(super) fn of(status: &Status) -> Self {
        Self {
            inode: status.inode,
            kind: status.kind.as_raw_mode(),
        }
    }

    pub(super) fn is_directory(self) -> bool {
        self.kind == FileType::Directory.as_raw_mode()
    }
}

/// The part of a file that is fixed at its creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Directory,
    File,
    Symlink(OsString),
    /// A named pipe or a device: the bits of its type, and its major and minor number.
    Special(u32, [u32; 2]),
}

/// A file of any type, which can have several names.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) kind: Kind,
    pub(super) size: u64,
    pub(super) properties: Properties,
    /// Its `ctime`, if that is [settled](Status::is_settled).
    pub(super) changed: Option<i64>,
}

impl Node {
    fn read(found: &Found<'_>, changed: Option<i64>) -> io::Result<Self> {
        let status = &found.status;
        let kind = match status.kind {
            FileType::Directory => Kind::Directory,
            FileType::RegularFile => Kind::File,
            FileType::Symlink => Kind::Symlink(found.directory.read_link(found.name)?.into()),
            other => Kind::Special(other.as_raw_mode(), status.device),
        };
        let properties = consistent_properties(found)?;
        Ok(Self {
            kind,
            size: status.size,
            properties,
            changed,
        })
    }

    /// Whether the file has not changed, given its `changed` and its size in a later walk.
    pub(super) fn is_untouched(&self, changed: Option<i64>, size: u64) -> bool {
        changed.is_some() && (self.changed, self.size) == (changed, size)
    }
}

/// Returns properties that a copy can have. The attributes are read by the file's name, and an ACL must match the mode.
fn consistent_properties(found: &Found<'_>) -> io::Result<Properties> {
    let mut status = found.status;
    loop {
        let properties = Found { status, ..*found }.properties();
        if properties
            .as_ref()
            .is_ok_and(|own| own.attributes.is_empty())
        {
            return properties;
        }
        let current = found.directory.require(found.name)?;
        if FileId::of(&current) != FileId::of(&status) {
            return Err(io::ErrorKind::NotFound.into());
        } else if current.mode == status.mode {
            return properties;
        }
        status = current;
    }
}

#[derive(Debug, Default)]
pub(super) struct Tree {
    /// By their paths, so a directory precedes its content. The root has the empty path.
    pub(super) names: BTreeMap<OsString, FileId>,
    pub(super) nodes: HashMap<FileId, Arc<Node>>,
}

impl Tree {
    /// Lists the present state of this tree. The last arguments are those of [`Status::is_settled`].
    pub(super) fn list_again(
        &self,
        root: &Path,
        now: i64,
        is_quiet: bool,
    ) -> io::Result<(Self, Usage)> {
        let (mut tree, mut meter) = (Self::default(), Meter::default());
        tree.nodes.reserve(self.nodes.len());
        walk(root, |found| {
            meter.add(found);
            let (id, status) = (FileId::of(&found.status), &found.status);
            if let Entry::Vacant(entry) = tree.nodes.entry(id) {
                let changed = status.is_settled(now, is_quiet).then_some(status.changed);
                let node = match self.nodes.get(&id) {
                    Some(node) if node.is_untouched(changed, status.size) => Arc::clone(node),
                    _ => Arc::new(Node::read(found, changed)?),
                };
                entry.insert(node);
            }
            tree.names.insert(found.path.into(), id);
            Ok(())
        })?;
        Ok((tree, meter.finish()))
    }

    /// Returns a hash of the names, the hard links, the properties and the content of all files.
    ///
    /// File systems store fractions of seconds differently, so the hash ignores them.
    pub(super) fn digest<'a>(
        &self,
        content: impl Fn(FileId) -> Option<&'a Blocks>,
    ) -> io::Result<Digest> {
        let (mut hasher, mut first_names) = (blake3::Hasher::new(), HashMap::new());
        for (index, (path, id)) in self.names.iter().enumerate() {
            let first = *first_names.entry(id).or_insert(index);
            let link = (!id.is_directory()).then_some(first);
            let Node {
                kind, properties, ..
            } = &*self.nodes[id];
            let Properties {
                mode,
                uid,
                gid,
                modified,
                attributes,
            } = properties;
            let entry = (
                path,
                link,
                kind,
                mode,
                uid,
                gid,
                modified.0,
                attributes,
                content(*id),
            );
            hasher.update(&postcard::to_vec(&entry).map_err(io::Error::other)?);
        }
        Ok(hasher.finalize().into())
    }
}
