//! Merges the requests of a service or a project from all nodes, in the order of time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::deployment::{HttpRequest, LogGap, RequestEvent, RequestSearch, ServiceSpec};
use arpanet_core::{NodeAddr, Result};
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{invalid, not_found, stopped};
use crate::services::requests::reading::{ListRequests, Range, ReadRequests};
use crate::services::requests::{self, Endings, Loss, Position, Selection, has_proxy, nanoseconds};
use crate::services::{Services, logs};
use crate::transport::Node;

/// The events that wait for a slow reader.
const QUEUED_EVENTS: usize = 256;
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the names of the selected services that exist, with whether each has a URL.
pub(super) fn existing(services: &Services, selection: &Selection) -> BTreeMap<String, bool> {
    let applications = services.site.cluster.applications();
    let states = selection.states(services).into_iter();
    let desired = states.filter_map(|(name, state)| state.exists().then_some(name));
    let running = applications.services.iter().map(|own| own.name.clone());
    let mut all = BTreeMap::from_iter(desired.chain(running).map(|name| (name, false)));
    all.extend((applications.urls.iter()).map(|url| (url.service.clone(), true)));
    all.retain(|name, _| selection.has(name));
    all
}

/// A name without a slash is that of a project, or else of a container with a URL outside of projects.
fn select(services: &Services, name: &str) -> Result<Selection> {
    let names = if name.contains('/') {
        ServiceSpec::split_name(name)?;
        [name.to_owned(), name.to_lowercase()]
    } else {
        [ServiceSpec::project_name(name)? + "/", name.to_owned()]
    };
    let mut candidates = names.into_iter().map(|name| Selection(vec![name]));
    let found = candidates.find(|selection| !existing(services, selection).is_empty());
    found.ok_or_else(|| {
        let message = format!("no project or service has the name {name}");
        not_found(message, "GET /v1/deployments lists the services")
    })
}

pub(super) fn search(
    services: Arc<Services>,
    name: &str,
    search: RequestSearch,
) -> Result<BoxStream<'static, Result<RequestEvent>>> {
    let (site, limit) = (Arc::clone(&services.site), RequestSearch::MAX_TAIL);
    search
        .grep
        .as_deref()
        .map(logs::lines::compile)
        .transpose()?;
    if search.tail > Some(limit) {
        let message = format!("a tail can have at most {limit} requests");
        return Err(invalid(message, "select a time instead"));
    } else if search.until.is_some() && (search.follow || search.until < search.since) {
        let message = "until needs a time after since, and excludes follow";
        return Err(invalid(message, "omit until"));
    } else if let Some(node) = search.node.filter(|node| !site.nodes().has(*node)) {
        let message = format!("the cluster has no node {node}");
        return Err(not_found(message, "arpanet2 nodes lists the nodes"));
    }
    let (events, mut receiver) = mpsc::channel(QUEUED_EVENTS);
    let mut merge = Merge {
        selection: select(&services, name)?,
        services,
        search,
        events: events.clone(),
        started: SystemTime::now(),
        endings: Endings::default(),
        sources: BTreeMap::new(),
        complete_nodes: BTreeSet::new(),
        missing_nodes: BTreeSet::new(),
        losses: BTreeMap::new(),
        reported_losses: BTreeSet::new(),
    };
    site.spawn(async move {
        tokio::select! {
            () = merge.run() => {}
            () = events.closed() => {}
        }
    });
    // The caller must be able to tell the end of its node from that of the requests.
    let end = async move { site.stopped.is_cancelled().then(|| Err(stopped())) };
    let events = stream::poll_fn(move |context| receiver.poll_recv(context));
    let end = end.map(stream::iter).flatten_stream();
    Ok(events.map(Ok).chain(end).boxed())
}

/// The requests of one service on one node.
struct Source {
    unread: Range,
    buffer: VecDeque<HttpRequest>,
}

/// A node and a service.
type SourceId = (NodeAddr, String);

