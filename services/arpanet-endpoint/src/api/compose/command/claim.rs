//! Makes a command that deploys the [operation](crate::services::operations) of its project.
//!
//! The command owns the project from its first creation, while its client is present, and during its undo. Compose has listed the
//! containers before that, and acts on that list. So its run fails if another deploy has changed them in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;

use super::journal::{Journal, QUIET_TIME};
use super::{Command, Commands};
use crate::api::compose::Client;
use crate::docker::{Container, Labels, Status, labels};
use crate::error::{Error, Result};
use crate::model::{AnyContainer, Caller, ContainerSummary, OperationKind, Place, ServiceId};
use crate::services::operations::{self, Claimant, preemption_key, wait_for_turn};
use crate::transport::{LocalLock, Ownership, RECONNECTION_TIME};

/// How long the list of an `up` waits for another deploy. `compose run` sends the same list, and a deploy can be waiting for that.
const LIST_PATIENCE: Duration = Duration::from_secs(30);

fn latest_of_each_service<'a, C: AnyContainer>(
    containers: impl Iterator<Item = &'a C>,
) -> BTreeMap<ServiceId, &'a C> {
    let mut all = Vec::from_iter(containers);
    all.sort_by_key(|own| own.placed_at());
    let with_service = |own: &'a C| Some((own.managed_service()?, own));
    all.into_iter().filter_map(with_service).collect()
}

/// Whether a container waits for its first start by Compose.
fn awaits_start(known: &ContainerSummary) -> bool {
    known.is_unstarted() && known.managed_service().is_some() && known.is_from_client()
}

impl Commands {
    /// Returns the revision of the latest container of each service of Compose.
    fn revisions(&self, project: &str) -> BTreeSet<(ServiceId, String)> {
        let nodes = self.inventories.site.nodes();
        let is_listed = |known: &&ContainerSummary| {
            known.labels().get(labels::PROJECT) == project
                && known.is_placed()
                && !known.labels().is_applied()
                && [Place::Current, Place::Next].contains(&known.place())
        };
        let latest = latest_of_each_service(nodes.containers().filter(is_listed));
        (latest.into_iter())
            .map(|(service, known)| (service, known.revision()))
            .collect()
    }

    /// Lets the list of an `up` show the result of the deploy that is under way, unless that takes long.
    ///
    /// Returns whether the client is an `up`, and no deploy is under way.
    pub(super) async fn wait_before_list(&self, project: &str, client: Client) -> bool {
        if !self.runs.is_converging(project, client) {
            return false;
        }
        self.finish_deployed(project, client).await;
        let turn = wait_for_turn(&self.inventories, project, Claimant::Compose);
        matches!(timeout(LIST_PATIENCE, Box::pin(turn)).await, Ok(Ok(_)))
    }

    /// Notes what a run of Compose is about to list.
    pub(super) fn note_list(&self, project: &str, client: Client) {
        if client.trace_id().is_some() {
            let revisions = self.revisions(project);
            (self.runs.lists).insert((client, project.to_owned()), revisions);
        }
    }

    /// Adds the started versions in a run's list. The inventories can still have had a successor that was just rolled back.
    pub(in crate::api) fn note_shown(&self, project: &str, client: Client, shown: &[Container]) {
        let key = (client, project.to_owned());
        if let Some(mut revisions) = self.runs.lists.get(&key) {
            for (service, latest) in latest_of_each_service(shown.iter()) {
                if latest.status() != Status::Created {
                    revisions.insert((service, latest.revision()));
                }
            }
            self.runs.lists.insert(key, revisions);
        }
    }

    /// Fails if a service has got another revision since the client's list.
    fn check_list(&self, project: &str, client: Client) -> Result<()> {
        let Some(listed) = self.runs.lists.get(&(client, project.to_owned())) else {
            return Ok(());
        };
        let mut present = self.revisions(project).into_iter();
        match present.find(|revision| !listed.contains(revision)) {
            None => Ok(()),
            Some((service, _)) => {
                let message = format!(
                    "another deploy has changed {service} since this command began, so this one has changed nothing"
                );
                Err(Error::conflict(message).with_hint("run the command again"))
            }
        }
    }

