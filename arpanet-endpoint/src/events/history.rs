//! Reads the past events of an engine, so that those of all engines can be sorted.
//!
//! A stream does not mark the end of its past events. A second request that ends now reveals the last one.

use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;

use super::{now, timestamp};
use crate::engine::Engine;
use crate::request::ApiRequest;
use crate::response::JsonLines;

/// Limits each step. An engine whose clock is behind sends its past events at once, and then waits for the requested end.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn time_of(event: &Value) -> Option<Duration> {
    event["timeNano"].as_u64().map(Duration::from_nanos)
}

/// Takes the past events from the start of the stream that `request` has opened.
pub(super) async fn read(
    engine: &Engine,
    request: &ApiRequest,
    events: &mut JsonLines,
) -> Vec<Value> {
    let (mut end, mut history) = (None, Vec::new());
    if ["since", "until"]
        .iter()
        .all(|it| request.query.get(it).is_empty())
    {
        return history;
    }
    let find_end = async {
        let until_now = request.head().param("until", timestamp(now()));
        if let Ok(past) = engine.call(until_now).await {
            let mut past = JsonLines::new(past);
            while let Ok(Some(event)) = past.next().await {
                end = end.max(time_of(&event));
            }
        }
    };
    let _ = timeout(READ_TIMEOUT, find_end).await;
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
