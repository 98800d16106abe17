//! The file of an undo log: one JSON object per line.
//!
//! New records are synced before their change is applied. Undone records are appended without a sync: if a power loss removes
//! such a line, the change is undone again, which has no effect.
//!
//! A log in a later format than 1 starts with the line `{"format_version":N}`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use arpanet_core::{ErrorKind, Result};
use arpanet_util::file::sync_parent;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use arpanet_util::state_format::{NEWER_FORMAT_HINT, check_version};
use nix::fcntl::{FallocateFlags, Flock, FlockArg, fallocate};
use serde::{Deserialize, Serialize};

use super::change::RecordedChange;
use crate::error::{backend_error, system_error};

/// Allocated disk space, in bytes. A node with a full disk needs it to start: it applies about 30 changes with lines of some
/// 300 bytes.
const RESERVED_BYTES: i64 = 64 << 10;

/// A change that is in the log and not undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UndoRecord {
    /// Increases with each record.
    pub(crate) number: u64,
    /// The boot of the kernel in which the change was applied.
    pub(crate) boot_id: String,
    pub(crate) change: RecordedChange,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum LogLine {
    Change(Box<UndoRecord>),
    Undone(u64),
}

/// The open file, locked by this process.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    file: Flock<File>,
    length: u64,
    /// Whether the file's entry in its directory is synced.
    is_directory_synced: bool,
    /// Counts `fsync(2)` calls.
    #[cfg(test)]
    pub(super) sync_count: u32,
}

impl LogFile {
    /// Opens or creates the file, and returns the records that are not undone.
    pub(crate) fn open(path: &Path) -> Result<(Self, Vec<UndoRecord>)> {
        let failed = |error| {
            let message = format!("can't open the undo log {}", path.display());
            system_error("open the undo log", message, error)
        };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path.parent().unwrap_or(Path::new(".")))
            .map_err(failed)?;
        let file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)
            .map_err(failed)?;
        let file =
            Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(
                |(_, error)| match error {
                    nix::Error::EWOULDBLOCK => {
                        let message =
                            format!("another process uses the undo log {}", path.display());
                        backend_error("open the undo log", ErrorKind::Conflict, message)
                            .with_hint("check whether an arpanet2 agent is running")
                    }
                    error => failed(error.into()),
                },
            )?;
        let bytes = input::read_file(&file, MAX_STATE_BYTES).map_err(failed)?;
        check_format(path, &bytes)?;
        let (records, complete_bytes) = parse_log(&bytes).map_err(|(line, error)| {
            let message = format!("line {line} of the undo log {} is invalid", path.display());
            backend_error("open the undo log", ErrorKind::Corrupt, message)
                .with_hint(
                    "the file lists the changes to this host: undo them by hand, then delete it",
                )
                .with_source(error)
        })?;
        let mut log = Self {
            path: path.to_owned(),
            file,
            length: complete_bytes as u64,
            is_directory_synced: !records.is_empty(),
            #[cfg(test)]
            sync_count: 0,
        };
        log.reserve_space();
        if complete_bytes < bytes.len() {
            tracing::warn!(path = %path.display(), "ignoring an incomplete last line of the undo log; its change was not applied");
            log.truncate().map_err(failed)?;
        }
        Ok((log, records))
    }

    /// Marks records as undone by their numbers, and appends new ones. Syncs once if there are new records. If it fails,
    /// nothing is written.
    pub(crate) fn append(&mut self, undone: &[u64], records: &[UndoRecord]) -> Result<()> {
        let undone = undone.iter().map(|number| LogLine::Undone(*number));
        let changes = records.iter().cloned();
        let changes = changes.map(|record| LogLine::Change(Box::new(record)));
        let mut text = Vec::new();
        for line in undone.chain(changes) {
            serde_json::to_writer(&mut text, &line)
                .map_err(|error| self.write_error(error.into()))?;
            text.push(b'\n');
        }
        let result = self.file.write_all(&text).and_then(|()| match records {
            [] => Ok(()),
            _ => self.sync(),
        });
        if let Err(error) = result {
            // An incomplete line in the middle would make the file unreadable.
            if let Err(error) = self.truncate() {
                tracing::error!(path = %self.path.display(), %error, "can't remove an incomplete line from the undo log");
            }
            return Err(self.write_error(error));
        }
        self.length += text.len() as u64;
        Ok(())
    }

    /// Removes all records.
    pub(crate) fn clear(&mut self) -> Result<()> {
        self.length = 0;
        self.truncate().map_err(|error| self.write_error(error))?;
        self.reserve_space();
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        if !self.is_directory_synced {
            sync_parent(&self.path)?;
            self.is_directory_synced = true;
        }
        #[cfg(test)]
        {
            self.sync_count += 1;
        }
        Ok(())
    }

    fn truncate(&mut self) -> io::Result<()> {
        self.file.set_len(self.length)?;
        self.file.seek(io::SeekFrom::End(0)).map(drop)
    }

    /// Allocates disk space beyond the end of the file. Truncating the file has freed it.
    fn reserve_space(&self) {
        let reserved = fallocate(
            &*self.file,
            FallocateFlags::FALLOC_FL_KEEP_SIZE,
            0,
            RESERVED_BYTES,
        );
        // The disk can be full, or the file system may not support it. Later records then need free space.
        if let Err(error) = reserved {
            tracing::debug!(path = %self.path.display(), %error, "can't reserve disk space for the undo log");
        }
    }

    fn write_error(&self, error: io::Error) -> arpanet_core::Error {
        let message = format!("can't write the undo log {}", self.path.display());
        system_error("write the undo log", message, error)
    }
}