    /// Waits until the client owns a project, and returns its command. That is an earlier one if it `continues`.
    pub(super) async fn claim(
        &self,
        all_labels: Labels<'_>,
        client: Client,
        continues: impl Fn(&Journal) -> bool,
    ) -> Result<Arc<Command>> {
        let project = all_labels.get(labels::PROJECT);
        // Concurrent requests of one client must get the same command.
        let _lock = self
            .inventories
            .site
            .lock_locally(LocalLock::Claim(project, client.trace_id()))
            .await;
        let is_own = |journal: &Journal| {
            continues(journal) && journal.is_operation && journal.calls.contains_key(&client)
        };
        if let Some(command) = self.find(all_labels, client, is_own) {
            return Ok(command);
        }
        self.finish_deployed(project, client).await;
        self.check_list(project, client)?;
        let ownership =
            Box::pin(wait_for_turn(&self.inventories, project, Claimant::Compose)).await?;
        self.check_list(project, client)?;
        self.runs.lists.remove(&(client, project.to_owned()));
        self.runs.end_preparation(client);
        let command = self
            .find(all_labels, client, continues)
            .unwrap_or_else(|| self.begin(project));
        command.add_client(client);
        command.take_ownership(ownership);
        Ok(command)
    }

    /// Whether an `up` of a project has no result yet.
    ///
    /// A project's first `up` has no undo, and so no stored operation. The `up` that completes it must add the first release.
    pub(super) fn has_unfinished_up(&self, project: &str) -> bool {
        let states = self.inventories.project(project);
        let has_operation = (states.operations()).any(|(_, own)| own.kind == OperationKind::Up);
        let nodes = self.inventories.site.nodes();
        let is_left_over = |known: &ContainerSummary| {
            known.labels().get(labels::PROJECT) == project && awaits_start(known)
        };
        has_operation
            || (states.current_release().is_none() && nodes.containers().any(is_left_over))
    }

    /// Lets an `up` that has created nothing take over from an interrupted one, whose undo would otherwise follow its success.
    async fn continue_interrupted(
        &self,
        project: &str,
        client: Client,
    ) -> Result<Option<Arc<Command>>> {
        if !self.has_unfinished_up(project) {
            return Ok(None);
        }
        let all_labels = json!({labels::PROJECT: project});
        let is_open = |journal: &Journal| journal.failure.is_none() && !journal.is_finished;
        // An `up` that still owns the project was not interrupted.
        let claim = Box::pin(self.claim(Labels(&all_labels), client, is_open));
        timeout(2 * QUIET_TIME, claim).await.ok().transpose()
    }

    /// Handles the list with which Compose begins its starts.
    pub(in crate::api) async fn announce_by_list(
        &self,
        project: &str,
        client: Client,
    ) -> Result<()> {
        let _lock = self.lock_announcement(project, client).await;
        self.begin_starts(project, client).await
    }

    /// Ends the creations of a run. From here on, another node undoes the `up` if this one dies.
    pub(super) async fn begin_starts(&self, project: &str, client: Client) -> Result<()> {
        let is_up = self.runs.has_inspected_images(client);
        let mut command = self
            .of_run(project, client)
            .filter(|own| own.journal.lock().is_operation);
        if is_up && command.is_none() {
            self.check_list(project, client)?;
            command = self.continue_interrupted(project, client).await?;
        }
        if is_up && let Some(latest) = self.all().remove(project) {
            latest.journal.lock().has_left_batch = false;
        }
        self.runs.lists.remove(&(client, project.to_owned()));
        Box::pin(self.end_creations(client)).await?;
        if let Some(command) = command.filter(|_| is_up) {
            command.store_operation(client).await;
        }
        Ok(())
    }
}

impl Command {
    fn take_ownership(&self, ownership: Ownership) {
        let project = self.inventories.project(&self.project);
        let mut journal = self.journal.lock();
        let release = project.current_release();
        if !journal.is_operation || journal.release != release {
            let counts = project
                .values()
                .map(|state| (state.service(), state.numbers().count()));
            (journal.release, journal.earlier_replicas) = (release, counts.collect());
        }
        (journal.is_operation, journal.ownership) = (true, Some(ownership));
        journal.last_activity.renew();
    }

