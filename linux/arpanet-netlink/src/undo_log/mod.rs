//! Applies changes to the host and can undo them, even after a crash.
//!
//! - [`UndoLog`] is the entry point. It writes each [`RecordedChange`] to a file before it applies it.
//! - `change_target.rs` applies and undoes changes on the real host; tests use a model of a host instead.
//! - `log_file.rs` is the format of the file.

mod change;
mod change_target;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod log_file;
#[cfg(test)]
mod model_tests;

use std::io;
use std::path::Path;
use std::sync::Arc;

use arpanet_core::blocking::run_blocking;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::boot::BootId;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use tokio::sync::{Mutex, OwnedMutexGuard};

pub use self::change::{RecordedChange, VethPair};
use self::change_target::ChangeTarget;
use self::log_file::{LogFile, UndoRecord, check_format, parse_log};
use crate::Netlink;
use crate::error::{backend_error, system_error};

/// A position in the undo log that [`UndoLog::roll_back`] can return to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Savepoint(u64);

/// The changes that arpanet2 has applied to the host and not undone.
///
/// A reset, the rollback of a failed step, and the cleanup after a crash all undo these changes in reverse order.
///
/// The log is a file of JSON lines. Each change is synced to disk before it is applied, so every applied change is in the log.
/// Undoing a change that was not applied has no effect. Changes of earlier boots are ignored, because the kernel has lost them.
#[derive(Debug)]
pub struct UndoLog {
    host: Box<dyn ChangeTarget>,
    boot_id: String,
    state: Arc<Mutex<UndoLogState>>,
}

#[derive(Debug)]
struct UndoLogState {
    file: LogFile,
    active: Vec<UndoRecord>,
    /// Numbers of undone records that are still in the file.
    unwritten_undone: Vec<u64>,
    next_number: u64,
}

impl UndoLogState {
    /// Writes pending undone records and new records to the file.
    fn write(&mut self, records: Vec<UndoRecord>) -> Result<()> {
        if self.active.is_empty() && !self.unwritten_undone.is_empty() {
            self.file.clear()?;
            self.unwritten_undone.clear();
        }
        if self.unwritten_undone.is_empty() && records.is_empty() {
            return Ok(());
        }
        self.file.append(&self.unwritten_undone, &records)?;
        self.unwritten_undone.clear();
        if let Some(last) = records.last() {
            self.next_number = last.number + 1;
        }
        self.active.extend(records);
        Ok(())
    }
}

/// Writes on a blocking thread, which owns the state meanwhile. So the state stays consistent if the caller is cancelled.
async fn write(
    mut state: OwnedMutexGuard<UndoLogState>,
    records: Vec<UndoRecord>,
) -> Result<OwnedMutexGuard<UndoLogState>> {
    run_blocking(move || state.write(records).map(|()| state)).await
}

impl UndoLog {
    /// Opens the undo log of the host in whose namespace `netlink` is, including the changes of earlier processes. Creates the
    /// file with mode 0600 if it does not exist. Blocks while it reads the file.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`] if the file can't be parsed, except for an incomplete last line, which a power loss
    /// can leave; [`ErrorKind::Conflict`] if another process uses the file.
    pub fn open(path: impl AsRef<Path>, netlink: Netlink) -> Result<Self> {
        Self::with_host(path.as_ref(), Box::new(netlink), BootId::current())
    }

    fn with_host(path: &Path, host: Box<dyn ChangeTarget>, boot: &BootId) -> Result<Self> {
        let (mut file, mut active) = LogFile::open(path)?;
        let next_number = active
            .iter()
            .map(|record| record.number)
            .max()
            .map_or(1, |last| last + 1);
        active.retain(|record| boot.matches(&record.boot_id));
        if active.is_empty() {
            file.clear()?;
        }
        Ok(Self {
            host,
            boot_id: boot.as_str().to_owned(),
            state: Arc::new(Mutex::new(UndoLogState {
                file,
                active,
                unwritten_undone: Vec::new(),
                next_number,
            })),
        })
    }

    /// Reads the changes in an undo log that were applied since the last boot, even while another process uses the file. Returns
    /// none if the file does not exist.
    ///
    /// # Errors
    /// [`Corrupt`](ErrorKind::Corrupt) if the file can't be parsed; other errors if it can't be read.
    pub fn read(path: impl AsRef<Path>) -> Result<Vec<RecordedChange>> {
        let path = path.as_ref();
        let message = || format!("can't read the undo log {}", path.display());
        let bytes = match input::read(path, MAX_STATE_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            result => {
                result.map_err(|error| system_error("read the undo log", message(), error))?
            }
        };
        check_format(path, &bytes)?;
        let (records, _) = parse_log(&bytes).map_err(|(line, error)| {
            backend_error("read the undo log", ErrorKind::Corrupt, message())
                .context(format!("line {line}: {error}"))
        })?;
        Ok(records
            .into_iter()
            .filter(|record| BootId::current().matches(&record.boot_id))
            .map(|record| record.change)
            .collect())
    }

