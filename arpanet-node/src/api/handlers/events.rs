//! The changes of the whole cluster.

use std::future::ready;

use arpanet_core::Cluster;
use arpanet_core::cluster::{EventId, StateChange, StateEvent};
use axum::extract::{FromRequestParts, Query, State};
use axum::http::request::Parts;
use futures_util::StreamExt;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use crate::api::error::ApiError;
use crate::api::openapi::{Description, Input};
use crate::api::responses::EventStream;

const LAST_EVENT_ID: &str = "Last-Event-ID";

#[derive(Deserialize, JsonSchema)]
pub(crate) struct EventQuery {
    /// Whether to start with the current state, unless the request resumes.
    #[serde(default)]
    state: bool,
    /// Whether to include events of the type `application`, which earlier clients do not know.
    #[serde(default)]
    applications: bool,
}

pub(crate) struct LastEventId(Option<EventId>);

impl<S: Sync> FromRequestParts<S> for LastEventId {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let header = parts.headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty());
        let id = header.map(|id| String::from_utf8_lossy(id.as_bytes()).parse());
        Ok(Self(id.transpose()?))
    }
}

impl Input for LastEventId {
    fn describe(description: &mut Description<'_>) {
        description.add_parameter(json!({
            "name": LAST_EVENT_ID,
            "in": "header",
            "description": "Resumes after this event.",
            "schema": { "type": "string" },
        }));
    }
}

pub(crate) async fn watch(
    State(cluster): State<Cluster>,
    Query(query): Query<EventQuery>,
    LastEventId(last): LastEventId,
) -> EventStream {
    let events = match (last, query.state) {
        (None, true) => cluster.state_events(),
        _ => cluster.state_events_after(last).await,
    };
    let is_sent = move |event: &StateEvent| {
        ready(query.applications || !matches!(event.change, StateChange::Application { .. }))
    };
    EventStream(events.filter(is_sent).boxed())
}
