//! The progress and the result of a request that copies volumes.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::response::{self, json_line};
use super::{BodySender, Call, Engine, JsonLines, Streamed};
use crate::error::{Error, Fault, Result};

/// A line of the reply.
#[derive(Debug, Serialize, Deserialize)]
enum Report<T> {
    /// The bytes so far.
    Copied(u64),
    /// It precedes the `End` of a failure.
    Failed(Error),
    End(Result<T, String>),
}

/// The sending end of a reply.
#[derive(Debug)]
pub(crate) struct Reporter {
    sender: BodySender,
}

impl Reporter {
    pub(crate) fn new() -> (Self, Streamed) {
        let (sender, response) = response::json_stream();
        (Self { sender }, Streamed { response })
    }

    /// Skips the report if the reader is slow.
    pub(crate) fn progress(&self, bytes: u64) {
        let line = json_line(&json!(Report::<()>::Copied(bytes)));
        let _ = self.sender.try_send(Ok(line));
    }

    /// Ends the request, or one of its steps.
    pub(crate) async fn end(&self, result: Result<impl Serialize>) {
        let _ = self.sender.send(Ok(last_lines(result))).await;
    }

    /// Same as [`end`](Self::end), for a task that continues. It must not wait for a reader whose host has died.
    pub(crate) fn end_early(&self, result: Result<impl Serialize>) {
        let _ = self.sender.try_send(Ok(last_lines(result)));
    }

    /// Returns when the reader has disconnected.
    pub(crate) async fn closed(&self) {
        self.sender.closed().await;
    }
}

fn last_lines(result: Result<impl Serialize>) -> Bytes {
    let failure = result.as_ref().err().cloned().map(Report::Failed);
    let end = Report::End(result.map_err(|error| error.to_string()));
    let reports = failure.into_iter().chain([end]);
    reports
        .flat_map(|report| json_line(&json!(report)))
        .collect()
}

/// The reading end of a reply.
#[derive(Debug)]
pub(crate) struct Reports {
    lines: JsonLines,
    node: Arc<str>,
}

impl Reports {
    /// Returns the next result that the [`Reporter`] ends a step with.
    ///
    /// # Errors
    /// A conflict for each reported error, and [`Fault::Unavailable`] if the reply ends without a result.
    pub(crate) async fn result<T: DeserializeOwned>(
        &mut self,
        mut progress: impl FnMut(u64),
    ) -> Result<T> {
        while let Ok(Some(line)) = self.lines.next().await {
            match serde_json::from_value(line) {
                Ok(Report::Copied(bytes)) => progress(bytes),
                Ok(Report::Failed(error)) => return Err(error.with_fault(Fault::Conflict)),
                Ok(Report::End(result)) => return result.map_err(Error::conflict),
                Err(_) => {}
            }
        }
        let name = &self.node;
        Err(Error::unavailable(format!("{name} has become unreachable")))
    }
}

impl Engine {
    /// Sends a request whose handler has a [`Reporter`].
    pub(crate) async fn reports(&self, call: Call<Streamed>) -> Result<Reports> {
        Ok(Reports {
            lines: JsonLines::new(self.ask(call).await?.response),
            node: Arc::clone(&self.name),
        })
    }

    /// Sends a request, and returns its only [result](Reports::result).
    pub(crate) async fn follow<T: DeserializeOwned>(
        &self,
        call: Call<Streamed>,
        progress: impl FnMut(u64),
    ) -> Result<T> {
        self.reports(call).await?.result(progress).await
    }
}
