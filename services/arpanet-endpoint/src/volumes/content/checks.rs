//! Measures a directory tree, and compares it with its copy or its earlier state.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::Kind;
use super::walk::{BLOCK_BYTES, entries, walk};

/// The size and the state of a tree.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// The space on the disk.
    pub(crate) bytes: u64,
    /// Includes the root.
    pub(crate) files: u64,
    /// A hash that changes with each write, but not with a reboot.
    pub(crate) fingerprint: String,
}

/// Measures a tree from the metadata of its files, without reading their content.
pub(crate) fn measure(root: &Path) -> io::Result<Usage> {
    let (mut usage, mut hasher) = (Usage::default(), Sha256::new());
    walk(root, |path, _, metadata| {
        let is_dir = metadata.is_dir();
        let links = if is_dir { 1 } else { metadata.nlink().max(1) };
        usage.files += 1;
        usage.bytes += metadata.blocks() * 512 / links;
        let [seconds, nanos] = [metadata.ctime(), metadata.ctime_nsec()].map(i64::cast_unsigned);
        let numbers = [metadata.len(), seconds, nanos];
        add(&mut hasher, path.as_os_str().as_bytes(), &numbers);
        Ok(())
    })?;
    usage.fingerprint = hex::encode(hasher.finalize());
    Ok(usage)
}

/// Returns a hash of all entries, with a CRC-32 of each block of their content.
///
/// File systems store holes and fractions of seconds differently, so the hash ignores both.
pub(crate) fn digest(root: &Path) -> io::Result<String> {
    let mut hasher = Sha256::new();
    entries(root, |entry, content| {
        let owner = [entry.mode, entry.uid, entry.gid].map(u64::from);
        let (link, numbers) = match &entry.kind {
            Kind::Directory => (Path::new(""), [0; 3]),
            Kind::File { size, .. } => (Path::new(""), [1, *size, 0]),
            Kind::Symlink(target) => (&**target, [2, 0, 0]),
            Kind::HardLink(first) => (&**first, [3, 0, 0]),
            Kind::Special(kind, [major, minor]) => (
                Path::new(""),
                [kind.as_raw_mode(), *major, *minor].map(u64::from),
            ),
        };
        add(&mut hasher, entry.path.as_os_str().as_bytes(), &owner);
        add(&mut hasher, link.as_os_str().as_bytes(), &numbers);
        add(&mut hasher, b"", &[entry.modified.tv_sec.cast_unsigned()]);
        for text in entry.attributes.iter().flat_map(<[_; 2]>::from) {
            add(&mut hasher, text, &[]);
        }
        content.read(entry, |offset, chunk| {
            let offsets = (offset..).step_by(BLOCK_BYTES);
            for (block, offset) in chunk.chunks(BLOCK_BYTES).zip(offsets) {
                if *block != [0; BLOCK_BYTES][..block.len()] {
                    add(&mut hasher, b"", &[offset, crc32fast::hash(block).into()]);
                }
            }
            Ok(())
        })
    })?;
    Ok(hex::encode(hasher.finalize()))
}

fn add(hasher: &mut Sha256, bytes: &[u8], numbers: &[u64]) {
    let lengths = [bytes.len() as u64, numbers.len() as u64];
    for number in lengths.iter().chain(numbers) {
        hasher.update(number.to_le_bytes());
    }
    hasher.update(bytes);
}
