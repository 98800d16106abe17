//! Responses that continue: lines of JSON, and server-sent events.

use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use arpanet_core::Result;
use arpanet_core::cluster::StateEvent;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, TryStreamExt};
use reqwest::Response;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, Lines};
use tokio_util::io::StreamReader;

use crate::client::{connection_lost, unreadable_response};

type Body = StreamReader<BoxStream<'static, io::Result<Bytes>>, Bytes>;

/// The events of the cluster; see [`NodeClient::events`](crate::NodeClient::events).
pub type ServerEvents = JsonLines<StateEvent>;

/// A [`Stream`] of events from the node. Dropping it cancels the operation that sends them.
#[derive(derive_more::Debug)]
#[debug("JsonLines {{ .. }}")]
pub struct JsonLines<T> {
    lines: Lines<Body>,
    /// Precedes each event. Other lines are skipped.
    prefix: &'static str,
    _event: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> JsonLines<T> {
    pub(crate) fn new(response: Response) -> Self {
        let body = response.bytes_stream().map_err(io::Error::other);
        Self {
            lines: StreamReader::new(body.boxed()).lines(),
            prefix: "",
            _event: PhantomData,
        }
    }

    /// Reads server-sent events, whose data the agent sends in one line.
    pub(crate) fn server_sent(response: Response) -> Self {
        Self {
            prefix: "data:",
            ..Self::new(response)
        }
    }

    /// Waits for the next event. Returns `None` at the end.
    ///
    /// # Errors
    /// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the connection is lost, and
    /// [`Incompatible`](arpanet_core::ErrorKind::Incompatible) for an unknown event.
    pub async fn next(&mut self) -> Result<Option<T>> {
        StreamExt::next(self).await.transpose()
    }
}

impl<T: DeserializeOwned> Stream for JsonLines<T> {
    type Item = Result<T>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        loop {
            let line = ready!(Pin::new(&mut self.lines).poll_next_line(context));
            let Some(line) = line.map_err(connection_lost)? else {
                return Poll::Ready(None);
            };
            if let Some(json) = line.strip_prefix(self.prefix) {
                return Poll::Ready(Some(
                    serde_json::from_str(json).map_err(unreadable_response),
                ));
            }
        }
    }
}
