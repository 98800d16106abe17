//! Selects lines from one log, which is in an engine or in the store.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Take};
use std::sync::Arc;
use std::time::SystemTime;

use arpanet_core::deployment::LogSearch;
use arpanet_core::runtime::LogOptions;
use bytes::{Buf, Bytes};
use futures_util::future::ready;
use futures_util::{StreamExt, TryStreamExt, stream};
use memchr::memchr_iter;
use zstd::stream::read::Decoder;
use zstd::zstd_safe::DCtx;

use super::LogStore;
use super::lines::{self, Blocks, Filter, Kind, Line};
use super::store::{KeptLog, Loss, Part};
use crate::docker::ContainerId;
use crate::error::{Error, Result};
use crate::services::Services;
use crate::transport::{Engine, LocalLock};

/// An engine parses a whole log to find a time in it, but finds its last lines quickly. So a search first tries this number of them.
const RECENT_LINES: usize = 2_000;
/// Those lines are enough if this many of them are too early.
const EARLIER_LINES: usize = 10;
/// The end of a log that stays in memory for `tail`. A longer one is read twice.
const TAIL_BYTES: usize = 1 << 20;

/// Returns the selected lines of a log of this node.
pub(super) async fn read_here(services: &Services, id: &str, search: &LogSearch) -> Result<Blocks> {
    Source::read(Origin::ThisNode(services), id.to_owned(), search).await
}

pub(super) enum Origin<'a> {
    /// The engine of this node, or else its store.
    ThisNode(&'a Services),
    /// The engine of a node of version 0.1.6.
    Engine(Engine),
    Lines(Bytes),
}

pub(super) struct Source<'a> {
    origin: Origin<'a>,
    id: String,
    filter: Filter,
    follow: bool,
}

impl<'a> Source<'a> {
    pub(super) async fn read(origin: Origin<'a>, id: String, search: &LogSearch) -> Result<Blocks> {
        if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::invalid("the id of the container is invalid"));
        }
        let (filter, follow) = (Filter::new(search)?, search.follow);
        let source = Self {
            origin,
            id,
            filter,
            follow,
        };
        match search.tail {
            Some(count) => source.read_tail(count).await,
            None => source.open(None).await,
        }
    }

    async fn read_tail(&self, count: usize) -> Result<Blocks> {
        let mut total = 0;
        // An engine counts each piece of a long line.
        for recent in [Some(count.saturating_mul(2).saturating_add(100)), None] {
            let mut blocks = self.open(recent).await?;
            let (mut end, mut bytes, mut kept) = (VecDeque::new(), 0, 0);
            total = 0;
            while let Some(block) = blocks.try_next().await? {
                let added = lines::count(&block);
                (total, kept, bytes) = (total + added, kept + added, bytes + block.len());
                end.extend((added > 0).then_some(block));
                while bytes > TAIL_BYTES
                    && let Some(first) = end.pop_front()
                {
                    (kept, bytes) = (kept - lines::count(&first), bytes - first.len());
                }
            }
            if kept > count || (recent.is_none() && kept == total) {
                return Ok(skip(
                    stream::iter(end).map(Ok).boxed(),
                    kept.saturating_sub(count),
                ));
            }
        }
        Ok(skip(self.open(None).await?, total.saturating_sub(count)))
    }

    /// With `recent`, it reads only about that number of lines from the end.
    async fn open(&self, recent: Option<usize>) -> Result<Blocks> {
        let services = match &self.origin {
            Origin::ThisNode(services) => services,
            Origin::Engine(engine) => {
                let blocks = self.open_in_engine(engine, recent).await?;
                return Ok(blocks.unwrap_or_else(|| stream::empty().boxed()));
            }
            Origin::Lines(block) => return Ok(stream::iter([Ok(self.filter.apply(block))]).boxed()),
        };
        let (site, id) = (&services.site, self.id.clone());
        let exists = site
            .inventory()
            .containers
            .contains_key(ContainerId::new(&id))
            || services.aside.has(&id);
        if exists && let Some(blocks) = self.open_in_engine(&site.local, recent).await? {
            return Ok(blocks);
        }
        let _copied = site.lock_locally(LocalLock::Log(&self.id)).await;
        let Some(mut kept) = services.logs.access(move |store| store.get(&id)).await? else {
            return Ok(stream::empty().boxed());
        };
        if recent.is_some() {
            kept.parts.drain(..kept.parts.len().saturating_sub(1));
            kept.deleted_until = None;
        }
        Ok(self.open_in_store(services, kept))
    }

    /// Returns `None` if the container is removed.
    async fn open_in_engine(
        &self,
        engine: &Engine,
        recent: Option<usize>,
    ) -> Result<Option<Blocks>> {
        let request = |tail, since| async move {
            let mut options = LogOptions::all();
            (options.tail, options.since, options.follow) = (tail, since, self.follow);
            match engine.logs(&self.id, &options).await {
                Err(error) if error.is_not_found() || error.is_conflict() => Ok(None),
                reader => reader.map(|reader| Some(lines::from_engine(reader))),
            }
        };
        let (filter, mut opened) = (self.filter.clone(), None);
        if recent.is_none()
            && let Some(since) = filter.since
            && let Some(blocks) = request(Some(RECENT_LINES), None).await?
        {
            opened = skip_earlier(blocks, since).await?;
        }
        if opened.is_none() {
            opened = request(recent, filter.since).await?;
        }
        let until = filter.until;
        let is_in_time = move |block: &Bytes| {
            let is_later = |until| lines::time_range(block).is_some_and(|(first, _)| first > until);
            ready(Ok(!until.is_some_and(is_later)))
        };
        Ok(opened.map(|blocks| {
            blocks
                .try_take_while(is_in_time)
                .map_ok(move |block| filter.apply(&block))
                .boxed()
        }))
    }

    fn open_in_store(&self, services: &Services, kept: KeptLog) -> Blocks {
        let (filter, node, log) = (&self.filter, &services.site.local.name, &kept.log);
        let deleted = kept.deleted_until.filter(|until| filter.overlaps(log.first, *until)).map(|until| {
            let (service, until) = (&log.service, humantime::format_rfc3339_seconds(until));
 let logs = if log.is_command { "logs of commands" } else { "logs" };
            lines::gap(Kind::Limit, &format!("{node} has deleted {logs} of {service} up to {until}, to stay within its limits"))
        });
        let lost_since = kept.parts.last().map_or(log.first, |part| part.last);
        let is_in_time = filter.overlaps(lost_since, log.last.unwrap_or(kept.kept_at));
        let lost = kept.loss.filter(|_| is_in_time).map(|loss| match loss {
            Loss::Driver => lines::gap(Kind::Limit, &format!("{node} could not keep logs of {}, because Docker cannot read their logging driver", log.service)),
            Loss::Failure(cause) => {
                let since = humantime::format_rfc3339_seconds(lost_since);
                lines::gap(Kind::Failure, &format!("{node} has lost the log of {} from {since} on: {cause}", log.replica))
            }
        });
        let mut parts = VecDeque::from(kept.parts);
        parts.retain(|part| filter.overlaps(part.first, part.last));
        let reader = PartReader {
            id: self.id.clone(),
            filter: filter.clone(),
            parts,
            file: None,
        };
        let next = async |(store, mut reader): (Arc<LogStore>, PartReader)| {
            let permit = store.searches.acquire().await;
            let (block, reader) = store.access(|store| (reader.next(store), reader)).await?;
            drop(permit);
            let block = block
                .map_err(|error| Error::internal(format!("its file cannot be read: {error}")))?;
            Ok(block.map(|block| (block, (store, reader))))
        };
        let blocks = stream::try_unfold((Arc::clone(&services.logs), reader), next);
        stream::iter(deleted.map(Ok))
            .chain(blocks)
            .chain(stream::iter(lost.map(Ok)))
            .boxed()
    }
}

