//! Stores each secret in a file of its own, so that a change writes little. All functions block.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use arpanet_core::NodeAddr;
use arpanet_util::file::{create_dir_durably, remove_temporary_files, replace_file};
use arpanet_util::input::{self, MAX_STATE_BYTES};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

/// The time of a write in milliseconds since 1970, and its node. The time exceeds that of the value which the write has replaced.
pub(crate) type Version = (u64, NodeAddr);

/// The latest write of a key, as a file and a message have it.
#[derive(derive_more::Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) version: Version,
    /// `null` after a deletion. The entry stays, so that a node with an old disk cannot bring the value back.
    ///
    /// It stays text, because parsed JSON takes about twenty times as much memory.
    #[debug(skip)]
    pub(crate) value: Arc<RawValue>,
}

fn path_of(directory: &Path, key: &str) -> PathBuf {
    directory.join(format!("{}.json", hex::encode(&Sha256::digest(key)[..16])))
}

/// Reads all entries. Damaged files are skipped, because other nodes send their content again.
pub(crate) fn read_all(directory: &Path) -> io::Result<Vec<Entry>> {
    if !directory.try_exists()? {
        return Ok(Vec::new());
    }
    remove_temporary_files(directory)?;
    let mut entries = Vec::new();
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        let content = input::read(&path, MAX_STATE_BYTES).ok();
        // The parser's message can quote the secret.
        match content.and_then(|content| serde_json::from_slice(&content).ok()) {
            Some(entry) => entries.push(entry),
            None => tracing::warn!(path = %path.display(), "skipping a damaged file with a secret"),
        }
    }
    Ok(entries)
}

/// Writes an entry, which survives a power cut after the next [`sync`].
pub(crate) fn write(directory: &Path, entry: &Entry) -> io::Result<()> {
    create_dir_durably(directory, 0o700)?;
    let path = path_of(directory, &entry.key);
    replace_file(&path, &serde_json::to_vec(entry)?, 0o600)
}

pub(crate) fn sync(directory: &Path) -> io::Result<()> {
    fs::File::open(directory)?.sync_all()
}
