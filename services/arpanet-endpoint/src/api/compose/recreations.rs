//! Remembers the containers whose stop and removal Compose is about to request, although they must keep running.

#[cfg(test)]
mod released_state;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use arpanet_core::Result;
use arpanet_core::blocking::PersistedValue;
use tokio::time::Instant;

use crate::transport::state_file;

/// Compose stops and removes a predecessor right after the creation of its successor, but an agent can restart in between.
const RECREATION_TIME: Duration = Duration::from_secs(25);
/// A client that lists a project later than this after a creation has begun another command.
const COMMAND_TIME: Duration = Duration::from_secs(1);

/// The starts of the ids of containers for which a client has just created a successor that starts first, with the time of that.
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

    fn is_within(&self, time: SystemTime, limit: Duration) -> bool {
        self.now().duration_since(time).is_ok_and(|age| age < limit)
    }

    pub(crate) async fn insert(&self, predecessor: &str) -> Result<()> {
        let insert = self.times.change(|all| {
            all.retain(|_, time| self.is_within(*time, RECREATION_TIME));
            all.insert(predecessor.to_owned(), self.now());
        });
        insert.await
    }

    pub(super) fn contains(&self, id: &str) -> bool {
        self.has_begun(id, RECREATION_TIME)
    }

    fn has_begun(&self, id: &str, limit: Duration) -> bool {
        let all = self.times.get();
        (all.iter()).any(|(start, time)| id.starts_with(start) && self.is_within(*time, limit))
    }

    pub(super) async fn remove(&self, id: &str) {
        let is_other = |start: &String, _: &mut SystemTime| !id.starts_with(start);
        let _ = self.times.change(|all| all.retain(is_other)).await;
    }

    /// Ends the recreations of these containers, which an interrupted client has not completed.
    pub(crate) async fn expire(&self, ids: &[&str]) {
        for id in ids {
            if self.contains(id) && !self.has_begun(id, COMMAND_TIME) {
                self.remove(id).await;
            }
        }
    }
}
