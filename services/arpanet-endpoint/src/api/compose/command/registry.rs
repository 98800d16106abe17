//! Finds the command to which a request of a client belongs.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::batch::Starts;
use super::journal::Journal;
use super::{Command, POLL_INTERVAL, Step, UNDO_TIMEOUT, ending};
use crate::api::compose::Client;
use crate::api::compose::runs::Runs;
use crate::docker::{Container, Labels, labels};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::AnyContainer;
use crate::services::{Services, aside};
use crate::transport::Recent;

fn is_replica(all_labels: Labels<'_>) -> bool {
    !all_labels.get(labels::PROJECT).is_empty()
        && all_labels.is_set(labels::CONFIG_HASH)
        && !all_labels.is_command()
}

/// Whether a client's creation or stop can belong to a command.
fn continues(journal: &Journal, client: Client) -> bool {
    // What `compose stop` has stopped must not return with the undo of the next command.
    let follows_stop = journal.created.is_empty()
        && !journal.calls.is_empty()
        && client.trace_id().is_some()
        && !journal.has_run(client);
    // Another client can have started one of its containers.
    let is_converging = journal.has_run(client)
        && journal.is_operation
        && journal.starter.is_none()
        && journal.runs.has_inspected_images(client)
        && !journal.is_finished;
    is_converging
        || !(journal.is_past_creations() || follows_stop)
        || (journal.failure.is_some() && journal.has_run(client) && journal.has_client())
}

/// The commands of this node's clients, by their projects.
#[derive(Debug)]
pub(crate) struct Commands {
    services: Arc<Services>,
    pub(super) inventories: Arc<Inventories>,
    by_project: Mutex<BTreeMap<String, Arc<Command>>>,
    beginning: Mutex<()>,
    pub(super) starts: Recent<Client, Arc<Mutex<Starts>>>,
    /// The runs for which this agent has created or started a container.
    pub(super) known_runs: Recent<Client>,
    pub(in crate::api) runs: Arc<Runs>,
}

impl Commands {
    pub(in crate::api) fn new(services: Arc<Services>) -> Self {
        Self {
            inventories: Arc::clone(&services.inventories),
            by_project: Mutex::default(),
            beginning: Mutex::default(),
            starts: Recent::new(aside::MAX_AGE),
            known_runs: Recent::new(aside::MAX_AGE),
            runs: Arc::new(Runs::new(Arc::clone(&services.preparations))),
            services,
        }
    }

    pub(super) fn all(&self) -> BTreeMap<String, Arc<Command>> {
        let mut all = self.by_project.lock();
        all.retain(|_, command| !command.journal.lock().is_over);
        all.clone()
    }

    pub(super) fn select(&self, is_meant: impl Fn(&Journal) -> bool) -> Option<Arc<Command>> {
        let mut all = self.all().into_values();
        all.find(|command| is_meant(&command.journal.lock()))
    }

    /// Returns the command of a project if the client is its own run of Compose.
    pub(super) fn of_run(&self, project: &str, client: Client) -> Option<Arc<Command>> {
        let command = self.all().remove(project);
        command.filter(|command| command.journal.lock().has_run(client))
    }

    /// Returns the command to which a request for a container with these labels belongs, if that `is_meant`.
    ///
    /// Only its own client belongs to a command that has failed.
    pub(super) fn find(
        &self,
        all_labels: Labels<'_>,
        client: Client,
        is_meant: impl Fn(&Journal) -> bool,
    ) -> Option<Arc<Command>> {
        let command = self.all().remove(all_labels.get(labels::PROJECT));
        command.filter(|command| {
            let journal = command.journal.lock();
            !journal.is_superseded
                && (journal.failure.is_none() || journal.shares_failure(client))
                && is_meant(&journal)
        })
    }

    /// Returns a new command for a project, and ends the earlier one.
    pub(super) fn begin(&self, project: &str) -> Arc<Command> {
        let (inventories, journal) = (&self.inventories, Journal::new(Arc::clone(&self.runs)));
        let command = Command::new(&self.services, project, journal, Arc::default());
        let mut all = self.by_project.lock();
        // A container outside of a project has a command of its own.
        if !project.is_empty()
            && let Some(earlier) = all.insert(project.to_owned(), Arc::clone(&command))
        {
            earlier.journal.lock().is_over = true;
            let end = async move { ending::finish(&earlier).await };
            inventories.site.spawn(end);
        }
        command
    }

