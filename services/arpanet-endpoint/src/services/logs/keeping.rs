//! Copies the log of a container into the store while the container is removed.
//!
//! An engine opens all files of a log when it begins to send it, and can read them after their deletion. So a removal waits only
//! briefly, and the copy of a long log continues afterwards.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::runtime::LogOptions;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::lines::{self, BLOCK_BYTES, Blocks};
use super::store::Loss;
use super::{Log, LogStore};
use crate::docker::{Container, Json, Status};
use crate::error::{Error, Fault, Result};
use crate::model::{AnyContainer, Capability};
use crate::services::Services;
use crate::transport::LocalLock;

/// The time for which a removal waits for the copy.
const PATIENCE: Duration = Duration::from_millis(500);
/// The time for which it waits until the engine begins to send the log.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a logging driver with a server. Docker connects to that even to read its local copy.
const REMOTE_OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const LOCAL_DRIVERS: [&str; 5] = ["", "json-file", "local", "journald", "k8s-file"];
/// The status with which Docker refuses to read a logging driver.
const UNREADABLE: Fault = Fault::Other(501);

/// A copy that has begun.
struct Copy {
    id: String,
    /// Whether the container runs, so that its log ends only with its removal.
    is_running: bool,
    has_ended: CancellationToken,
    abandon: CancellationToken,
}

/// Runs the `removal` of a container of this node, and keeps its log. No failure of that fails the removal.
///
/// `earlier` is an inspection from before the container was set aside, whose name still has its place.
pub(crate) async fn during_removal<T>(
    services: &Services,
    reference: &str,
    earlier: Option<&Container>,
    removal: impl Future<Output = Result<T>>,
) -> Result<T> {
    let Some(copy) = Box::pin(begin(services, reference, earlier)).await else {
        return removal.await;
    };
    let wait = || timeout(PATIENCE, copy.has_ended.cancelled());
    if copy.is_running || wait().await.is_err() {
        let id = copy.id.clone();
        let _ = timeout(PATIENCE, services.logs.access(move |store| store.save(&id))).await;
    }
    let result = removal.await;
    if copy.is_running {
        let still_runs = async || {
            (services.site.local.inspect(&copy.id).await).is_ok_and(|own| own.is_running())
        };
        if result.is_err() && still_runs().await {
            copy.abandon.cancel();
        }
        let _ = wait().await;
    }
    result
}

/// Describes the log of an inspected container that is being removed.
pub(super) fn describe(services: &Services, container: &Container) -> Option<Log> {
    let created = container.json["Created"].time().map(SystemTime::from);
    let node = services.site.local.node;
    let mut log = Log::of(container, node, created.unwrap_or(SystemTime::UNIX_EPOCH))?;
    // The undo of a failed `up` gives a successor its temporary name again.
    log.has_failed |= container.predecessor().is_some();
    Some(log)
}

/// Returns `None` if there is nothing to copy, or another removal copies it.
async fn begin(services: &Services, reference: &str, earlier: Option<&Container>) -> Option<Copy> {
    let (site, store) = (&services.site, &services.logs);
    if site.config.kept_logs_bytes == 0 || site.config.kept_logs_time.is_zero() {
        return None;
    }
    let container = site.local.inspect(reference).await.ok()?;
    let mut log = describe(services, earlier.unwrap_or(&container))?;
    // The output of an interactive command belongs to its caller: a shell echoes passwords, and a dump has a whole database.
    let is_interactive = log.is_command && container.json["Config"]["OpenStdin"] == true;
    let states = services.inventories.project(log.project());
    log.ends_with_service &= !site.nodes().all_have(Capability::OPERATIONS);
    // Such a node would not even leave a tombstone for a service that has only commands.
    let might_outlast =
        log.ends_with_service && log.is_command && !states.contains_key(&log.service);
    if is_interactive
        || might_outlast
        || container.status() == Status::Created
        || (log.is_applied && log.is_removed(&states))
    {
        return None;
    }
    log.id = container.id().to_string();
    log.find_number(&states);
    let (id, is_running) = (log.id.clone(), container.is_running());
    let lock = timeout(PATIENCE, site.lock_locally(LocalLock::Log(&id)))
        .await
        .ok()?;
    let finished = if is_running {
        ""
    } else {
        container.finished_at()
    };
    let key = id.clone();
    let kept = store.access(move |store| store.get(&key)).await.ok()?;
    if kept.is_some_and(|kept| !is_running && kept.finished == finished && kept.loss.is_none()) {
        return None;
    }
    let mut options = LogOptions::all();
    options.follow = is_running;
    let driver = container.json["HostConfig"]["LogConfig"]["Type"].text();
    let is_remote = !LOCAL_DRIVERS.contains(&driver);
    let limit = if is_remote {
        REMOTE_OPEN_TIMEOUT
    } else {
        OPEN_TIMEOUT
    };
    let blocks = match site
        .local
        .within(limit, site.local.logs(&id, &options))
        .await
    {
        Ok(reader) => lines::from_engine(reader),
        // Another removal has come first.
        Err(error) if error.is_not_found() || error.is_conflict() => return None,
        Err(error) if is_remote => stream::iter([Err(error.with_fault(UNREADABLE))]).boxed(),
        Err(error) => stream::iter([Err(error)]).boxed(),
    };
    let finished = finished.to_owned();
    store
        .access(|store| store.begin(log, finished))
        .await
        .ok()?;
    let copy = Copy {
        id: id.clone(),
        is_running,
        has_ended: CancellationToken::new(),
        abandon: CancellationToken::new(),
    };
    let (store, abandon) = (Arc::clone(store), copy.abandon.clone());
    let end = copy.has_ended.clone().drop_guard();
    let open = Arc::clone(&store.copies).try_read_owned();
    site.spawn(async move {
        if abandon
            .run_until_cancelled(fill(&store, &id, blocks, &lock))
            .await
            .is_none()
        {
            let _ = store.access(move |store| store.delete(&id)).await;
        }
        drop((lock, end, open));
    });
    Some(copy)
}

/// Whether an engine has refused to read a log because of its logging driver.
pub(super) fn is_unreadable(error: &Error) -> bool {
    error.fault == UNREADABLE
}

/// Writes all lines of a log that has [begun](LogStore::begin), and ends it. Readers wait for the lock.
pub(super) async fn fill(
    store: &Arc<LogStore>,
    id: &str,
    blocks: Blocks,
    _lock: &OwnedMutexGuard<()>,
) {
    let loss = match append_all(store, id, blocks).await {
        Ok(()) => None,
        Err(error) if is_unreadable(&error) => Some(Loss::Driver),
        Err(error) => {
            tracing::warn!(%error, container = id, "could not keep the whole log of a container");
            Some(Loss::Failure(error.message))
        }
    };
    let id = id.to_owned();
    let _ = store.access(move |store| store.end(&id, loss)).await;
}

/// Joins small blocks, because each is compressed alone. The lines before a failure of the engine are kept.
async fn append_all(store: &Arc<LogStore>, id: &str, mut blocks: Blocks) -> Result<()> {
    let mut block = Vec::new();
    loop {
        let next = blocks.try_next().await;
        if let Ok(Some(lines)) = &next {
            block.extend_from_slice(lines);
            if block.len() < BLOCK_BYTES {
                continue;
            }
        }
        let (id, block) = (id.to_owned(), std::mem::take(&mut block));
        let exists = store.access(move |store| store.append(&id, &block)).await?;
        let exists = exists
            .map_err(|error| Error::internal(format!("its file could not be written: {error}")))?;
        if next?.is_none() || !exists {
            return Ok(());
        }
    }
}
