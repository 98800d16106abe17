//! Finds the end of the creations of Compose 5.6 and later.
//!
//! Earlier versions announce their starts with a [list](super::precedes_starts), also if they have nothing to start. Later ones send
//! no such request. They still end all creations and removals before their first start, so one of these stands in for the list:
//!
//! - The first start, or the request for events with which an attached `up` begins to follow its containers.
//! - A removal that no creation accompanies. It can be the last request of the run, so it must be applied before its response.
//! - The end of a run that has created nothing, unless its [probes](super::probes) show that it is a dry run.

use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use super::journal::{QUIET_TIME, is_broken};
use super::{Commands, POLL_INTERVAL};
use crate::api::compose::Client;
use crate::docker::{Container, ContainerId, labels};
use crate::error::Result;
use crate::model::AnyContainer;
use crate::transport::{Filters, LocalLock};

impl Commands {
    /// Whether a run is in the first half of an `up`, and might send no list at the end of that.
    pub(super) fn lacks_announcement(&self, client: Client) -> bool {
        client.may_start_unannounced() && self.runs.has_inspected_images(client)
    }

    /// Lets the concurrent requests of a run wait while one of them ends its creations. Compose before 5.6 needs no lock, because only its list does that.
    pub(super) async fn lock_announcement(
        &self,
        project: &str,
        client: Client,
    ) -> Option<OwnedMutexGuard<()>> {
        if !client.may_start_unannounced() {
            return None;
        }
        let lock = LocalLock::Announcement(project, client.trace_id());
        Some(self.inventories.site.lock_locally(lock).await)
    }

    /// Ends the creations of a run, if the start of this container is its first one.
    pub(in crate::api) async fn announce_first_start(
        &self,
        id: &ContainerId,
        client: Client,
    ) -> Result<()> {
        if !client.may_start_unannounced() {
            return Ok(());
        }
        let nodes = self.inventories.site.nodes();
        match nodes.containers().find(|known| known.has_had_id(id)) {
            Some(known) if !known.labels().is_one_off() => {
                let project = known.labels().get(labels::PROJECT);
                self.announce(project, client).await
            }
            _ => Ok(()),
        }
    }

    /// Ends the creations of a run, unless an earlier request has.
    pub(in crate::api) async fn announce(&self, project: &str, client: Client) -> Result<()> {
        let _lock = self.lock_announcement(project, client).await;
        if self.lacks_announcement(client) {
            Box::pin(self.begin_starts(project, client)).await?;
            let nodes = self.inventories.site.nodes();
            self.note_coming_starts(project, client, |_, id| {
                let (_, new) = nodes.container(id)?;
                new.is_unstarted().then(|| id.to_owned())
            });
        }
        Ok(())
    }

    /// Applies the held removal of a container, unless its run also creates one, whose start will follow.
    ///
    /// Compose sends both at once, but a creation can wait for the removal of a surplus replica. So those go first, and orphans wait once more.
    /// If the run has [prepared](crate::api::compose::runs::Runs::has_prepared_creation) a creation, orphans stay until a later announcement.
    pub(in crate::api) async fn apply_lone_removal(
        &self,
        container: &Container,
        client: Client,
    ) -> Result<()> {
        let project = container.labels().get(labels::PROJECT);
        while self.lacks_announcement(client) && !self.runs.has_requested_container(client) {
            let lock = self.lock_announcement(project, client).await;
            let Some(command) = self.of_run(project, client) else {
                break;
            };
            let count_held = || command.journal.lock().orphans().count();
            if !command.journal.lock().holds_removal(container.id()) {
                break;
            }
            if command.journal.lock().is_idle_for(QUIET_TIME) {
                let before = count_held();
                Box::pin(self.release_surplus(client)).await?;
                if count_held() < before {
                    continue;
                }
                if self.runs.has_prepared_creation(client) {
                    break;
                }
                return Box::pin(self.apply_held(client)).await;
            }
            drop(lock);
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Leaves out the containers whose removal a run has requested. It can list them again before its first start, and would wait for them.
    pub(in crate::api) fn omit_removed(
        &self,
        project: &str,
        client: Client,
        listed: &mut Vec<Container>,
    ) {
        if self.lacks_announcement(client)
            && let Some(command) = self.of_run(project, client)
        {
            let journal = command.journal.lock();
            listed.retain(|own| !journal.holds_removal(own.id()));
        }
    }

    /// Returns whether a list is the one with which a run begins to check its containers for `--wait`. Its command must then stay open.
    ///
    /// An attached `up` sends the same list before its request for events. After that request, only `--wait` and a stop do.
    pub(super) fn note_readiness_list(
        &self,
        project: &str,
        client: Client,
        filters: &Filters,
    ) -> bool {
        let all = filters.get("label");
        let has_its_filters = all.len() == 3 && all.contains(&format!("{}=False", labels::ONE_OFF));
        let command = self.of_run(project, client);
        let Some(command) = command.filter(|_| has_its_filters && client.may_start_unannounced())
        else {
            return false;
        };
        let (nodes, mut journal) = (command.nodes(), command.journal.lock());
        let follows_starts = journal.failure.is_none()
            && (journal.has_started_any() || journal.is_continuation)
            && journal.has_started_all(&nodes);
        if follows_starts {
            journal.waits_while_attached |= self.runs.follows(project, client);
            journal.last_activity.renew();
        }
        follows_starts
    }

    /// Notes whether a run that has started nothing still waits for a container, or is about to give it up.
    pub(super) fn note_early_inspection(&self, shown: &Container, client: Client) {
        if self.lacks_announcement(client) {
            self.runs.awaited.update(client, |awaited| {
                if is_broken(shown) || shown.has_health("starting") {
                    awaited.insert(shown.id().to_owned());
                } else {
                    awaited.remove(shown.id());
                }
            });
        }
    }

    /// Lets an `up` that has succeeded without a creation take over from an interrupted one, as its announcement would have.
    pub(super) async fn announce_idle_run(&self, project: &str, client: Client) {
        let has_given_up = (self.runs.awaited.get(&client)).is_some_and(|all| !all.is_empty());
        let is_idle = self.of_run(project, client).is_none_or(|command| {
            let journal = command.journal.lock();
            journal.created.is_empty() && journal.failure.is_none()
        });
        if is_idle && !has_given_up && !self.is_dry_run(project, client) {
            // No client is left to get an error.
            let _ = self.announce(project, client).await;
        }
    }
}
