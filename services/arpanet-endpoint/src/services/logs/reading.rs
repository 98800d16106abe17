//! Lists the logs of this node, and sends the selected lines of one log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::deployment::{LogGap, LogSearch, PastVersion};
use bytes::{Bytes, BytesMut};
use futures_util::future::ready;
use futures_util::{StreamExt, TryStreamExt, stream};
use http_body_util::BodyExt;
use memchr::memrchr;

use super::lines::{self, Blocks, Kind};
use super::source::{Origin, Source, read_here};
use super::{Log, LogStore, Scope, excerpts, keeping};
use crate::error::{Error, Result};
use crate::model::Capability;
use crate::services::Services;
use crate::transport::{Body, Engine, Site, Streamed, peer_requests, response};

/// A search for exactly the kept days gets no warning.
const EXPIRY_MARGIN: Duration = Duration::from_mins(1);
/// Follows the last line of a reply, because the body also ends when its agent stops.
const END: &[u8] = b"\n";

peer_requests! {
    /// Returns the logs of a project or a service that overlap the period of a search. The gap explains which lines of that period the node lacks.
    POST "logs/list" since OPERATIONS: ListLogs(scope: String; search: LogSearch) -> (Vec<Log>, Option<LogGap>);
    /// Sends the lines of a log that the times, `grep`, `tail` and `follow` of a search select, and then an empty line.
    POST "logs/read" since OPERATIONS: ReadLog(id: String, replica: String; search: LogSearch) -> Streamed;
}

/// Handles [`ListLogs`].
pub(crate) async fn list(
    services: &Services,
    ListLogs { scope, search }: ListLogs,
) -> Result<(Vec<Log>, Option<LogGap>)> {
    let (site, scope) = (&services.site, Scope(scope));
    excerpts::import_stored(services, false).await;
    if search.version == Some(PastVersion::Failed) {
        excerpts::save_crashes(services, &scope).await;
    }
    // A container passes these three places in this order, and enters each before it leaves the one before.
    let inventory = site.inventory();
    if inventory.info.is_none() {
        return Err(Error::unavailable(
            "its agent does not know its containers yet",
        ));
    }
    let started = inventory
        .containers
        .values()
        .filter(|known| !known.is_unstarted());
    let mut logs =
        Vec::from_iter(started.filter_map(|known| Log::of_summary(known, site.local.node)));
    let aside = services.aside.containers();
    logs.extend(
        aside
            .iter()
            .filter_map(|container| keeping::describe(services, container)),
    );
    logs.retain(|log| scope.has(&log.service));
    let mut by_id = BTreeMap::from_iter(logs.into_iter().map(|log| (log.id.clone(), log)));
    let since = search.since;
    let read = move |store: &LogStore| {
        let kept_logs = store.list(|log| scope.has(&log.service));
        (kept_logs, store.has_damage(since))
    };
    let (kept_logs, has_damage) = services.logs.access(read).await?;
    for mut kept in kept_logs {
        // A container that still exists can have run again. Its last name can lack the mark of its failure.
        if let Some(existing) = by_id.get(&kept.id) {
            (kept.last, kept.has_failed) = (None, kept.has_failed || existing.has_failed);
        }
        by_id.insert(kept.id.clone(), kept);
    }
    let logs = by_id
        .into_values()
        .filter(|log| log.overlaps(search.since, search.until));
    if has_damage {
        let node = &site.local.name;
        let message = format!("a log on {node} is lost, because its description is damaged");
        let gap = LogGap::new(site.local.node, message, false);
        return Ok((logs.collect(), Some(gap)));
    }
    Ok((logs.collect(), retention_gap(site, &search)))
}

/// Returns the expected gap of a search that reaches further back than this node keeps logs.
fn retention_gap(site: &Site, search: &LogSearch) -> Option<LogGap> {
    let (node, time) = (&site.local.name, site.config.kept_logs_time);
    let message = if time.is_zero() || site.config.kept_logs_bytes == 0 {
        format!("{node} keeps no logs of removed containers")
    } else {
        let age = search.since.or(search.until)?.elapsed().ok()?;
        if age <= time + EXPIRY_MARGIN {
            return None;
        }
        let days = time.as_secs() / (24 * 60 * 60);
        format!("{node} keeps the log of a removed container only for {days} days")
    };
    Some(LogGap::new(site.local.node, message, true))
}

/// Handles [`ReadLog`].
pub(crate) fn send(
    services: Arc<Services>,
    ReadLog {
        id,
        replica,
        search,
    }: ReadLog,
) -> Streamed {
    let (sender, response) = response::json_stream();
    let site = Arc::clone(&services.site);
    site.spawn(async move {
        let engine = services.site.local.clone();
        let blocks = async move { read_here(&services, &id, &search).await };
        let blocks = with_gaps(&replica, &engine, blocks);
        let mut blocks = blocks.chain(stream::iter([Bytes::from_static(END)]));
        loop {
            let block = tokio::select! {
                block = blocks.next() => block?,
                () = sender.closed() => return Some(()),
            };
            sender.send(Ok(block)).await.ok()?;
        }
    });
    Streamed { response }
}

/// Returns the selected lines of a log that a node has. A failure ends them with a gap.
pub(crate) fn read(
    engine: &Engine,
    log: &Log,
    search: LogSearch,
) -> stream::BoxStream<'static, Bytes> {
    let (own, log_copy) = (engine.clone(), log.clone());
    let blocks = async move {
        let (engine, log) = (own, log_copy);
        if engine.capability < Capability::OPERATIONS {
            let origin = log.lines.map_or(Origin::Engine(engine), Origin::Lines);
            return Source::read(origin, log.id, &search).await;
        }
        let reply = engine
            .ask(ReadLog::with(log.id, log.replica, &search))
            .await?;
        let next = |(mut body, mut buffer, engine): (Body, BytesMut, Engine)| async move {
            loop {
                if buffer == END {
                    return Ok(None);
                }
                let lines = buffer
                    .strip_suffix(b"\n\n")
                    .map_or(buffer.len(), |lines| lines.len() + 1);
                if let Some(end) = memrchr(b'\n', &buffer[..lines]) {
                    return Ok(Some((
                        buffer.split_to(end + 1).freeze(),
                        (body, buffer, engine),
                    )));
                }
                let Some(Ok(frame)) = body.frame().await else {
                    return Err(Error::unavailable(format!(
                        "the connection to {} has ended",
                        engine.name
                    )));
                };
                buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
            }
        };
        Ok(stream::try_unfold((reply.response.into_body(), BytesMut::new(), engine), next).boxed())
    };
    with_gaps(&log.replica, engine, blocks)
}

/// Converts the first failure to a gap, and drops empty blocks.
fn with_gaps(
    replica: &str,
    engine: &Engine,
    blocks: impl Future<Output = Result<Blocks>> + Send + 'static,
) -> stream::BoxStream<'static, Bytes> {
    let subject = format!("the log of {replica} on {}", engine.name);
    let convert = move |has_failed: &mut bool, block: Result<Bytes>| {
        let is_over = std::mem::replace(has_failed, block.is_err());
        ready((!is_over).then(|| {
            block.unwrap_or_else(|error| match keeping::is_unreadable(&error) {
                true => lines::gap(
                    Kind::Limit,
                    &format!("{subject} is missing, because Docker cannot read its logging driver"),
                ),
                false => lines::gap(
                    Kind::Failure,
                    &format!("{subject} is incomplete: {}", error.message),
                ),
            })
        }))
    };
    let blocks = stream::once(blocks).try_flatten().scan(false, convert);
    blocks.filter(|block| ready(!block.is_empty())).boxed()
}