/// Returns the rest of the lines if they begin before a time. One line does not prove that, because a long line has the time of its start.
async fn skip_earlier(mut blocks: Blocks, time: SystemTime) -> Result<Option<Blocks>> {
    let mut remaining = EARLIER_LINES;
    while let Some(mut block) = blocks.try_next().await? {
        while let Some(line) = Line::take(&mut block) {
            remaining -= 1;
            if line.time >= time {
                return Ok(None);
            } else if remaining == 0 {
                return Ok(Some(stream::iter([Ok(block)]).chain(blocks).boxed()));
            }
        }
    }
    Ok(None)
}

/// Skips the first lines.
fn skip(blocks: Blocks, mut count: usize) -> Blocks {
    let skip = move |mut block: Bytes| {
        let (skipped, end) = (1..)
            .zip(memchr_iter(b'\n', &block).take(count))
            .last()
            .map_or((0, 0), |(lines, end)| (lines, end + 1));
        count -= skipped;
        block.advance(end);
        block
    };
    blocks.map_ok(skip).boxed()
}

/// Decompresses and filters the parts of a log. Between two calls, it keeps only a position, so a search can have many logs open.
struct PartReader {
    id: String,
    filter: Filter,
    parts: VecDeque<Part>,
    file: Option<BufReader<Take<File>>>,
}

impl PartReader {
    /// Returns the selected lines of the next block that has any, or else an empty block at the end of a part.
    fn next(&mut self, store: &LogStore) -> io::Result<Option<Bytes>> {
        let mut file = match self.file.take() {
            Some(file) => file,
            None => {
                let Some(part) = self.parts.pop_front() else {
                    return Ok(None);
                };
                let file = File::open(store.part_path(&self.id, &part))?;
                if file.metadata()?.len() < part.bytes {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                BufReader::with_capacity(64 << 10, file.take(part.bytes))
            }
        };
        let (mut context, mut block) = (DCtx::create(), Vec::with_capacity(2 * lines::BLOCK_BYTES));
        while !file.fill_buf()?.is_empty() {
            block.clear();
            Decoder::with_context(&mut file, &mut context)
                .single_frame()
                .read_to_end(&mut block)?;
            let selected = self.filter.apply(&block);
            if !selected.is_empty() {
                self.file = Some(file);
                return Ok(Some(selected));
            }
        }
        Ok(Some(Bytes::new()))
    }
}
