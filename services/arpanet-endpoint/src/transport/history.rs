//! Reads the past events of an engine, so that those of all engines can be sorted.
//!
//! An event stream does not mark where the past events end and the live events begin. A second
//! request with `until` set to now therefore finds the last past event.

use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;

use super::{Engine, JsonLines, Request};
use crate::docker::labels;

/// The time limit of each read. An engine whose clock is behind sends its past events at once, but
/// keeps the stream open until its clock reaches `until`.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// How far back [`recent`] looks. Docker keeps only its last 256 events, but Podman keeps all.
const RECENT_TIME: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the events with these actions that this node's engine still stores. If the request
/// fails, some or all events are missing.
pub(crate) async fn recent(engine: &Engine, actions: impl IntoIterator<Item = &str>) -> Vec<Value> {
    let end = now();
    let request = Request::get("/events")
        .filter("event", actions)
        .param("since", end.saturating_sub(RECENT_TIME).as_secs())
        .param("until", timestamp(end));
    read_all(engine, request).await
}

/// Returns the events that arrive within [`READ_TIMEOUT`], and before any failure.
async fn read_all(engine: &Engine, request: Request) -> Vec<Value> {
    let mut history = Vec::new();
    let read = async {
        let mut events = JsonLines::new(engine.call(request).await.ok()?);
        loop {
            history.push(events.next().await.ok()??);
        }
    };
    let _: Result<Option<()>, _> = timeout(READ_TIMEOUT, read).await;
    history
}

pub(crate) fn time_of(event: &Value) -> Option<Duration> {
    event["timeNano"].as_u64().map(Duration::from_nanos)
}

/// Takes the past events from the start of the stream that `request` has opened.
pub(crate) async fn read(engine: &Engine, request: &Request, events: &mut JsonLines) -> Vec<Value> {
    let mut history = Vec::new();
    if request.query.get("since").is_empty() && request.query.get("until").is_empty() {
        return history;
    }
    let past = read_all(engine, request.head().param("until", timestamp(now()))).await;
    let end = past.into_iter().filter_map(|event| time_of(&event)).max();
    let take = async {
        while history.last().and_then(time_of) < end
            && let Ok(Some(event)) = events.next().await
        {
            history.push(event);
        }
    };
    let _ = timeout(READ_TIMEOUT, take).await;
    history
}

/// Formats a time for `since` or `until`.
pub(crate) fn timestamp(time: Duration) -> String {
    format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
}

pub(crate) fn now() -> Duration {
    Duration::from_nanos(labels::now())
}