    /// Begins a creation, which can be the first step of a command. Returns `None` for a container that is no replica of Compose.
    ///
    /// # Errors
    /// The failure of the command, so that Compose changes nothing after the undo. Also those of the [claim](super::claim).
    pub(in crate::api) async fn begin_creation(
        &self,
        all_labels: Labels<'_>,
        client: Client,
    ) -> Result<Option<Step>> {
        if !is_replica(all_labels) {
            // `compose run --no-deps` reaches its project only here.
            self.runs.end_preparation(client);
            return Ok(None);
        }
        let command = self
            .claim(all_labels, client, |journal| continues(journal, client))
            .await?;
        self.known_runs.insert(client, ());
        command.note_routes();
        command.begin_step(client).await.map(Some)
    }

    /// Same as [`begin_creation`](Self::begin_creation), for a stop. Returns `None`, too, while another client deploys the project.
    pub(in crate::api) async fn begin_stop(
        &self,
        all_labels: Labels<'_>,
        client: Client,
    ) -> Result<Option<Step>> {
        let project = all_labels.get(labels::PROJECT);
        if !is_replica(all_labels) || self.runs.is_converging(project, client) {
            return self.begin_creation(all_labels, client).await;
        }
        let is_own = |journal: &Journal| continues(journal, client) && journal.admits(client);
        if self.find(all_labels, client, is_own).is_none() {
            self.wait_for_release(project, client).await;
        }
        // Concurrent requests of one client must get the same command.
        let command = {
            let _lock = self.beginning.lock();
            let is_undecided = |other: Arc<Command>| {
                let journal = other.journal.lock();
                journal.is_operation && !journal.is_finished
            };
            match self.find(all_labels, client, is_own) {
                Some(command) => command,
                None if self.all().remove(project).is_some_and(is_undecided) => return Ok(None),
                None => self.begin(project),
            }
        };
        command.begin_step(client).await.map(Some)
    }

