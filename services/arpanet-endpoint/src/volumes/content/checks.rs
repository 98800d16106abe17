//! Measures a directory tree, and compares it with its copy or its earlier state.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::Kind;
use super::files::NANOS_PER_SECOND;
use super::walk::{BLOCK_BYTES, Found, entries, walk};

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

/// Sums up the files of a walk.
#[derive(Default)]
pub(super) struct Meter {
    usage: Usage,
    hasher: Sha256,
}

impl Meter {
    pub(super) fn add(&mut self, Found { path, status, .. }: &Found<'_>) {
        let links = if status.is_directory() {
            1
        } else {
            status.links.max(1)
        };
        self.usage.files += 1;
        self.usage.bytes += status.used_bytes / u64::from(links);
        let seconds = status.changed.div_euclid(NANOS_PER_SECOND);
        let nanos = status.changed.rem_euclid(NANOS_PER_SECOND);
        let numbers = [status.size, seconds.cast_unsigned(), nanos.cast_unsigned()];
        add(&mut self.hasher, path.as_os_str().as_bytes(), &numbers);
    }

    pub(super) fn finish(mut self) -> Usage {
        self.usage.fingerprint = hex::encode(self.hasher.finalize());
        self.usage
    }
}

/// Measures a tree from the metadata of its files, without reading their content.
pub(crate) fn measure(root: &Path) -> io::Result<Usage> {
    let mut meter = Meter::default();
    walk(root, |found| {
        meter.add(found);
        Ok(())
    })?;
    Ok(meter.finish())
}

/// Returns a hash of all entries, with a CRC-32 of each block of their content.
///
/// File systems store holes and fractions of seconds differently, so the hash ignores both.
pub(crate) fn digest(root: &Path) -> io::Result<String> {
    let mut hasher = Sha256::new();
    entries(root, |entry, content| {
        let properties = &entry.properties;
        let owner = [properties.mode, properties.uid, properties.gid].map(u64::from);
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
        add(&mut hasher, b"", &[properties.modified.0.cast_unsigned()]);
        for text in properties.attributes.iter().flat_map(<[_; 2]>::from) {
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
