//! Filters the requests of this node for a search, one page at a time. The sender holds the position, so a search outlasts a restart of this node.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::{Duration, SystemTime};

use arpanet_core::blocking::run_blocking;
use arpanet_core::deployment::{HttpRequest, RequestSearch};
use serde::{Deserialize, Serialize};

use super::files::{Loss, Part, Position};
use super::{Selection, access, nanoseconds};
use crate::error::Result;
use crate::services::{Services, logs};
use crate::transport::peer_requests;

/// A page ends with the batch that reaches this number of requests.
const PAGE_REQUESTS: usize = 500;
/// A part can have requests from this time before its start, because a node can have two replicas of the proxy.
const DISORDER: Duration = Duration::from_secs(60);

peer_requests! {
    /// Returns the selected services of which the node has requests.
    POST "requests/list" since OPERATIONS: ListRequests(; selection: Selection) -> BTreeMap<String, Extent>;
    /// Returns the first page of a range. With `tail`, it returns the end of the range's last part instead.
    POST "requests/read" since OPERATIONS: ReadRequests(service: String; range: Range) -> Page;
}

/// What a node has of a service.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) end: Position,
    /// The time of the last missing request, for each cause.
    pub(crate) losses: BTreeMap<Loss, SystemTime>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Range {
    pub(crate) search: RequestSearch,
    pub(crate) from: Position,
    pub(crate) to: Position,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(crate) requests: VecDeque<HttpRequest>,
    /// The unread part of the range.
    pub(crate) from: Position,
    pub(crate) to: Position,
    /// Why the rest of a part could not be read.
    pub(crate) damage: Option<String>,
    /// Whether only the last batch of an earlier agent is incomplete, as after a power cut.
    pub(crate) is_torn: bool,
}

/// Handles [`ListRequests`].
pub(crate) async fn list(
    services: &Services,
    selection: Selection,
) -> Result<BTreeMap<String, Extent>> {
    access(services, selection.states(services), move |store, _| {
        let selected = store
            .services
            .iter()
            .filter(|(name, _)| selection.has(name));
        BTreeMap::from_iter(selected.map(|(name, service)| {
            let end = service
                .files
                .parts
                .last()
                .map(Part::end)
                .unwrap_or_default();
            let mut losses = service.files.losses.clone();
            if !store.keeps_requests() {
                losses.insert(Loss::Settings, SystemTime::now());
            }
            (name.clone(), Extent { end, losses })
        }))
    })
    .await
}

/// Handles [`ReadRequests`].
pub(crate) async fn read(services: &Services, request: ReadRequests) -> Result<Page> {
    let ReadRequests { service, range } = request;
    let (states, wanted) = (
        Selection(vec![service.clone()]).states(services),
        range.clone(),
    );
    let part = access(services, states, move |store, _| {
        let parts = store.services.get(&service)?.files.parts.iter();
        let mut parts = parts.filter(|part| wanted.overlaps(part));
        match wanted.search.tail {
            Some(_) => parts.next_back().cloned(),
            None => parts.next().cloned(),
        }
    });
    let Some(part) = part.await? else {
        return Ok(Page {
            from: range.to,
            to: range.to,
            ..Page::default()
        });
    };
    let pattern = range
        .search
        .grep
        .as_deref()
        .map(logs::lines::compile)
        .transpose()?;
    Ok(run_blocking(move || Ok(range.read(part, pattern.as_ref()))).await?)
}

impl Range {
    fn overlaps(&self, part: &Part) -> bool {
        let is_before = |until| part.start <= nanoseconds(until + DISORDER);
        (self.from < part.end() && Position(part.start, 0) < self.to)
            && (Some(part.last) >= self.search.since && self.search.until.is_none_or(is_before))
    }

    fn read(&self, mut part: Part, pattern: Option<&regex::bytes::Regex>) -> Page {
        let (search, start) = (&self.search, Position(part.start, 0));
        let is_selected = |request: &HttpRequest| {
            Some(request.time) >= search.since
                && search.until.is_none_or(|until| request.time <= until)
                && (search.status.as_ref()).is_none_or(|filter| filter.contains(request.status))
                && pattern.is_none_or(|pattern| pattern.is_match(request.to_string().as_bytes()))
        };
        part.bytes = part.end().min(self.to).1;
        let mut requests = VecDeque::new();
        let result = part.read(start.max(self.from).1, |batch| {
            requests.extend(batch.into_iter().filter(is_selected));
            let Some(tail) = search.tail else {
                return requests.len() < PAGE_REQUESTS;
            };
            requests.drain(..requests.len().saturating_sub(tail));
            true
        });
        let (from, to) = match search.tail {
            Some(_) => (self.from, start),
            None => (
                Position(part.start, *result.as_ref().unwrap_or(&part.bytes)),
                self.to,
            ),
        };
        // A limit has deleted a missing file meanwhile.
        let damage = result
            .err()
            .filter(|error| error.kind() != io::ErrorKind::NotFound);
        Page {
            requests,
            from,
            to,
            is_torn: part.is_inherited
                && damage
                    .as_ref()
                    .is_some_and(|error| error.kind() == io::ErrorKind::UnexpectedEof),
            damage: damage.map(|error| error.to_string()),
        }
    }
}
