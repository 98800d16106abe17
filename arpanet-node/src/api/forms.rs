//! The two forms of a call that takes a while: a stream with its progress, or only its result.
//!
//! A stream has the status 200 even if its last line is an error. Generated clients would take that for a success.

use arpanet_client::OperationLine;
use arpanet_core::deployment::{ApplyEvent, Operation, Update};
use axum::Json;
use futures_util::stream;
use serde::Serialize;

use super::error::ApiError;
use super::responses::JsonLines;

/// The way in which a handler responds with an operation.
pub(crate) trait Form: 'static {
    type Response<T>;

    fn respond<T: Serialize + Send + 'static>(
        operation: Operation<ApplyEvent, T>,
    ) -> impl Future<Output = Result<Self::Response<T>, ApiError>> + Send;
}

/// One line for each event, and one for the result or the error.
pub(crate) struct Streaming;

/// Only the result, or the error with its status.
pub(crate) struct Plain;

impl Form for Streaming {
    type Response<T> = JsonLines<OperationLine<ApplyEvent, T>>;

    async fn respond<T: Serialize + Send + 'static>(
        operation: Operation<ApplyEvent, T>,
    ) -> Result<Self::Response<T>, ApiError> {
        Ok(stream_lines(operation))
    }
}

impl Form for Plain {
    type Response<T> = Json<T>;

    async fn respond<T: Serialize + Send + 'static>(
        operation: Operation<ApplyEvent, T>,
    ) -> Result<Json<T>, ApiError> {
        Ok(Json(operation.finished().await?))
    }
}

pub(crate) fn stream_lines<E, T>(operation: Operation<E, T>) -> JsonLines<OperationLine<E, T>>
where
    E: Serialize + Send + 'static,
    T: Serialize + Send + 'static,
{
    JsonLines::new(stream::unfold(Some(operation), async |operation| {
        let mut operation = operation?;
        Some(match operation.next().await {
            Some(event) => (Update::Event(event).into(), Some(operation)),
            None => (Update::End(operation.finished().await).into(), None),
        })
    }))
}