struct Merge {
    services: Arc<Services>,
    selection: Selection,
    search: RequestSearch,
    events: mpsc::Sender<RequestEvent>,
    started: SystemTime,
    endings: Endings,
    sources: BTreeMap<SourceId, Source>,
    /// The nodes that have been listed since their last replica of the proxy has gone. They get no further requests.
    complete_nodes: BTreeSet<NodeAddr>,
    /// The nodes whose gap was reported, and that have not responded since.
    missing_nodes: BTreeSet<NodeAddr>,
    /// The time of the last request that a source lacks, for each cause.
    losses: BTreeMap<(SourceId, Loss), SystemTime>,
    reported_losses: BTreeSet<(SourceId, Loss)>,
}

impl Merge {
    async fn run(&mut self) {
        let mut followed = BTreeMap::new();
        self.continues(&mut followed);
        self.list().await;
        if let Some(count) = self.search.tail.take() {
            self.send_tail(count).await;
        }
        loop {
            self.send_losses().await;
            self.send_unread().await;
            if !self.search.follow {
                return;
            }
            sleep(FOLLOW_INTERVAL).await;
            if !self.continues(&mut followed) {
                return;
            }
            self.list().await;
        }
    }

    /// Whether one of the followed services still exists, which have the times since when they are known. Adds the new ones.
    ///
    /// Without such a service, the name can belong to another customer.
    fn continues(&self, followed: &mut BTreeMap<String, u64>) -> bool {
        let now = nanoseconds(SystemTime::now());
        let endings = Endings::of(&self.services, &self.selection);
        let names = existing(&self.services, &self.selection);
        followed.retain(|name, since| names.contains_key(name) && !endings.covers(name, *since));
        let continues = !followed.is_empty();
        for name in names.into_keys() {
            followed.entry(name).or_insert(now);
        }
        continues
    }

    /// Reports each cause of a loss in the searched period once.
    async fn send_losses(&mut self) {
        for ((id, loss), time) in std::mem::take(&mut self.losses) {
            if Some(time) < self.search.since || !self.reported_losses.insert((id.clone(), loss)) {
                continue;
            }
            let cause = match loss {
                Loss::Limit => "they exceeded its limit of size",
                Loss::Overflow => "its proxy has dropped them while arpanet2 did not read them",
                Loss::Disk => "it could not write them to its disk",
                Loss::Settings => "kept_logs_days or kept_logs_mib is 0",
            };
            let (node, service) = (self.services.site.nodes().name(id.0), id.1);
            let time = humantime::format_rfc3339_seconds(time);
            let message =
                format!("{node} lacks requests of {service} up to {time}, because {cause}");
            self.send_gap(LogGap::new(id.0, message, loss != Loss::Disk))
                .await;
        }
    }

    /// Extends the sources to the present ends of the nodes' files.
    async fn list(&mut self) {
        self.endings = Endings::of(&self.services, &self.selection);
        let nodes = self.services.site.nodes().select(|node| {
            node.takes_part()
                && self.search.node.is_none_or(|only| only == node.address)
                && (has_proxy(node) || !self.complete_nodes.contains(&node.address))
        });
        let list = |node| requests::ask(node, ListRequests::with(&self.selection));
        let replies = join_all(Vec::from_iter(nodes.iter().map(list))).await;
        for (node, reply) in nodes.iter().zip(replies) {
            let Some(extents) = self.check(node.address, reply).await else {
                continue;
            };
            self.missing_nodes.remove(&node.address);
            for (service, extent) in extents {
                let (id, losses) = ((node.address, service), extent.losses.into_iter());
                self.losses
                    .extend(losses.map(|(loss, time)| ((id.clone(), loss), time)));
                let source = self.sources.entry(id);
                let source = source.or_insert_with(|| Source::new(&self.search));
                source.unread.to = extent.end;
            }
            self.note_listing(node);
        }
    }

    /// A node stores the last requests of a replica after its end, so each node with requests stays in the search.
    fn note_listing(&mut self, node: &Node) {
        let has_source = self.sources.keys().any(|(own, _)| *own == node.address);
        match has_proxy(node) || has_source {
            true => self.complete_nodes.remove(&node.address),
            false => self.complete_nodes.insert(node.address),
        };
    }

