//! A call that takes a while, and reports its progress.

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};

use crate::{Error, ErrorKind, Result};

/// An item of the stream from which an [`Operation`] is made.
#[derive(Debug)]
pub enum Update<E, T> {
    /// Progress.
    Event(E),
    /// The result. It is the last item.
    End(Result<T>),
}

/// A running call with events of the type `E`, and a result of the type `T`. Dropping it does not cancel the call.
#[derive(derive_more::Debug)]
#[debug("Operation")]
#[must_use = "the call can still fail; `finished` returns its result"]
pub struct Operation<E, T> {
    updates: BoxStream<'static, Update<E, T>>,
    result: Option<Result<T>>,
}

impl<E: Send + 'static, T: Send + 'static> Operation<E, T> {
    /// Creates an operation from its updates. If they end without a result, it fails as [`Unavailable`](ErrorKind::Unavailable).
    pub fn new(updates: impl Stream<Item = Update<E, T>> + Send + 'static) -> Self {
        Self {
            updates: updates.boxed(),
            result: None,
        }
    }

    /// Creates an operation that has already ended, as the result of a mock.
    pub fn ended(result: Result<T>) -> Self {
        Self::new(stream::iter([Update::End(result)]))
    }

    /// Waits for the next event. Returns `None` when the call has ended. Cancellation loses nothing.
    pub async fn next(&mut self) -> Option<E> {
        if self.result.is_none() {
            self.result = Some(match self.updates.next().await {
                Some(Update::Event(event)) => return Some(event),
                Some(Update::End(result)) => result,
                None => Err(interrupted()),
            });
        }
        None
    }

    /// Waits for the result, and skips the remaining events.
    ///
    /// # Errors
    /// Those of the call.
    pub async fn finished(mut self) -> Result<T> {
        while self.next().await.is_some() {}
        self.result.unwrap_or_else(|| Err(interrupted()))
    }
}

fn interrupted() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the node has stopped before the end of the operation",
    )
    .with_hint("other nodes can have continued it; check the state before you repeat the call")
}
