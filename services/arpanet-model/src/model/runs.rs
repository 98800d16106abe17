//! The starts and exits of a container. An engine erases the exit code and the lack of memory at a restart, so only its events have them.

use std::time::{Duration, SystemTime};

use arpanet_core::application::Exit;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::inventory::is_default;
use crate::docker::{Container, Json, is_stop_signal};

/// The kernel can also kill a process that the container survives. An exit within this time counts as its effect.
const MEMORY_KILL_TIME: Duration = Duration::from_secs(10);
const SIGKILL: &str = "9";

/// What a node publishes about the runs of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Runs {
    /// The time of the last start, in nanoseconds since 1970. Zero if it is unknown.
    #[serde(skip_serializing_if = "is_default")]
    started: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub restarts: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub last_exit: Option<Exit>,
}

fn time_at(nanoseconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(nanoseconds)
}

impl Runs {
    pub fn started_at(&self) -> Option<SystemTime> {
        (self.started > 0).then(|| time_at(self.started))
    }

    /// Whether the last exit has ended the latest run.
    fn has_exited(&self) -> bool {
        (self.last_exit).is_some_and(|exit| exit.time >= time_at(self.started))
    }
}

/// Derives the [`Runs`] of one container from its events.
#[derive(Debug, Default)]
pub struct RunTracker {
    pub runs: Runs,
    /// The first signal with which a command has ended the current run.
    signal: Option<String>,
    memory_kill: Option<SystemTime>,
}

impl RunTracker {
    /// The events that [`apply`](Self::apply) reads.
    pub const ACTIONS: [&str; 4] = ["start", "kill", "oom", "die"];

    /// Continues the runs that an earlier agent has published.
    pub fn new(runs: Runs) -> Self {
        Self {
            runs,
            ..Self::default()
        }
    }

    /// Applies an event. One from before the last start, and a repeated one, change nothing.
    pub fn apply(&mut self, event: &Value) {
        let (runs, attributes) = (&mut self.runs, &event["Actor"]["Attributes"]);
        let nanoseconds = event["timeNano"].as_u64().unwrap_or_default();
        let (time, signal) = (time_at(nanoseconds), attributes["signal"].text());
        match event["Action"].text() {
            _ if nanoseconds <= runs.started => {}
            "start" => {
                runs.restarts += u32::from(runs.has_exited());
                (runs.started, self.signal, self.memory_kill) = (nanoseconds, None, None);
            }
            "kill" if is_stop_signal(signal) => _ = self.signal.get_or_insert(signal.to_owned()),
            // This event can also follow the exit.
            "oom" if runs.has_exited() => runs
                .last_exit
                .iter_mut()
                .filter(|exit| exit.time <= time)
                .for_each(|exit| exit.out_of_memory = exit.code != 0),
            "oom" => self.memory_kill = Some(time),
            // A stop begins with another signal than `docker kill`.
            "die" if !runs.has_exited() && self.signal.iter().all(|first| first == SIGKILL) => {
                let code = attributes["exitCode"].text().parse().unwrap_or(1);
                let lacked_memory = self
                    .memory_kill
                    .is_some_and(|kill| time < kill + MEMORY_KILL_TIME);
                runs.last_exit = Some(Exit::new(time, code, lacked_memory && code != 0));
            }
            _ => {}
        }
    }

    /// Adds what an inspection shows, after events can have been missed.
    pub fn catch_up(&mut self, inspected: &Container) {
        let started = inspected
            .started_at()
            .and_then(|time| time.unix_timestamp_nanos().try_into().ok());
        let restarts = inspected.restart_count().try_into().unwrap_or(u32::MAX);
        self.runs.started = self.runs.started.max(started.unwrap_or_default());
        self.runs.restarts = self.runs.restarts.max(restarts);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each event is an action with its signal or its exit code. They are 4 s apart, and arrive twice.
    fn track(events: &[&str]) -> (u32, Option<String>) {
        let mut tracker = RunTracker::default();
        let timed = events.iter().zip(1_u64..);
        for (event, step) in timed.clone().chain(timed) {
            let (action, number) = event.split_once(' ').unwrap_or((event, ""));
            let actor = json!({"Attributes": {"signal": number, "exitCode": number}});
            tracker.apply(
                &json!({"Action": action, "Actor": actor, "timeNano": step * 4_000_000_000}),
            );
        }
        (
            tracker.runs.restarts,
            tracker.runs.last_exit.map(|exit| exit.to_string()),
        )
    }

    #[test]
    fn the_last_exit_outlasts_a_restart_and_a_stop() {
        for (events, restarts, exit) in [
            (
                &["start", "oom", "die 137", "start", "kill 15", "die 0"][..],
                1,
                "has run out of memory",
            ),
            (&["start", "die 137", "oom"], 0, "has run out of memory"),
            (
                &["start", "oom", "exec", "exec", "die 1"],
                0,
                "has exited with code 1",
            ),
            (
                &["start", "die 1", "start", "kill 1", "die 139", "start"],
                2,
                "was killed by signal 11",
            ),
            (&["start", "kill 9", "die 137"], 0, "was killed by signal 9"),
        ] {
            assert_eq!(
                track(events),
                (restarts, Some(exit.to_owned())),
                "{events:?}"
            );
        }
        assert_eq!(
            track(&["start", "kill 15", "kill 9", "die 137", "start"]),
            (0, None)
        );
    }
}
