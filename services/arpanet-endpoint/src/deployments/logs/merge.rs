//! Reads the selected logs in the order of time, and then follows them, also those that a deploy, a move or a failover adds later.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::time::{Duration, SystemTime};

use arpanet_core::deployment::{LogEvent, LogGap};
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::Search;
use super::selection::{Selected, Selection};
use crate::docker::ContainerId;
use crate::model::{Capability, ContainerSummary};
use crate::services::logs::lines::{self, Kind, Line};
use crate::services::logs::{missing_node, reading};
use crate::transport::RETRY_INTERVAL;

/// The number of logs that are requested before their time has come, so that their nodes search side by side.
const LOGS_AHEAD: usize = 8;
/// How often a follower checks what no inventory shows: the number of a new revision, and the end of its service.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A log that is being read.
struct Cursor {
    source: Selected,
    blocks: mpsc::Receiver<Bytes>,
    block: Bytes,
    /// The time right after its latest line so far.
    resume_at: Option<SystemTime>,
}

impl Cursor {
    async fn next(&mut self) -> Option<Line> {
        loop {
            if let Some(line) = Line::take(&mut self.block) {
                let after = (!line.is_gap()).then(|| line.time + Duration::from_nanos(1));
                self.resume_at = self.resume_at.max(after);
                return Some(line);
            }
            self.block = self.blocks.recv().await?;
        }
    }
}

pub(super) struct Merge<'a> {
    search: &'a Search,
    events: &'a mpsc::Sender<LogEvent>,
    /// The [last removal](Search::last_removal) before the search.
    last_removal: u64,
    /// Each gap is sent once.
    gaps: Mutex<BTreeSet<LogGap>>,
}

impl<'a> Merge<'a> {
    pub(super) fn new(
        search: &'a Search,
        events: &'a mpsc::Sender<LogEvent>,
        last_removal: u64,
    ) -> Self {
        let gaps = Mutex::default();
        Self {
            search,
            events,
            last_removal,
            gaps,
        }
    }

    pub(super) async fn run(&self, Selection { logs, gaps }: Selection) {
        let (options, started) = (&self.search.options, SystemTime::now());
        for gap in gaps {
            self.send_gap(gap).await;
        }
        // The time from which each log continues. A log whose lines `tail` has skipped continues at the start of the search.
        let skipped = |own: &Selected| {
            (
                own.log.id.clone(),
                (own.clone(), options.since.max(Some(started))),
            )
        };
        let mut positions =
            BTreeMap::from_iter(logs.iter().filter(|_| options.follow).map(skipped));
        let mut waiting = match options.tail {
            Some(count) => self.last_lines(logs, count).await,
            None => Vec::from_iter(logs.into_iter().map(|own| (own, options.since))),
        };
        waiting.sort_by_key(|(own, _)| own.log.first);
        let (mut waiting, mut ahead) = (waiting.into_iter(), VecDeque::new());
        // Only the logs that overlap in time are open together. Each has its next line here.
        let mut open = BTreeMap::<(SystemTime, String), (Box<Cursor>, Line)>::new();
        loop {
            let further = waiting.by_ref().take(LOGS_AHEAD - ahead.len());
            ahead.extend(
                further.map(|(own, since)| Box::new(self.open(own, since, options.tail, false))),
            );
            let time = open.first_key_value().map(|((time, _), _)| *time);
            let is_due =
                |next: &mut Box<Cursor>| time.is_none_or(|time| next.source.log.first <= time);
            let (mut cursor, key) = if let Some(cursor) = ahead.pop_front_if(is_due) {
                let key = format!("{} {}", cursor.source.holder, cursor.source.log.id);
                (cursor, key)
            } else if let Some(((_, key), (cursor, line))) = open.pop_first() {
                self.send(&cursor.source, line).await;
                (cursor, key)
            } else {
                break;
            };
            if let Some(line) = cursor.next().await {
                open.insert((line.time, key), (cursor, line));
            } else if let Some((_, position)) = positions.get_mut(&cursor.source.log.id) {
                // Without a line, the log might have failed, and then still has those that `tail` skips.
                *position = cursor.resume_at.or(options.tail.and(*position));
            }
        }
        if options.follow {
            self.follow_all(positions).await;
        }
    }

