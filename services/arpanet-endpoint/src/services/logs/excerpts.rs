//! The ends of logs: that of each crash, which moves with its replica, and those that version 0.1.6 stores and sends.
//!
//! A search uses an excerpt only for what the whole log lacks. At its removal, a crashed container looks like one that a command has stopped.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::NodeAddr;
use arpanet_core::application::{Cause, ServingState};
use arpanet_core::deployment::{LogLine, LogSearch, PastVersion};
use arpanet_core::runtime::LogOptions;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use super::lines::{self, Blocks, Line};
use super::{Log, Scope, keeping, reading, source};
use crate::error::Result;
use crate::model::{AnyContainer, ContainerSummary, DesiredState, Place, ServiceId, stable_hash};
use crate::services::Services;
use crate::services::reconciler::{Duty, Wake};
use crate::transport::store::{self, Stored};
use crate::transport::{LocalLock, Site, peer_requests};

/// Stands for the revision of all failed containers, so that each failure replaces the excerpt of the one before.
pub(crate) const FAILED: &str = "failed";
/// A logging driver can be slow, and a move waits for it.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

peer_requests! {
    /// Returns excerpts of the logs that the node has of a `revision` of a service, which can be [`FAILED`].
    GET "services/logs" since BASE: ReadPastLogs(service: String, revision: String) -> Vec<PastLog>;
}

/// An excerpt, as nodes send it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PastLog {
    replica: String,
    revision: String,
    placed_at: u64,
    lines: Vec<LogLine>,
}

/// Returns the id of an excerpt, which is also the name of its file in version 0.1.6.
fn id_of(service: &str, version: &str, replica: &str) -> String {
    let [start, end] = [&format!("{service} {version}"), replica].map(stable_hash);
    format!("{start:014x}{end:014x}")
}

impl PastLog {
    /// Returns it as the log of a `version`, which is a revision or [`FAILED`]. `node` counts if it has no lines.
    pub(crate) fn into_log(self, desired: &DesiredState, version: &str, node: NodeAddr) -> Log {
        let placed = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.placed_at);
        let (mut block, mut time) = (Vec::new(), placed);
        for line in &self.lines {
            time = line.time.unwrap_or(time);
            lines::push_output(&mut block, time, line.stream, &line.text);
        }
        let (first, last) = lines::time_range(&block).unwrap_or((placed, placed));
        Log {
            id: id_of(desired.name(), version, &self.replica),
            service: desired.name().clone(),
            replica: self.replica,
            node: self.lines.first().map_or(node, |line| line.node),
            revision: self.revision,
            number: None,
            placed_at: self.placed_at,
            is_applied: desired.is_applied(),
            ends_with_service: desired.is_applied(),
            is_command: false,
            is_job: false,
            has_failed: version == FAILED,
            is_excerpt: true,
            first,
            last: Some(last),
            lines: Some(block.into()),
        }
    }

    /// Reads the lines, which must already be limited in number.
    async fn read(log: &Log, mut blocks: Blocks) -> Result<Self> {
        let mut lines = Vec::new();
        while let Some(mut block) = blocks.try_next().await? {
            let output =
                std::iter::from_fn(|| Line::take(&mut block)).filter(|line| !line.is_gap());
            lines.extend(output.map(|line| line.into_output(&log.replica, log.node)));
            limit_bytes(&mut lines);
        }
        Ok(Self {
            replica: log.replica.clone(),
            revision: log.revision.clone(),
            placed_at: log.placed_at,
            lines,
        })
    }
}

/// Drops the first lines, until the others are within [`PastVersion::MAX_LOG_BYTES`].
pub(crate) fn limit_bytes(lines: &mut Vec<LogLine>) {
    let mut bytes = 0;
    let excess = lines.iter().rposition(|line| {
        bytes += line.text.len();
        bytes > PastVersion::MAX_LOG_BYTES
    });
    lines.drain(..excess.map_or(0, |index| index + 1));
}

/// Stores an excerpt, unless the store has that of a later container of its replica. Returns whether either is on the disk.
async fn save(services: &Services, mut log: Log) -> bool {
    let (store, id) = (&services.logs, log.id.clone());
    let lock = services.site.lock_locally(LocalLock::Log(&id)).await;
    let blocks = stream::iter(log.lines.take().map(Ok)).boxed();
    log.last = None;
    log.find_number(&services.inventories.project(log.project()));
    let begin = store.access(|store| {
        let is_latest = store
            .get(&log.id)
            .is_none_or(|kept| kept.log.placed_at <= log.placed_at);
        is_latest.then(|| store.begin(log, String::new()))
    });
    if begin.await == Ok(Some(())) {
        keeping::fill(store, &id, blocks, &lock).await;
    }
    store.access(move |store| store.is_saved(&id)).await == Ok(true)
}

/// Stores the excerpt that [`of_crash`] has returned on another node.
pub(crate) async fn store_crash(services: &Services, service: &str, excerpt: PastLog) {
    let desired = services.inventories.desired(&ServiceId::from_name(service));
    save(
        services,
        excerpt.into_log(&desired, FAILED, services.site.local.node),
    )
    .await;
}

