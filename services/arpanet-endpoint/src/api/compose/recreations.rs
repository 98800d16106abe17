//! Remembers the containers whose stop and removal Compose is about to request, although they must keep running.

#[cfg(test)]
mod released_state;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use arpanet_core::Result;
use arpanet_core::blocking::PersistedValue;
use tokio::time::Instant;

use super::Client;
use crate::transport::state_file;

/// Compose stops and removes a predecessor right after the creation of its successor, but an agent can restart in between.
/// Without a trace id, the stop of any client counts as that step for this time.
const RECREATION_TIME: Duration = Duration::from_secs(25);
/// With a trace id, no other client is affected, so a slow one has much more time.
const TRACED_RECREATION_TIME: Duration = Duration::from_secs(60 * 60);

/// The containers for which a client has just created a successor that starts first, with the time of that.
///
/// A key is the start of the container's id. If the client has a trace id, a space and that follow.
#[derive(Debug)]
pub(crate) struct Recreations {
    times: PersistedValue<BTreeMap<String, SystemTime>>,
    /// Relates the stored times to the monotonic clock.
    opened: (SystemTime, Instant),
}

impl Recreations {
    pub(crate) async fn open(state_dir: &Path) -> Result<Self> {
        Ok(Self {
            times: state_file::open(state_dir.join("endpoint-recreations.json")).await?,
            opened: (SystemTime::now(), Instant::now()),
        })
    }

    fn now(&self) -> SystemTime {
        self.opened.0 + self.opened.1.elapsed()
    }

    fn is_current(&self, key: &str, time: SystemTime) -> bool {
        let limit = match key.contains(' ') {
            true => TRACED_RECREATION_TIME,
            false => RECREATION_TIME,
        };
        self.now().duration_since(time).is_ok_and(|age| age < limit)
    }

    pub(crate) async fn insert(&self, predecessor: &str, client: Client) -> Result<()> {
        let key = match client.trace_id() {
            Some(trace_id) => format!("{predecessor} {trace_id}"),
            None => predecessor.to_owned(),
        };
        let insert = self.times.change(|all| {
            all.retain(|key, time| self.is_current(key, *time));
            all.insert(key, self.now());
        });
        insert.await
    }

    /// Whether this client's stop or removal of a container is a step of its recreation.
    pub(super) fn contains(&self, id: &str, client: Client) -> bool {
        let all = self.times.get();
        (all.iter()).any(|(key, time)| matches(key, id, client) && self.is_current(key, *time))
    }

    pub(super) async fn remove(&self, id: &str, client: Client) {
        let is_other = |key: &String, _: &mut SystemTime| !matches(key, id, client);
        let _ = self.times.change(|all| all.retain(is_other)).await;
    }
}

fn matches(key: &str, id: &str, client: Client) -> bool {
    match key.split_once(' ') {
        Some((start, trace_id)) => {
            id.starts_with(start) && trace_id.parse().ok() == client.trace_id()
        }
        None => id.starts_with(key),
    }
}