    /// Requests the lines of a log.
    fn open(
        &self,
        source: Selected,
        since: Option<SystemTime>,
        tail: Option<usize>,
        follow: bool,
    ) -> Cursor {
        let (site, mut search) = (&self.search.services.site, self.search.options.clone());
        (search.since, search.until, search.tail, search.follow) =
            (since, source.until, tail, follow);
        let nodes = site.nodes();
        let mut lines = match nodes
            .get(source.holder)
            .and_then(|node| node.reachable_agent())
        {
            Some(engine) => reading::read(engine, &source.log, search),
            None => {
                let (replica, node) = (&source.log.replica, nodes.name(source.holder));
                let message = format!("the log of {replica} is on {node}, which is unreachable");
                stream::iter([lines::gap(Kind::Failure, &message)]).boxed()
            }
        };
        let (sender, blocks) = mpsc::channel(1);
        site.spawn(async move {
            loop {
                let block = tokio::select! {
                    block = lines.next() => block?,
                    () = sender.closed() => return Some(()),
                };
                sender.send(block).await.ok()?;
            }
        });
        Cursor {
            source,
            blocks,
            block: Bytes::new(),
            resume_at: None,
        }
    }

    /// Returns the logs that have the last lines of each replica, each with the time of the first of those lines.
    async fn last_lines(
        &self,
        mut logs: Vec<Selected>,
        count: usize,
    ) -> Vec<(Selected, Option<SystemTime>)> {
        logs.sort_by_key(|own| (own.log.last.is_none(), own.log.last, own.log.first));
        let mut by_replica = BTreeMap::<_, Vec<_>>::new();
        for own in logs {
            let replica = (!own.log.is_command).then(|| own.log.replica.clone());
            by_replica
                .entry((own.log.service.clone(), replica))
                .or_default()
                .push(own);
        }
        let of_replicas = Vec::from_iter(
            by_replica
                .into_values()
                .map(|logs| self.last_lines_of_replica(logs, count)),
        );
        stream::iter(of_replicas)
            .buffered(LOGS_AHEAD)
            .concat()
            .await
    }

    /// Keeps only the times of the last lines, so that reading the logs again takes the place of a large buffer.
    ///
    /// Logs can overlap: the container of a failed deploy is newer than the one that continues after it.
    async fn last_lines_of_replica(
        &self,
        mut logs: Vec<Selected>,
        count: usize,
    ) -> Vec<(Selected, Option<SystemTime>)> {
        let mut since = self.search.options.since;
        if count == 0 || logs.len() == 1 {
            return Vec::from_iter(logs.pop().filter(|_| count > 0).map(|only| (only, since)));
        }
        let (mut last, mut needed) = (BinaryHeap::new(), Vec::new());
        for source in logs.into_iter().rev() {
            if !source.log.overlaps(since, None) {
                continue;
            }
            let mut cursor = self.open(source.clone(), since, Some(count), false);
            while let Some(line) = cursor.next().await {
                last.extend((!line.is_gap()).then_some(Reverse(line.time)));
                if last.len() > count {
                    last.pop();
                }
            }
            let earliest = last.peek().filter(|_| last.len() == count);
            since = since.max(earliest.map(|Reverse(time)| *time));
            needed.push(source);
        }
        needed.retain(|own| own.log.overlaps(since, None));
        Vec::from_iter(needed.into_iter().map(|own| (own, since)))
    }

