//! Image pulls.

use arpanet_client::{ErrorReport, PullEvent};
use arpanet_core::Cluster;
use arpanet_core::runtime::{Pull, PullRequest};
use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use futures_util::stream;

use super::json_lines;
use crate::api::error::ApiError;

pub(crate) async fn pull(
    State(cluster): State<Cluster>,
    Json(request): Json<PullRequest>,
) -> Result<Response, ApiError> {
    let pull = cluster.runtime()?.pull(&request).await?;
    Ok(stream_events(pull).into_response())
}

/// Dropping the body cancels the pull.
fn stream_events(pull: Pull) -> Body {
    json_lines(stream::unfold(Some(pull), async |pull| {
        let mut pull = pull?;
        if let Some(progress) = pull.next().await {
            return Some((PullEvent::Layer(progress), Some(pull)));
        }
        let result = match pull.finish().await {
            Ok(image) => PullEvent::Done(image),
            Err(error) => PullEvent::Failed(ErrorReport::from(&error)),
        };
        Some((result, None))
    }))
}

#[cfg(test)]
mod tests {
    use arpanet_core::runtime::{PullPhase, PullProgress};
    use futures_util::StreamExt;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn cancels_a_pull_when_the_client_disconnects() {
        let (guard, mut dropped) = mpsc::channel::<()>(1);
        let pull = Pull::spawn(async move |reporter| {
            let _guard = guard;
            reporter.report(PullProgress::new("a", PullPhase::Downloading));
            std::future::pending().await
        });
        let mut body = stream_events(pull).into_data_stream();
        let first = body.next().await.unwrap().unwrap();
        let first: PullEvent = serde_json::from_slice(&first).unwrap();
        assert!(matches!(first, PullEvent::Layer(layer) if layer.layer == "a"));
        drop(body);
        assert_eq!(dropped.recv().await, None);
    }
}
