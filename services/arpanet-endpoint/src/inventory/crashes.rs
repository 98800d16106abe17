//! Recognizes a container that keeps crashing, although it runs most of the time. Its engine shows it as running or starting.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use crate::docker::{ContainerId, ContainerIdBuf, Json};

/// A crash after a longer run begins no loop.
const MAX_RUN_TIME: Duration = Duration::from_secs(300);
/// A loop ends when a run has lasted twice as long as the last two, and this time.
const MARGIN: Duration = Duration::from_secs(5);

/// The runs of this node's containers since a command has last stopped them, by their ids.
#[derive(Debug, Default)]
pub(super) struct Crashes(BTreeMap<ContainerIdBuf, Runs>);

#[derive(Debug, Default)]
struct Runs {
    started: Option<Instant>,
    /// Whether a command is ending the current run.
    is_stopping: bool,
    has_exited: bool,
    /// The durations of the last two runs, the latest first. `None` for one that was long, or has ended with the code 0.
    crashed_after: [Option<Duration>; 2],
}

impl Crashes {
    /// Applies an event of a container. `is_stop` states that a command has caused it.
    pub(super) fn apply(&mut self, event: &Value, is_stop: bool) {
        let id = ContainerId::new(event["Actor"]["ID"].text());
        let action = event["Action"].text();
        if action == "destroy" {
            self.0.remove(id);
            return;
        }
        let runs = self.0.entry(id.to_owned()).or_default();
        match action {
            _ if is_stop => {
                *runs = Runs::default();
                runs.is_stopping = true;
            }
            "start" => (runs.started, runs.is_stopping) = (Some(Instant::now()), false),
            "die" if !runs.is_stopping => {
                let has_failed = event["Actor"]["Attributes"]["exitCode"] != "0";
                let time = runs.started.map(|time| time.elapsed());
                let time = time.filter(|time| has_failed && *time < MAX_RUN_TIME);
                (runs.has_exited, runs.crashed_after) = (true, [time, runs.crashed_after[0]]);
            }
            _ => {}
        }
    }

    /// Whether a container has ended without a command.
    pub(super) fn has_exited(&self, id: &ContainerId) -> bool {
        self.0.get(id).is_some_and(|runs| runs.has_exited)
    }

    /// Whether the last two runs of a container have crashed, and the current one has not outlasted them clearly.
    pub(super) fn is_looping(&self, id: &ContainerId) -> bool {
        let Some(Runs {
            started: Some(started),
            crashed_after: [Some(last), Some(earlier)],
            ..
        }) = self.0.get(id)
        else {
            return false;
        };
        started.elapsed() < *last.max(earlier) * 2 + MARGIN
    }
}