    /// Whether an `up` on another node has [taken over](Commands::continue_interrupted).
    pub(super) fn is_continued(&self) -> bool {
        let (project, journal) = (self.inventories.project(&self.project), self.journal.lock());
        // A recovered command has no calls.
        let is_own = |caller: &Caller| {
            journal.starter.as_ref() == Some(caller)
                || journal.calls.values().any(|call| call.caller == *caller)
        };
        let mut operations = project.operations();
        journal.ownership.is_none()
            && operations
                .any(|(_, other)| other.kind == OperationKind::Up && !is_own(&other.caller))
    }

    /// Waits for the project again if the command has given it up.
    pub(super) async fn reclaim(&self) -> Result<()> {
        let lacks_it = |journal: &Journal| {
            journal.is_operation
                && journal.ownership.is_none()
                && journal.failure.is_none()
                && !journal.is_finished
        };
        let _lock = self.claiming.lock().await;
        if lacks_it(&self.journal.lock()) {
            let ownership = Box::pin(wait_for_turn(
                &self.inventories,
                &self.project,
                Claimant::Compose,
            ))
            .await?;
            if lacks_it(&self.journal.lock()) {
                self.take_ownership(ownership);
            }
        }
        Ok(())
    }

    /// Gives the project up if the client has left. If the client hangs, it counts as gone as soon as another operation waits.
    pub(super) fn review_ownership(&self) {
        let mut journal = self.journal.lock();
        if journal.is_silent_for(QUIET_TIME) {
            journal.ownership = None;
        }
        if journal.is_idle_for(RECONNECTION_TIME) && journal.hooks.is_empty() {
            let signal = || {
                self.inventories
                    .site
                    .cancellation(&preemption_key(&self.project))
            };
            journal.is_preempted |= journal
                .preemption
                .get_or_insert_with(signal)
                .cause()
                .is_some();
        } else {
            journal.preemption = None;
        }
    }

    async fn store_operation(self: &Arc<Self>, client: Client) {
        let Ok(step) = self.begin_step(client).await else {
            return;
        };
        let (nodes, states) = (self.nodes(), self.inventories.project(&self.project));
        // Only a run that has created nothing needs the containers of an earlier one to store the first release.
        let continues_first_up =
            states.current_release().is_none() && self.journal.lock().created.is_empty();
        let is_left_over = |known: &ContainerSummary| {
            let caller = Caller::of(known.labels());
            let has_operation =
                (states.operations()).any(|(_, earlier)| Some(&earlier.caller) == caller.as_ref());
            known.is_unstarted()
                && !self.journal.lock().has(&known.id)
                && (has_operation || (continues_first_up && awaits_start(known)))
        };
        for (part, _) in self.inspect_all(is_left_over).await {
            let mut journal = self.journal.lock();
            journal.created.push(part);
            journal.is_continuation |= continues_first_up;
        }
        let (services, has_release) = {
            let mut journal = self.journal.lock();
            journal.starter = Some(step.caller.clone());
            let own = journal
                .created
                .iter()
                .filter(|new| Caller::of(new.labels()) == journal.starter);
            let mut services =
                Vec::from_iter(own.map(|new| ServiceId::in_project(&self.project, new.service())));
            // The containers that an interrupted `up` has started share the result of this one.
            for (state, earlier) in states
                .operations()
                .filter(|(_, own)| own.kind == OperationKind::Up)
            {
                let mut started = self.inventories.replicas_of(&nodes, &state.service());
                started.retain(|known| {
                    !known.is_unstarted()
                        && Caller::of(known.labels()).as_ref() == Some(&earlier.caller)
                });
                journal
                    .first_starts
                    .extend(started.iter().map(|known| known.key().to_owned()));
                journal.further_services.insert(state.service());
                journal.is_continuation = true;
                services.push(state.service());
            }
            (
                journal.with_earlier_replicas(services),
                journal.release.is_some(),
            )
        };
        if has_release && !services.is_empty() {
            // The deploy must also work if no disk has room for this.
            let _ = operations::store(
                &self.inventories,
                &self.project,
                &step.caller,
                OperationKind::Up,
                &services,
            )
            .await;
        }
    }
}
