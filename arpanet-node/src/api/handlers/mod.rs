//! Handlers of the API, by subject.

pub(crate) mod addresses;
pub(crate) mod cluster;
pub(crate) mod containers;
pub(crate) mod images;
pub(crate) mod keys;
pub(crate) mod kv;
pub(crate) mod networks;
pub(crate) mod roles;
pub(crate) mod services;
pub(crate) mod status;
pub(crate) mod why;

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures_util::Stream;
use serde::Serialize;

/// A response body with one JSON value per line, sent as events arrive.
fn json_lines<T: Serialize>(events: impl Stream<Item = T> + Send + 'static) -> Body {
    use futures_util::StreamExt;
    let lines = events.map(|event| {
        // Events consist of plain data, which can always be serialized.
        let mut line = serde_json::to_vec(&event).unwrap_or_default();
        line.push(b'\n');
        Ok::<_, Infallible>(Bytes::from(line))
    });
    Body::from_stream(Box::pin(lines))
}