    /// Reports a gap once for each outage of a node.
    async fn check<T>(&mut self, node: NodeAddr, reply: Result<T, LogGap>) -> Option<T> {
        if let Err(gap) = &reply
            && self.missing_nodes.insert(node)
        {
            self.send_gap(gap.clone()).await;
        }
        reply.ok()
    }

    async fn send_gap(&self, gap: LogGap) {
        let _ = self.events.send(RequestEvent::Gap(gap)).await;
    }

    /// Reads the next page of a range, and shortens that. Returns `None` at its end, and after a failure.
    async fn read(
        &mut self,
        (address, service): &SourceId,
        range: &mut Range,
    ) -> Option<VecDeque<HttpRequest>> {
        if range.from >= range.to || self.missing_nodes.contains(address) {
            return None;
        }
        let nodes = self.services.site.nodes();
        let reply = match nodes.get(*address) {
            Some(node) => requests::ask(node, ReadRequests::with(service, range)).await,
            None => Err(LogGap::new(
                *address,
                format!("node {address} was removed"),
                false,
            )),
        };
        let mut page = self.check(*address, reply).await?;
        if let Some(cause) = page.damage {
            let node = nodes.name(*address);
            let message =
                format!("a file with requests of {service} on {node} is damaged: {cause}");
            self.send_gap(LogGap::new(*address, message, page.is_torn))
                .await;
        }
        (range.from, range.to) = (page.from, page.to);
        // A node that has just returned might not know of a removal yet.
        (page.requests).retain(|request| !self.endings.covers(service, nanoseconds(request.time)));
        Some(page.requests)
    }

    /// Sends the last requests, and skips the others.
    async fn send_tail(&mut self, count: usize) {
        let mut last = Vec::new();
        for id in Vec::from_iter(self.sources.keys().cloned()) {
            let source = self.sources.get_mut(&id).expect("the id is a key");
            let (mut range, mut missing) = (source.unread.clone(), count);
            (source.unread.from, source.unread.search.tail) = (range.to, None);
            while missing > 0
                && let Some(page) = self.read(&id, &mut range).await
            {
                missing = missing.saturating_sub(page.len());
                last.extend(page);
            }
            last.sort_by_key(|request| request.time);
            last.drain(..last.len().saturating_sub(count));
        }
        // A node that returns must not send all its earlier requests, and earlier losses do not matter.
        if last.len() == count {
            self.search.since = Some(last.first().map_or(self.started, |request| request.time));
        }
        for request in last {
            let _ = self.events.send(RequestEvent::Request(request)).await;
        }
    }

    /// Gives a source its next requests, if it has any. Returns the time of the first one.
    async fn refill(&mut self, id: &SourceId) -> Option<SystemTime> {
        while self.sources[id].buffer.is_empty() {
            let mut unread = self.sources[id].unread.clone();
            let buffer = self.read(id, &mut unread).await?;
            self.sources.insert(id.clone(), Source { unread, buffer });
        }
        Some(self.sources[id].buffer[0].time)
    }

    async fn send_unread(&mut self) {
        let mut next = BTreeSet::new();
        for id in Vec::from_iter(self.sources.keys().cloned()) {
            next.extend(self.refill(&id).await.map(|time| (time, id)));
        }
        while let Some((_, id)) = next.pop_first() {
            let source = self.sources.get_mut(&id);
            if let Some(request) = source.and_then(|source| source.buffer.pop_front()) {
                let _ = self.events.send(RequestEvent::Request(request)).await;
            }
            next.extend(self.refill(&id).await.map(|time| (time, id)));
        }
    }
}

impl Source {
    fn new(search: &RequestSearch) -> Self {
        let (search, start) = (search.clone(), Position::default());
        Self {
            unread: Range {
                search,
                from: start,
                to: start,
            },
            buffer: VecDeque::new(),
        }
    }
}
