//! What the backup program has seen of the files of a section. All functions block.
//!
//! That program skips a file whose size and time are those in an earlier snapshot. It cannot use `ctime`, because each link changes that.
//! So this node notes the `ctime` itself, and finds the changes that the program would miss.

use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::Path;

use arpanet_util::file::{create_dir_durably, replace_file_durably};
use serde::{Deserialize, Serialize};

use crate::volumes::content::files::Status;

/// A value that stands for no state of a file.
pub(super) const UNKNOWN: u64 = 0;

pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The hashes of the state of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    /// That of its size and its time, which the backup program compares.
    pub(super) visible: u64,
    /// That of its inode and its `ctime`.
    pub(super) hidden: u64,
}

impl Stamp {
    pub(super) fn of(status: &Status) -> Self {
        Self {
            visible: hash((status.size, status.modified)),
            hidden: hash((status.inode.number, status.changed)),
        }
    }
}

/// A file has this as one line of JSON, and then three numbers for each stamp. Without that file, the next backup reads everything.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Seen {
    /// The hash of a constant, because another version of Rust can hash differently.
    algorithm: u64,
    /// The snapshots that have the files in this state.
    pub(super) snapshots: BTreeSet<String>,
    /// The directories in which a linked file has changed during a backup.
    pub(super) busy_directories: BTreeSet<u64>,
    /// By the hashes of their paths.
    #[serde(skip)]
    pub(super) files: HashMap<u64, Stamp>,
}

impl Seen {
    pub(super) fn read(path: &Path) -> Option<Self> {
        let bytes = std::fs::read(path).ok()?;
        let (header, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
        let mut seen = serde_json::from_slice::<Self>(header).ok()?;
        for numbers in rest.as_chunks::<8>().0.as_chunks::<3>().0 {
            let [key, visible, hidden] = numbers.map(u64::from_le_bytes);
            seen.files.insert(key, Stamp { visible, hidden });
        }
        (seen.algorithm == hash(UNKNOWN)).then_some(seen)
    }

    pub(super) fn write(&mut self, path: &Path) -> io::Result<()> {
        self.algorithm = hash(UNKNOWN);
        let mut bytes = serde_json::to_vec(self)?;
        bytes.push(b'\n');
        for (key, stamp) in &self.files {
            for number in [*key, stamp.visible, stamp.hidden] {
                bytes.extend_from_slice(&number.to_le_bytes());
            }
        }
        let directories = Vec::from_iter(path.ancestors().skip(1).take(2));
        for directory in directories.into_iter().rev() {
            create_dir_durably(directory, 0o700)?;
        }
        replace_file_durably(path, &bytes, 0o600)
    }

    /// Whether the file has not changed since the program has read it.
    pub(super) fn has_content(&self, key: u64, stamp: Stamp) -> bool {
        let seen = self.files.get(&key);
        seen.is_some_and(|seen| seen.hidden == stamp.hidden)
    }

    /// Whether the program might skip a file with this stamp.
    pub(super) fn might_skip(&self, key: u64, stamp: Stamp) -> bool {
        let seen = self.files.get(&key);
        seen.is_some_and(|seen| [stamp.visible, UNKNOWN].contains(&seen.visible))
    }
}