/// Returns the replicas of this node that have failed by themselves, such as a migration. No deploy rolls them back.
fn crashed(site: &Site) -> Vec<ContainerSummary> {
    let has_crashed = |known: &&ContainerSummary| {
        [ServingState::Crashed, ServingState::Restarting].contains(&known.state())
            && !(known.is_unstarted() || known.is_interrupted())
            && known.place() == Place::Current
            && known.managed_service().is_some()
    };
    let inventory = site.inventory();
    Vec::from_iter(inventory.containers.values().filter(has_crashed).cloned())
}

async fn save_crash(services: &Services, known: &ContainerSummary) -> Option<()> {
    // A container that stands for a crashed one has no output of its own.
    if known.condition().cause == Some(Cause::EarlierCrash) {
        return None;
    }
    let engine = &services.site.local;
    let log = Log::of_summary(known, engine.node)?;
    let reading = async {
        let options = LogOptions::all().tail(PastVersion::MAX_LOG_LINES);
        PastLog::read(
            &log,
            lines::from_engine(engine.logs(&log.id, &options).await?),
        )
        .await
    };
    let excerpt = engine.within(READ_TIMEOUT, reading).await.ok()?;
    let mut excerpt = excerpt.into_log(
        &services.inventories.desired(&known.unit()),
        FAILED,
        engine.node,
    );
    (excerpt.is_applied, excerpt.ends_with_service) = (log.is_applied, log.is_applied);
    save(services, excerpt).await.then_some(())
}

/// Saves the crashes in a scope now, because a request can follow a crash immediately.
pub(super) async fn save_crashes(services: &Services, scope: &Scope) {
    for known in crashed(&services.site) {
        if scope.has(&known.unit().to_string()) {
            save_crash(services, &known).await;
        }
    }
}

/// Saves an excerpt of each crashed replica at once.
#[derive(Debug, Default)]
pub(crate) struct CrashLogs {
    saved: Vec<ContainerSummary>,
}

impl Duty for CrashLogs {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let earlier = std::mem::replace(&mut self.saved, crashed(&services.site));
        for known in &self.saved {
            if !earlier.contains(known) {
                save_crash(services, known).await;
            }
        }
        Wake::AtLocalChange(None)
    }
}

/// Returns the excerpt of a crashed replica of this node, for the node to which it moves.
pub(crate) async fn of_crash(services: &Services, known: &ContainerSummary) -> Option<PastLog> {
    crashed(&services.site)
        .iter()
        .find(|own| own.id == known.id)?;
    import_stored(services, false).await;
    save_crash(services, known).await;
    let id = id_of(&known.unit().to_string(), FAILED, known.replica());
    let kept = services
        .logs
        .access(move |store| store.get(&id))
        .await
        .ok()??;
    read_end(services, &kept.log).await.ok()
}

async fn read_end(services: &Services, log: &Log) -> Result<PastLog> {
    let mut search = LogSearch::default();
    search.tail = Some(PastVersion::MAX_LOG_LINES);
    PastLog::read(log, source::read_here(services, &log.id, &search).await?).await
}

/// Handles [`ReadPastLogs`], which only nodes of version 0.1.6 send to this one.
pub(crate) async fn read(services: &Services, request: ReadPastLogs) -> Result<Vec<PastLog>> {
    let (wants_failed, mut search) = (request.revision == FAILED, LogSearch::default());
    search.version = wants_failed.then_some(PastVersion::Failed);
    let scope = request.service;
    let (mut logs, _) = reading::list(services, reading::ListLogs { scope, search }).await?;
    logs.retain(|log| {
        !log.is_command
            && log.has_failed == wants_failed
            && (wants_failed || log.revision == request.revision)
    });
    // The sender uses only the last container of each replica.
    logs.sort_by_key(|log| (log.replica.clone(), std::cmp::Reverse(log.placed_at)));
    logs.dedup_by_key(|log| log.replica.clone());
    let mut excerpts = Vec::new();
    for log in logs {
        excerpts.extend(read_end(services, &log).await.ok());
    }
    Ok(excerpts)
}

/// Moves the excerpts that version 0.1.6 has stored into the store. With `is_final`, it deletes those of no known revision, as that version did.
pub(super) async fn import_stored(services: &Services, is_final: bool) {
    let site = &services.site;
    let ids = store::list(site, Stored::Log, None).await;
    if ids.is_empty() {
        return;
    }
    let states = services.inventories.all_desired();
    let versions = Vec::from_iter(states.values().flat_map(|state| {
        let revisions = state.history().iter().map(|revision| revision.id.as_str());
        revisions
            .chain([FAILED])
            .map(move |version| (state, version))
    }));
    for id in ids {
        let Ok(Some(excerpt)) = store::read::<PastLog>(site, Stored::Log, &id).await else {
            continue;
        };
        let is_own = |(state, version): &&(&DesiredState, &str)| {
            id_of(state.name(), version, &excerpt.replica) == id
        };
        let is_done = match versions.iter().find(is_own) {
            Some((state, version)) => {
                save(services, excerpt.into_log(state, version, site.local.node)).await
            }
            None => is_final,
        };
        if is_done {
            let _ = store::remove(site, Stored::Log, &id).await;
        }
    }
}
