//! The requests of one service on this node's disk. All functions block.
//!
//! A *part* is a file `START.zst` with lines of JSON, in one frame of Zstandard for each batch. Its time of modification is that of its last request.
//! No agent continues the part of an earlier one, whose last frame might be torn.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arpanet_core::deployment::HttpRequest;
use arpanet_util::file::create_dir_durably;
use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::nanoseconds;

/// A part ends with the batch that reaches this size or this age.
pub(super) const PART_BYTES: u64 = 1 << 20;
const PART_TIME: Duration = Duration::from_secs(60 * 60);
/// A file takes a multiple of this.
const BLOCK_BYTES: u64 = 4 << 10;

/// Why a node lacks requests. An empty file with this name has the time of the last one as its time of modification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[display(rename_all = "lowercase")]
pub(crate) enum Loss {
    /// They exceeded the limit of size.
    Limit,
    /// The proxy has dropped them before the agent read them.
    Overflow,
    /// Their file could not be written.
    Disk,
    /// The node's settings keep none.
    Settings,
}

/// The start of a part in nanoseconds since 1970, and an offset in that part.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Position(pub(super) u64, pub(super) u64);

#[derive(Debug, Clone)]
pub(super) struct Part {
    path: PathBuf,
    pub(super) start: u64,
    pub(super) bytes: u64,
    pub(super) last: SystemTime,
    /// Whether an earlier agent has written it.
    pub(super) is_inherited: bool,
}

impl Part {
    pub(super) const fn end(&self) -> Position {
        Position(self.start, self.bytes)
    }

    /// Passes the batches from an offset on to a function, until that returns false. Returns the next offset.
    pub(super) fn read(
        &self,
        offset: u64,
        mut visit: impl FnMut(Vec<HttpRequest>) -> bool,
    ) -> io::Result<u64> {
        let mut bytes = vec![0; self.bytes.saturating_sub(offset) as usize];
        File::open(&self.path)?.read_exact_at(&mut bytes, offset)?;
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            let mut decoder = zstd::Decoder::with_buffer(&mut unread)?.single_frame();
            let mut lines = Vec::new();
            io::copy(&mut decoder, &mut lines)?;
            drop(decoder);
            let requests = serde_json::Deserializer::from_slice(&lines).into_iter();
            if !visit(requests.collect::<Result<_, _>>()?) {
                break;
            }
        }
        Ok(self.bytes - unread.len() as u64)
    }
}

#[derive(Debug)]
pub(super) struct Files {
    directory: PathBuf,
    /// Sorted by their start.
    pub(super) parts: Vec<Part>,
    /// Whether the last part can get a further batch.
    is_open: bool,
    /// The time of the last missing request, for each cause.
    pub(super) losses: BTreeMap<Loss, SystemTime>,
}

impl Files {
    pub(super) fn open(directory: PathBuf) -> Self {
        let describe = |entry: fs::DirEntry| {
            let (name, metadata) = (entry.file_name(), entry.metadata().ok()?);
            Some(Part {
                path: entry.path(),
                start: name.to_str()?.strip_suffix(".zst")?.parse().ok()?,
                bytes: metadata.len(),
                last: metadata.modified().ok()?,
                is_inherited: true,
            })
        };
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let mut parts = Vec::from_iter(entries.filter_map(describe));
        parts.sort_by_key(|part| part.start);
        let read_loss = |loss: Loss| {
            let file = fs::metadata(directory.join(loss.to_string())).ok()?;
            Some((loss, file.modified().ok()?))
        };
        let losses = [Loss::Limit, Loss::Overflow, Loss::Disk].into_iter();
        Self {
            losses: losses.filter_map(read_loss).collect(),
            directory,
            parts,
            is_open: false,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        let sizes = self.parts.iter().map(|part| part.bytes);
        sizes.map(|bytes| bytes.next_multiple_of(BLOCK_BYTES)).sum()
    }

    /// Appends requests that are sorted by time. Returns the written bytes.
    pub(super) fn append(&mut self, requests: &[HttpRequest]) -> io::Result<u64> {
        let (Some(first), Some(last)) = (requests.first(), requests.last()) else {
            return Ok(0);
        };
        let mut lines = Vec::new();
        for request in requests {
            serde_json::to_writer(&mut lines, request)?;
            lines.push(b'\n');
        }
        let mut compressor = zstd::bulk::Compressor::new(1)?;
        compressor.include_checksum(true)?;
        let frame = compressor.compress(&lines)?;
        let has_room = |part: &mut Part| {
            let end = UNIX_EPOCH + Duration::from_nanos(part.start) + PART_TIME;
            part.bytes < PART_BYTES && first.time < end
        };
        let was_open = std::mem::take(&mut self.is_open);
        let mut part = match self.parts.pop_if(|part| was_open && has_room(part)) {
            Some(part) => part,
            None => {
                create_dir_durably(&self.directory, 0o700)?;
                let earliest = self.parts.last().map_or(0, |part| part.start + 1);
                let start = nanoseconds(first.time).max(earliest);
                Part {
                    path: self.directory.join(format!("{start}.zst")),
                    start,
                    bytes: 0,
                    last: last.time,
                    is_inherited: false,
                }
            }
        };
        let result = write(&mut part, &frame, last.time);
        self.is_open = result.is_ok();
        if part.bytes > 0 {
            self.parts.push(part);
        } else {
            let _ = fs::remove_file(part.path);
        }
        result.map(|()| frame.len() as u64)
    }

    /// Records that requests up to this time are missing.
    pub(super) fn note_loss(&mut self, loss: Loss, time: SystemTime) {
        let until = self.losses.entry(loss).or_insert(time);
        *until = time.max(*until);
        let _ = create_dir_durably(&self.directory, 0o700);
        let file = File::create(self.directory.join(loss.to_string()));
        let _ = file.and_then(|file| file.set_modified(*until));
    }

    /// Deletes the oldest part, and returns the time of its last request.
    pub(super) fn delete_first(&mut self) -> SystemTime {
        let part = self.parts.remove(0);
        let _ = fs::remove_file(part.path);
        self.is_open &= !self.parts.is_empty();
        part.last
    }

    /// Deletes the parts whose first and last time match, and the directory when nothing is left.
    pub(super) fn delete(&mut self, is_obsolete: impl Fn(u64, SystemTime) -> bool) {
        while (self.parts.first()).is_some_and(|part| is_obsolete(part.start, part.last)) {
            self.delete_first();
        }
        let has_ended = |_: &Loss, time: &mut SystemTime| is_obsolete(nanoseconds(*time), *time);
        for (loss, _) in self.losses.extract_if(.., has_ended) {
            let _ = fs::remove_file(self.directory.join(loss.to_string()));
        }
        if self.is_empty() {
            let _ = fs::remove_dir(&self.directory);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.losses.is_empty()
    }
}

fn write(part: &mut Part, frame: &[u8], last: SystemTime) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&part.path)?;
    if let Err(error) = file.write_all(frame) {
        let _ = file.set_len(part.bytes);
        return Err(error);
    }
    (part.bytes, part.last) = (part.bytes + frame.len() as u64, part.last.max(last));
    let _ = file.set_modified(part.last);
    Ok(())
}
