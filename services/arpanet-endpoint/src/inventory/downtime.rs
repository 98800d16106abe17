//! Finds the time in which the local engine has served no client.
//!
//! After a crash, Docker stops the containers that still run, and marks them as stopped by a client. So it starts none with `unless-stopped`
//! again. Only the time of their end distinguishes them from those of `docker stop`.

use std::ops::Range;

use serde_json::Value;
use time::OffsetDateTime;

use crate::docker::{Container, Json};
use crate::transport::{Engine, history};

/// The time before the end of the engine's last start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Downtime(Range<OffsetDateTime>);

impl Downtime {
    /// `lost_at` is the time since which this node has missed the engine. `events` are from the engine's history, which begins with its start.
    pub(super) async fn find(
        engine: &Engine,
        lost_at: Option<OffsetDateTime>,
        events: &[Value],
    ) -> Option<Self> {
        let times = events.iter().filter_map(history::time_of);
        let start = times
            .map(|time| OffsetDateTime::UNIX_EPOCH + time)
            .chain(lost_at)
            .min()?;
        // Docker creates this network again after it has stopped those containers, and before it serves its API.
        let end = engine.get("/networks/bridge").await.ok()?["Created"].time()?;
        (start < end).then_some(Self(start..end))
    }

    /// Whether an inspected container has ended in this time, although it should keep running.
    pub(super) fn has_interrupted(&self, inspected: &Container) -> bool {
        let settings = inspected.settings();
        let should_run = settings.restarts_always()
            || (settings.has_restart_policy() && inspected.labels().has_revision());
        let finished = Value::from(inspected.finished_at()).time();
        should_run && finished.is_some_and(|time| self.0.contains(&time))
    }
}
