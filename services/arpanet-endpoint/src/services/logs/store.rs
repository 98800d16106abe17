//! The kept logs on this node's disk. All methods block.
//!
//! `ID.json` describes a log, and the files `ID.NUMBER.zst` are its *parts*. Each block is one frame of Zstandard, so `zstdcat` reads a part.
//! The limit of size deletes whole parts, so a log that exceeds it keeps its end.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use arpanet_core::blocking::run_blocking;
use arpanet_util::file::{create_dir_durably, replace_file_durably};
use itertools::Itertools;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{RwLock, Semaphore};

use super::{Log, lines};
use crate::docker::labels;
use crate::error::{Error, Result};
use crate::transport::Site;

const DIRECTORY: &str = "logs";
/// A part ends with the block that reaches this size.
const PART_BYTES: u64 = 1 << 20;
/// A file takes a multiple of this.
const FILE_BYTES: u64 = 4 << 10;
/// The number of logs of a service's commands. Each takes memory, and a request in a search.
const MAX_COMMANDS: usize = 1_000;
/// The number of threads that search parts at a time.
const SEARCHING_THREADS: usize = 2;

/// A log in the store.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct KeptLog {
    pub(super) log: Log,
    pub(super) kept_at: SystemTime,
    /// When the container's last run has ended, as its engine reports it. Empty for a running one.
    pub(super) finished: String,
    pub(super) parts: Vec<Part>,
    /// The time up to which the limit of size has deleted lines.
    pub(super) deleted_until: Option<SystemTime>,
    /// Why the lines after the last part are missing.
    pub(super) loss: Option<Loss>,
    /// Whether its file lacks its last change.
    #[serde(skip)]
    is_outdated: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Part {
    number: u64,
    /// The file can be longer, after a failed write.
    pub(super) bytes: u64,
    pub(super) first: SystemTime,
    pub(super) last: SystemTime,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Loss {
    /// Docker cannot read the container's logging driver.
    Driver,
    /// The cause, as the end of a sentence.
    Failure(String),
}

impl KeptLog {
    fn bytes(&self) -> u64 {
        let parts = self.parts.iter();
        FILE_BYTES + (parts.map(|part| part.bytes.next_multiple_of(FILE_BYTES))).sum::<u64>()
    }

    /// Whether it only records that lines were deleted.
    fn is_deleted(&self) -> bool {
        self.parts.is_empty() && self.deleted_until.is_some() && self.log.last.is_some()
    }

    fn end(&mut self, time: SystemTime, loss: Option<Loss>) {
        let last = self.parts.iter().map(|part| part.last).max();
        let is_exact = self.log.is_excerpt && last.is_some();
        self.log.last = if is_exact { last } else { last.max(Some(time)) };
        (self.loss, self.is_outdated) = (loss, true);
    }
}

type KeptLogs = BTreeMap<String, KeptLog>;

#[derive(Debug)]
pub(crate) struct LogStore {
    directory: PathBuf,
    max_bytes: u64,
    /// `None` until the directory is read.
    logs: Mutex<Option<KeptLogs>>,
    /// The descriptions that cannot be parsed, with their modification times. Their files stay until they expire, so that searches report the loss also after a restart.
    damaged: Mutex<BTreeMap<PathBuf, SystemTime>>,
    pub(super) searches: Semaphore,
    /// Each copy from an engine holds this for reading.
    pub(super) copies: Arc<RwLock<()>>,
}

/// Returns the bytes that files in a directory may take, if they take `used` now: at most a quarter of the space that is free without them.
pub(crate) fn budget(directory: &Path, max_bytes: u64, used: u64) -> u64 {
    let free =
        rustix::fs::statvfs(directory).map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    max_bytes.min(free.unwrap_or(u64::MAX).saturating_add(used) / 4)
}

/// Returns the owner whose sizes have the largest sum.
pub(crate) fn largest<K: Ord>(sizes: impl Iterator<Item = (K, u64)>) -> Option<K> {
    let mut sums = BTreeMap::<K, u64>::new();
    for (owner, bytes) in sizes {
        *sums.entry(owner).or_default() += bytes;
    }
    let (owner, _) = sums.into_iter().max_by_key(|(_, bytes)| *bytes)?;
    Some(owner)
}

/// Returns the id of the oldest log of the largest service in the largest project. So each loses lines only while no other has more.
/// The same holds between the replicas of a service and its commands.
fn next_to_shorten(logs: &KeptLogs) -> Option<String> {
    let can_shrink =
        |kept: &&KeptLog| !kept.parts.is_empty() || (kept.log.last.is_some() && !kept.is_deleted());
    let mut all = Vec::from_iter(logs.values().filter(can_shrink));
    let project = largest(all.iter().map(|&kept| (kept.log.project(), kept.bytes())))?;
    all.retain(|kept| kept.log.project() == project);
    let service = largest(all.iter().map(|&kept| (&kept.log.service, kept.bytes())))?;
    all.retain(|kept| kept.log.service == *service);
    let is_command = largest(all.iter().map(|kept| (kept.log.is_command, kept.bytes())))?;
    all.retain(|kept| kept.log.is_command == is_command);
    let age = |kept: &&KeptLog| kept.parts.first().map_or(kept.kept_at, |part| part.last);
    Some(all.into_iter().min_by_key(age)?.log.id.clone())
}

/// Returns the ids of the oldest logs of commands, as far as their service has too many.
fn excess_commands(logs: &KeptLogs) -> Vec<String> {
    let is_counted =
        |kept: &&KeptLog| kept.log.is_command && kept.log.last.is_some() && !kept.is_deleted();
    let by_service = logs
        .values()
        .filter(is_counted)
        .into_group_map_by(|&kept| &kept.log.service);
    let excess = by_service.into_values().flat_map(|mut own| {
        own.sort_by_key(|kept| kept.kept_at);
        own.into_iter().rev().skip(MAX_COMMANDS)
    });
    excess.map(|kept| kept.log.id.clone()).collect()
}

impl LogStore {
    /// Reads the store in the background, so that neither the start of the agent nor a removal waits for that.
    pub(crate) fn start(site: &Site) -> Arc<Self> {
        let store = Arc::new(Self {
            directory: site.config.state_dir.join(DIRECTORY),
            max_bytes: site.config.kept_logs_bytes,
            logs: Mutex::default(),
            damaged: Mutex::default(),
            searches: Semaphore::new(SEARCHING_THREADS),
            copies: Arc::default(),
        });
        let shared = Arc::clone(&store);
        site.spawn(async move { shared.access(|_| ()).await });
        store
    }

    /// Runs calls of the other methods on a blocking thread.
    pub(super) async fn access<T: Send + 'static>(
        self: &Arc<Self>,
        calls: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T> {
        let store = Arc::clone(self);
        let result = run_blocking(move || Ok(store.open().map(|()| calls(&store)))).await?;
        result.map_err(|error| {
            tracing::warn!(%error, "could not read the kept logs");
            Error::internal(format!("the kept logs cannot be read: {error}"))
        })
    }

    fn path(&self, id: &str) -> PathBuf {
        self.directory.join(format!("{id}.json"))
    }

    pub(super) fn part_path(&self, id: &str, part: &Part) -> PathBuf {
        self.directory.join(format!("{id}.{}.zst", part.number))
    }

    fn logs(&self) -> MappedMutexGuard<'_, KeptLogs> {
        MutexGuard::map(self.logs.lock(), Option::get_or_insert_default)
    }

    fn open(&self) -> io::Result<()> {
        let mut logs = self.logs.lock();
        if logs.is_none() {
            *logs = Some(self.load()?);
        }
        Ok(())
    }

    /// Reads all descriptions, and removes the files that an interrupted change has left.
    fn load(&self) -> io::Result<KeptLogs> {
        let mut paths = BTreeSet::new();
        if self.directory.is_dir() {
            for entry in fs::read_dir(&self.directory)? {
                paths.insert(entry?.path());
            }
        }
        let (mut logs, mut unused) = (KeptLogs::new(), paths.clone());
        for path in paths
            .iter()
            .filter(|path| path.extension() == Some("json".as_ref()))
        {
            unused.remove(path);
            let Ok(mut kept) = serde_json::from_slice::<KeptLog>(&fs::read(path)?) else {
                tracing::warn!(path = %path.display(), "deleting a kept log whose description is damaged");
                let written_at = fs::metadata(path)?.modified()?;
                self.damaged.lock().insert(path.clone(), written_at);
                continue;
            };
            if kept.log.last.is_none() {
                let cause = "the agent has stopped during its copy".to_owned();
                kept.end(kept.kept_at, Some(Loss::Failure(cause)));
            }
            for part in &kept.parts {
                unused.remove(&self.part_path(&kept.log.id, part));
            }
            logs.insert(kept.log.id.clone(), kept);
        }
        for path in unused {
            let _ = fs::remove_file(path);
        }
        Ok(logs)
    }

    /// Whether a log with a damaged description might have had lines after a time. This holds for all services, because only that description names the service.
    pub(super) fn has_damage(&self, since: Option<SystemTime>) -> bool {
        self.damaged
            .lock()
            .values()
            .any(|time| Some(*time) >= since)
    }

    /// Deletes the damaged descriptions that were written up to a time.
    pub(super) fn expire_damage(&self, until: Option<SystemTime>) {
        let mut damaged = self.damaged.lock();
        for (path, _) in damaged.extract_if(.., |_, time| Some(*time) <= until) {
            let _ = fs::remove_file(path);
        }
    }

    pub(super) fn get(&self, id: &str) -> Option<KeptLog> {
        self.logs().get(id).cloned()
    }

    pub(super) fn list(&self, is_wanted: impl Fn(&Log) -> bool) -> Vec<Log> {
        let logs = self.logs();
        let all = logs.values().map(|kept| &kept.log);
        all.filter(|log| is_wanted(log)).cloned().collect()
    }

    /// Adds an empty log, in place of one with the same id. It is only in memory until it is [saved](Self::save) or [ended](Self::end).
    pub(super) fn begin(&self, log: Log, finished: String) {
        let mut logs = self.logs();
        self.delete_from(&mut logs, &log.id);
        let kept = KeptLog {
            log,
            kept_at: SystemTime::now(),
            finished,
            parts: Vec::new(),
            deleted_until: None,
            loss: None,
            is_outdated: true,
        };
        logs.insert(kept.log.id.clone(), kept);
    }

    /// Appends a block to a log. Returns false if that was deleted meanwhile.
    pub(super) fn append(&self, id: &str, block: &[u8]) -> io::Result<bool> {
        let Some((first, last)) = lines::time_range(block) else {
            return Ok(true);
        };
        let mut compressor = zstd::bulk::Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        let (frame, mut logs) = (compressor.compress(block)?, self.logs());
        let Some(kept) = logs.get_mut(id) else {
            return Ok(false);
        };
        if kept
            .parts
            .last()
            .is_none_or(|part| part.bytes >= PART_BYTES)
        {
            create_dir_durably(&self.directory, 0o700)?;
            let number = labels::now();
            kept.parts.push(Part {
                number,
                bytes: 0,
                first,
                last,
            });
        }
        (kept.log.first, kept.is_outdated) = (kept.log.first.min(first), true);
        let index = kept.parts.len() - 1;
        let part = &mut kept.parts[index];
        let path = self.part_path(id, part);
        let mut file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?;
        file.write_all(&frame)?;
        part.bytes += frame.len() as u64;
        (part.first, part.last) = (part.first.min(first), part.last.max(last));
        if part.bytes >= PART_BYTES {
            drop(logs);
            file.sync_data()?;
            self.sweep(|_| false);
        }
        Ok(true)
    }

    /// Writes a log to the disk while its copy continues, so that a crash of the agent leaves a record of the loss.
    pub(super) fn save(&self, id: &str) {
        if let Some(kept) = self.logs().get_mut(id) {
            self.write(kept);
        }
    }

    /// Ends the copy of a log, and writes it to the disk.
    pub(super) fn end(&self, id: &str, loss: Option<Loss>) {
        let mut logs = self.logs();
        let Some(kept) = logs.get_mut(id) else { return };
        if let Some(unwritten) = kept.parts.pop_if(|part| part.bytes == 0) {
            let _ = fs::remove_file(self.part_path(id, &unwritten));
        }
        kept.end(SystemTime::now(), loss);
        let is_empty = kept.parts.is_empty() && kept.deleted_until.is_none();
        if is_empty && kept.loss.is_none() && !kept.log.has_failed {
            self.delete_from(&mut logs, id);
        }
        drop(logs);
        self.sweep(|_| false);
    }

    pub(super) fn delete(&self, id: &str) {
        self.delete_from(&mut self.logs(), id);
    }

    fn delete_from(&self, logs: &mut KeptLogs, id: &str) {
        if let Some(kept) = logs.remove(id) {
            let _ = fs::remove_file(self.path(id));
            for part in &kept.parts {
                let _ = fs::remove_file(self.part_path(id, part));
            }
        }
    }

    /// After a failure, the next sweep writes the log again.
    fn write(&self, kept: &mut KeptLog) {
        let id = &kept.log.id;
        let write = || {
            create_dir_durably(&self.directory, 0o700)?;
            if let Some(part) = kept.parts.last().filter(|part| part.bytes > 0) {
                File::open(self.part_path(id, part))?.sync_data()?;
            }
            replace_file_durably(&self.path(id), &serde_json::to_vec(kept)?, 0o600)
        };
        if kept.is_outdated {
            kept.is_outdated = write().is_err();
        }
    }

    /// Whether the disk has the last change of a log, or the store lacks it.
    pub(super) fn is_saved(&self, id: &str) -> bool {
        self.logs().get(id).is_none_or(|kept| !kept.is_outdated)
    }

    /// Deletes the obsolete logs, shortens the others until they fit, and writes all changes.
    pub(super) fn sweep(&self, is_obsolete: impl Fn(&KeptLog) -> bool) {
        let mut logs = self.logs();
        let obsolete = logs.values().filter(|kept| is_obsolete(kept));
        for id in Vec::from_iter(obsolete.map(|kept| kept.log.id.clone())) {
            self.delete_from(&mut logs, &id);
        }
        for id in excess_commands(&logs) {
            while logs.get(&id).is_some_and(|kept| !kept.is_deleted()) {
                self.shorten(&mut logs, &id);
            }
        }
        let used = |logs: &KeptLogs| logs.values().map(KeptLog::bytes).sum();
        let limit = budget(&self.directory, self.max_bytes, used(&logs));
        while used(&logs) > limit
            && let Some(id) = next_to_shorten(&logs)
        {
            self.shorten(&mut logs, &id);
        }
        logs.values_mut().for_each(|kept| self.write(kept));
    }

    /// Deletes the first part of a log. A service keeps one log without parts, which tells a search up to when lines are missing.
    fn shorten(&self, logs: &mut KeptLogs, id: &str) {
        let Some(mut kept) = logs.remove(id) else {
            return;
        };
        let mut until = kept.log.last;
        if !kept.parts.is_empty() {
            let part = kept.parts.remove(0);
            let _ = fs::remove_file(self.part_path(id, &part));
            until = Some(part.last);
        }
        (kept.deleted_until, kept.is_outdated) = (kept.deleted_until.max(until), true);
        let is_same_gap = |other: &&KeptLog| {
            other.is_deleted()
                && other.log.service == kept.log.service
                && (other.log.is_excerpt, other.log.is_command)
                    == (kept.log.is_excerpt, kept.log.is_command)
        };
        if kept.is_deleted()
            && let Some(other) = logs.values().find(is_same_gap).cloned()
        {
            kept.log.first = kept.log.first.min(other.log.first);
            kept.log.last = kept.log.last.max(other.log.last);
            kept.deleted_until = kept.deleted_until.max(other.deleted_until);
            self.delete_from(logs, &other.log.id);
        }
        logs.insert(id.to_owned(), kept);
    }
}