    async fn follow_all(&self, positions: BTreeMap<String, (Selected, Option<SystemTime>)>) {
        let (search, since) = (self.search, self.search.options.since);
        let mut changes = search.services.site.nodes.subscribe();
        let mut known = BTreeSet::from_iter(positions.keys().cloned());
        let existing = positions
            .into_values()
            .filter(|(own, _)| own.log.last.is_none());
        let mut readers = FuturesUnordered::from_iter(
            existing.map(|(own, position)| self.follow(own, position.max(since)).boxed()),
        );
        // Containers can have come and gone while the earlier lines were sent.
        let Selection {
            logs: mut found,
            mut gaps,
        } = search.list(None).await;
        found.retain(|own| !own.log.is_excerpt);
        loop {
            for node in search.nodes() {
                found.extend(search.existing_on(&node));
                if !search.is_current && node.reachable_agent().is_none() {
                    gaps.push(missing_node(&node, "the logs"));
                }
            }
            // Its name can belong to another customer by now, if the caller has been slow.
            let has_old_nodes = !search
                .services
                .site
                .nodes()
                .all_have(Capability::OPERATIONS);
            if search.last_removal(has_old_nodes) > self.last_removal {
                return readers.collect().await;
            }
            // Only futures of `readers` may wait for the caller, because an earlier one that is not polled would block the others.
            gaps.retain(|gap| !self.gaps.lock().contains(gap));
            readers.extend(gaps.drain(..).map(|gap| self.send_gap(gap).boxed()));
            found.retain(|own| known.insert(own.log.id.clone()));
            readers.extend(found.drain(..).map(|own| self.follow(own, since).boxed()));
            if !search.has_subject() {
                return readers.collect().await;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(CHECK_INTERVAL) => {}
                () = async { while readers.next().await.is_some() {} }, if !readers.is_empty() => {}
            }
        }
    }

    /// Returns the last known state of a container, unless it counts as removed.
    fn find(&self, id: &str) -> Option<ContainerSummary> {
        let (services, nodes) = (&self.search.services, self.search.services.site.nodes());
        let (_, known) = nodes.container(ContainerId::new(id))?;
        (!services.inventories.removals().covers(known)).then(|| known.clone())
    }

    /// Continues after restarts of the container, of its engine and of its node. After its removal, the kept log has its last lines.
    async fn follow(&self, mut source: Selected, mut since: Option<SystemTime>) {
        let (services, mut next_check) = (&self.search.services, Instant::now());
        loop {
            let known = self.find(&source.log.id);
            let mut cursor = self.open(source.clone(), since, None, known.is_some());
            while let Some(line) = cursor.next().await {
                if source.log.number.is_none() && Instant::now() >= next_check {
                    source
                        .log
                        .find_number(&services.inventories.project(self.search.scope.project()));
                    next_check = Instant::now() + CHECK_INTERVAL;
                }
                self.send(&source, line).await;
            }
            since = since.max(cursor.resume_at);
            let Some(known) = known else { return };
            sleep(RETRY_INTERVAL).await;
            while !known.is_running && self.find(&source.log.id).as_ref() == Some(&known) {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn send(&self, Selected { log, holder, .. }: &Selected, mut line: Line) {
        if line.is_gap() {
            let gap = LogGap::new(*holder, line.text.clone(), line.kind == Kind::Limit);
            if !self.search.is_current {
                return self.send_gap(gap).await;
            } else if !self.gaps.lock().insert(gap) {
                return;
            }
            (line.time, line.text) = (SystemTime::now(), format!("arpanet2: {}", line.text));
        }
        let mut line = line.into_output(&log.replica, log.node);
        (line.revision, line.has_failed) = (log.number, log.has_failed && !log.is_excerpt);
        let _ = self.events.send(LogEvent::Line(line)).await;
    }

    async fn send_gap(&self, gap: LogGap) {
        if self.gaps.lock().insert(gap.clone()) {
            let _ = self.events.send(LogEvent::Gap(gap)).await;
        }
    }
}