/// Rejects the log of a newer release.
pub(super) fn check_format(path: &Path, bytes: &[u8]) -> Result<()> {
    let first_line = bytes.split(|byte| *byte == b'\n').next();
    check_version(first_line.unwrap_or_default()).map_err(|newer| {
        let message = format!("{} {newer}", path.display());
        backend_error("read the undo log", ErrorKind::Incompatible, message)
            .with_hint(NEWER_FORMAT_HINT)
    })
}

/// Returns the records that are not undone, and the length of all complete lines.
///
/// A power loss can leave an incomplete last line. Its change was not applied, because the line was not synced. Other errors
/// are returned with their line number.
pub(super) fn parse_log(
    bytes: &[u8],
) -> std::result::Result<(Vec<UndoRecord>, usize), (usize, serde_json::Error)> {
    let complete_bytes = bytes
        .iter()
        .rposition(|byte| *byte == b'\n')
        .map_or(0, |end| end + 1);
    let mut records: Vec<UndoRecord> = Vec::new();
    for (index, line) in bytes[..complete_bytes]
        .split_inclusive(|byte| *byte == b'\n')
        .enumerate()
    {
        match serde_json::from_slice(line).map_err(|error| (index + 1, error))? {
            LogLine::Change(record) => records.push(*record),
            LogLine::Undone(number) => records.retain(|record| record.number != number),
        }
    }
    Ok((records, complete_bytes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(number: u64) -> UndoRecord {
        UndoRecord {
            number,
            boot_id: "boot".to_owned(),
            change: RecordedChange::PinNamespace {
                path: format!("/run/netns/{number}").into(),
            },
        }
    }

    /// Writes a log with this number of records to a temporary directory.
    fn write_log(count: u64) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state/undo-log");
        let (mut log, _) = LogFile::open(&path).unwrap();
        for number in 1..=count {
            log.append(&[], &[record(number)]).unwrap();
        }
        (directory, path)
    }

    #[test]
    fn rejects_a_second_process() {
        let (_directory, path) = write_log(0);
        let (_held, _) = LogFile::open(&path).unwrap();
        assert_eq!(
            LogFile::open(&path).unwrap_err().kind(),
            ErrorKind::Conflict
        );
    }

    #[test]
    fn omits_undone_records() {
        let (_directory, path) = write_log(2);
        let (mut log, _) = LogFile::open(&path).unwrap();
        log.append(&[1], &[]).unwrap();
        drop(log);
        assert_eq!(LogFile::open(&path).unwrap().1, [record(2)]);
    }

    #[test]
    fn reports_a_damaged_line_and_keeps_the_file() {
        let (_directory, path) = write_log(2);
        let damaged = fs::read_to_string(&path)
            .unwrap()
            .replacen("change", "chance", 1);
        fs::write(&path, &damaged).unwrap();
        let error = LogFile::open(&path).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert!(error.to_string().contains(path.to_str().unwrap()));
        assert_eq!(fs::read_to_string(&path).unwrap(), damaged);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn keeps_all_complete_lines_of_a_truncated_file(count in 1_u64..6, cut in 0_usize..400) {
            let (_directory, path) = write_log(count);
            let bytes = fs::read(&path).unwrap();
            let kept = &bytes[..bytes.len().saturating_sub(cut)];
            fs::write(&path, kept).unwrap();
            let lines = kept.iter().filter(|byte| **byte == b'\n').count() as u64;
            let (mut log, records) = LogFile::open(&path).unwrap();
            prop_assert_eq!(records, (1..=lines).map(record).collect::<Vec<_>>());
            // New records start on a line of their own.
            log.append(&[], &[record(99)]).unwrap();
            drop(log);
            let (_, records) = LogFile::open(&path).unwrap();
            prop_assert_eq!(records, (1..=lines).chain([99]).map(record).collect::<Vec<_>>());
        }
    }
}