    /// Same as [`begin_creation`](Self::begin_creation), for a step that begins no command.
    pub(in crate::api) async fn step(
        &self,
        all_labels: Labels<'_>,
        client: Client,
    ) -> Result<Option<Step>> {
        let is_current = |journal: &Journal| {
            journal.has_client()
                && journal.admits(client)
                && !all_labels.is_command()
                && (journal.failure.is_none() || journal.has_run(client))
        };
        match self.find(all_labels, client, is_current) {
            Some(command) => command.begin_step(client).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns the command with a container, if that `is_meant`.
    fn with_container(
        &self,
        reference: &str,
        is_meant: impl Fn(&Journal) -> bool,
    ) -> Option<Arc<Command>> {
        // After a prune, a container has another id.
        let nodes = self.inventories.site.nodes();
        let known = nodes
            .containers()
            .find(|known| labels::is_container_id(reference) && known.has_had_id(reference));
        let has_key = |journal: &Journal| {
            known.is_some_and(|known| journal.created.iter().any(|new| new.key() == known.key()))
        };
        self.select(|journal| {
            !journal.is_superseded
                && !journal.created.is_empty()
                && (journal.has(reference) || has_key(journal))
                && is_meant(journal)
        })
    }

    /// Fails if the command with a container has failed. Compose would otherwise only learn that the undo has removed that.
    pub(in crate::api) async fn check(&self, reference: &str, client: Client) -> Result<()> {
        if let Some(failure) = self.runs.undone.get(&client) {
            return Err(failure);
        }
        let command = self.with_container(reference, |journal| journal.has_run(client));
        let failure = command
            .as_ref()
            .and_then(|own| own.journal.lock().failure.clone());
        match command.zip(failure) {
            Some((command, failure)) => Err(command.fail(&failure).await),
            None => Ok(()),
        }
    }

    /// Same as [`check`](Self::check), after the end of the detached deploys of a container's service.
    ///
    /// Compose can see a successor fail before its rollback has ended. It would then report only that, without the cause and the log.
    pub(in crate::api) async fn check_after_deploy(
        &self,
        reference: &str,
        client: Client,
    ) -> Result<()> {
        let is_deployed =
            |journal: &Journal| journal.has_run(client) && journal.is_detached(reference);
        if let Some(command) = self.with_container(reference, is_deployed) {
            let (_activity, deadline) = (command.begin_activity(), Instant::now() + UNDO_TIMEOUT);
            while command.journal.lock().is_detached(reference) && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.check(reference, client).await
    }

    /// Undoes the command with a container after a request for that has failed. Returns the error for the client.
    pub(in crate::api) async fn fail(
        &self,
        reference: &str,
        error: Error,
        client: Client,
    ) -> Error {
        let is_affected =
            |journal: &Journal| journal.has_client() && journal.shares_failure(client);
        match self.with_container(reference, is_affected) {
            Some(command) => command.fail(&error).await,
            None => error,
        }
    }

    /// Same as [`fail`](Self::fail), for the creation of a container with these labels.
    pub(in crate::api) async fn fail_creation(
        &self,
        all_labels: Labels<'_>,
        error: Error,
        client: Client,
    ) -> Error {
        let is_affected = |journal: &Journal| {
            journal.has_client() && journal.calls.contains_key(&client) && !all_labels.is_one_off()
        };
        match self.find(all_labels, client, is_affected) {
            Some(command) => command.fail(&error).await,
            None => error,
        }
    }

    /// Notes an inspection, as Compose gets it.
    pub(in crate::api) fn note_inspection(&self, shown: &Container, client: Client) {
        self.note_early_inspection(shown, client);
        let can_wait = |journal: &Journal| {
            journal.has_run(client) && journal.has_client() && journal.failure.is_none()
        };
        if !shown.labels().is_command()
            && let Some(command) = self.find(shown.labels(), client, can_wait)
        {
            let is_attached = self.runs.follows(&command.project, client);
            let (nodes, mut journal) = (command.nodes(), command.journal.lock());
            let can_wait_for_all = !is_attached || journal.waits_while_attached;
            journal.note_inspection(&nodes, shown, can_wait_for_all);
        }
    }

    /// Notes a command in a container, which can be a `post_start` hook.
    pub(in crate::api) fn note_exec(&self, container: &Container, client: Client, id: &str) {
        self.note_hook(container, client);
        let has_started_it = |journal: &Journal| {
            journal.has_run(client)
                && journal.has_client()
                && journal.requested.contains(container.key())
        };
        if let Some(command) = self.find(container.labels(), client, has_started_it) {
            command.journal.lock().hooks.insert(id.to_owned());
        }
    }

    fn with_hook(&self, exec: &str) -> Option<Arc<Command>> {
        self.select(|journal| journal.hooks.contains(exec))
    }

    pub(in crate::api) fn is_hook(&self, exec: &str) -> bool {
        self.with_hook(exec).is_some()
    }

    pub(in crate::api) fn end_hook(&self, exec: &str) {
        if let Some(command) = self.with_hook(exec) {
            let mut journal = command.journal.lock();
            journal.hooks.remove(exec);
            journal.last_activity.renew();
        }
    }

    /// Undoes the command whose `post_start` hook has failed.
    pub(in crate::api) async fn fail_hook(&self, exec: &str) {
        if let Some(command) = self.with_hook(exec) {
            let error = Error::conflict("a post_start hook has failed");
            command.fail(&error).await;
        }
    }

    /// Lets all commands end whose result is known, so that their containers no longer hold images and volumes.
    pub(in crate::api) async fn settle_all(&self) {
        // A client that is still connected can be about to check its containers for `--wait`.
        let is_decided = |journal: &Journal| journal.failure.is_some() || !journal.is_connected();
        let mut all = self.all();
        all.retain(|_, command| is_decided(&command.journal.lock()));
        for command in all.into_values() {
            self.wait(async move { command.settle().await }).await;
        }
    }

    /// Ends the command of a run of Compose if its result is known. Returns whether the project has a command of that run.
    pub(in crate::api) async fn end_own(&self, project: &str, client: Client) -> bool {
        let Some(command) = self.of_run(project, client) else {
            return false;
        };
        self.wait(async move { command.settle().await }).await;
        true
    }

    /// Runs a task to its end, and waits for at most [`UNDO_TIMEOUT`].
    pub(super) async fn wait(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.inventories.site.complete(task.map(Ok));
        let _ = timeout(UNDO_TIMEOUT, task).await;
    }
}