    /// Applies a change. A second call applies it again only if others have undone it. A change that was already in effect
    /// before the first call is not recorded, and so not undone later.
    ///
    /// # Errors
    /// If the change fails, it is undone. If the log can't be written, the change is not applied.
    pub async fn apply(&self, change: RecordedChange) -> Result<()> {
        self.apply_all([change]).await
    }

    /// Applies several changes in order, with a single disk sync. If one fails, the earlier ones are undone, except rules that
    /// a [`DeclareRulesWithin`](RecordedChange::DeclareRulesWithin) covers.
    ///
    /// # Errors
    /// Same as [`apply`](Self::apply).
    pub async fn apply_all(&self, changes: impl IntoIterator<Item = RecordedChange>) -> Result<()> {
        let mut state = self.lock().await;
        let (mut pending, mut records) = (Vec::new(), Vec::new());
        let first = state.next_number;
        for change in changes {
            if self.host.is_in_effect(&change).await? {
                continue;
            }
            if !is_covered(&state.active, &change) && !is_covered(&records, &change) {
                self.host.check_conflicts(&change).await?;
                let number = first + records.len() as u64;
                records.push(UndoRecord {
                    number,
                    boot_id: self.boot_id.clone(),
                    change: change.clone(),
                });
            }
            pending.push(change);
        }
        if !records.is_empty() {
            state = write(state, records).await?;
        }
        for change in pending {
            tracing::debug!(%change, "applying a change");
            if let Err(error) = self.host.apply(&change).await {
                if let Err(error) = self.undo_from(state, first).await {
                    tracing::error!(error = %error, "some changes could not be rolled back");
                }
                return Err(error.context(format!("can't apply {change}")));
            }
        }
        Ok(())
    }

    async fn lock(&self) -> OwnedMutexGuard<UndoLogState> {
        Arc::clone(&self.state).lock_owned().await
    }

    /// Returns the current position.
    pub async fn savepoint(&self) -> Savepoint {
        Savepoint(self.state.lock().await.next_number)
    }

    /// Undoes all changes since a savepoint, in reverse order. Earlier changes that were only repaired since then stay.
    ///
    /// # Errors
    /// One error that lists all failures. The other changes are undone, and the failed ones can be retried.
    pub async fn roll_back(&self, savepoint: Savepoint) -> Result<()> {
        self.undo_from(self.lock().await, savepoint.0).await
    }

    /// Undoes all changes, including those of earlier processes, in reverse order. A second call does nothing.
    ///
    /// # Errors
    /// Same as [`roll_back`](Self::roll_back).
    pub async fn undo_all(&self) -> Result<()> {
        self.roll_back(Savepoint(0)).await
    }

    /// Undoes a single change. A second call does nothing.
    ///
    /// # Errors
    /// If undoing fails, the change stays in the log and can be retried.
    pub async fn undo(&self, change: &RecordedChange) -> Result<()> {
        let mut state = self.lock().await;
        let Some(index) = state
            .active
            .iter()
            .position(|record| record.change == *change)
        else {
            return match is_covered(&state.active, change) {
                true => self.host.undo(change).await,
                false => Ok(()),
            };
        };
        self.undo_at(&mut state, index).await?;
        write_undone(state).await;
        Ok(())
    }

    /// Returns the applied changes in order, without rules that a [`DeclareRulesWithin`](RecordedChange::DeclareRulesWithin) covers.
    pub async fn active_changes(&self) -> Vec<RecordedChange> {
        self.state
            .lock()
            .await
            .active
            .iter()
            .map(|record| record.change.clone())
            .collect()
    }

    async fn undo_from(&self, mut state: OwnedMutexGuard<UndoLogState>, first: u64) -> Result<()> {
        let mut failures: Vec<(String, Error)> = Vec::new();
        for index in (0..state.active.len()).rev() {
            let record = &state.active[index];
            if record.number < first {
                continue;
            }
            let change = record.change.to_string();
            if let Err(error) = self.undo_at(&mut state, index).await {
                failures.push((change, error));
            }
        }
        write_undone(state).await;
        let Some((_, first)) = failures.first() else {
            return Ok(());
        };
        let kind = first.kind();
        let all: Vec<String> = failures
            .iter()
            .map(|(change, error)| format!("{change} ({error})"))
            .collect();
        Err(backend_error(
            "undo",
            kind,
            format!("some changes could not be undone: {}", all.join("; ")),
        )
        .with_source(failures.remove(0).1))
    }

    async fn undo_at(&self, state: &mut UndoLogState, index: usize) -> Result<()> {
        let record = &state.active[index];
        tracing::debug!(change = %record.change, "undoing a change");
        self.host.undo(&record.change).await?;
        let number = state.active.remove(index).number;
        state.unwritten_undone.push(number);
        Ok(())
    }
}

/// Writes to the file which records are undone. If this fails, for example on a full disk, the next write includes them. If the
/// process ends before, the changes are undone again, which has no effect.
async fn write_undone(state: OwnedMutexGuard<UndoLogState>) {
    if let Err(error) = write(state, Vec::new()).await {
        tracing::warn!(%error, "the undo log still lists changes that are undone");
    }
}

/// Whether undoing the records also undoes the change.
fn is_covered(records: &[UndoRecord], change: &RecordedChange) -> bool {
    records.iter().any(|record| record.change.covers(change))
}
