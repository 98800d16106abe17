//! Finds the end of the creations of Compose 5.6 and later.
//!
//! Earlier versions announce their starts with a [list](super::precedes_starts), also if they have nothing to start. Later ones send
//! no such request. They still end all creations and removals before their first start, so one of these stands in for the list:
//!
//! - The first start.
//! - A removal that no creation accompanies. It can be the last request of the run, so it must be applied before its response.
//! - The end of a run that has changed nothing.

use tokio::time::{Instant, sleep};

use super::journal::QUIET_TIME;
use super::{Commands, POLL_INTERVAL};
use crate::api::compose::Client;
use crate::docker::{ContainerId, labels};
use crate::error::Result;
use crate::model::AnyContainer;
use crate::transport::LocalLock;

impl Commands {
    /// Whether a run is in the first half of an `up`, and might send no list at the end of that.
    fn lacks_announcement(&self, client: Client) -> bool {
        client.may_start_unannounced() && self.runs.has_inspected_images(client)
    }

    /// Ends the creations of a run, if the start of this container is its first one.
    pub(in crate::api) async fn announce_first_start(
        &self,
        id: &ContainerId,
        client: Client,
    ) -> Result<()> {
        if !self.lacks_announcement(client) {
            return Ok(());
        }
        let nodes = self.inventories.site.nodes();
        let Some(known) = nodes.containers().find(|known| known.has_had_id(id)) else {
            return Ok(());
        };
        let project = known.labels().get(labels::PROJECT);
        let lock = LocalLock::Announcement(project, client.trace_id());
        let _lock = self.inventories.site.lock_locally(lock).await;
        // A concurrent start can have been the first.
        if self.lacks_announcement(client) && !known.labels().is_one_off() {
            Box::pin(self.begin_starts(project, client)).await?;
            self.note_coming_starts(project, client, |_, id| {
                let (_, new) = nodes.container(id)?;
                new.is_unstarted().then(|| id.to_owned())
            });
        }
        Ok(())
    }

    /// Applies the held removals of a run, unless it also creates a container, whose start will follow. Compose sends both at once.
    pub(in crate::api) async fn apply_lone_removals(
        &self,
        project: &str,
        client: Client,
    ) -> Result<()> {
        let deadline = Instant::now() + QUIET_TIME;
        while self.lacks_announcement(client) && !self.runs.has_requested_container(client) {
            if Instant::now() >= deadline && !self.runs.has_just_requested_resource(client) {
                let lock = LocalLock::Announcement(project, client.trace_id());
                let _lock = self.inventories.site.lock_locally(lock).await;
                return Box::pin(self.apply_held(client)).await;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Lets an `up` that had nothing to do take over from an interrupted one, as its announcement would have.
    pub(super) async fn announce_idle_run(&self, project: &str, client: Client) {
        if self.lacks_announcement(client) && self.of_run(project, client).is_none() {
            // No client is left to get an error.
            let _ = Box::pin(self.begin_starts(project, client)).await;
        }
    }
}
