//! Follows each `compose up` of this node's clients, so that a failed one leaves nothing down that ran before.
//!
//! Compose stops and removes the old containers before it starts any new one, and starts nothing more after an error. So the endpoint keeps
//! a [`journal`], only sets those containers [aside](crate::services::aside), and can [`undo`] that. [`starts`] keeps a deploy from
//! delaying the other services.
//!
//! Compose reports no result. A command has failed if a request has, or if its client leaves before it has started all containers, or
//! while one that it waits for is not ready. If the entry node loses the journal, another one [recovers](recovery) it from the containers.

mod journal;
pub(in crate::api) mod recovery;
pub(in crate::api) mod starts;
mod undo;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tokio::time::{Instant, sleep, timeout};

use self::journal::{Created, Journal, Part, Stopped};
use super::Client;
use super::runs::Runs;
use crate::decisions::overlap::requested_order;
use crate::docker::{Container, ContainerName, Labels, Status, labels};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::Caller;
use crate::model::{AnyContainer, Capability, Generation, Order, Place};
use crate::services::aside::SetAside;
use crate::services::creation;
use crate::transport::{Engine, Filters};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the response with an error waits for the undo.
const UNDO_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the project that the filters of a list or a stream select as a whole.
pub(in crate::api) fn project_of(filters: &Filters) -> Option<&str> {
    let mut all = filters.get("label").iter();
    let is_for_hooks = all.clone().any(|label| label.starts_with(labels::HOOK));
    all.find_map(|label| label.strip_prefix(labels::PROJECT)?.strip_prefix('='))
        .filter(|_| !is_for_hooks)
}

/// One run of Compose for a project.
#[derive(Debug)]
pub(in crate::api) struct Command {
    inventories: Arc<Inventories>,
    project: String,
    journal: Mutex<Journal>,
    /// Each step of the client shares this, and an undo has it alone.
    turn: Arc<RwLock<()>>,
}

/// Counts as an activity of a command's client until it is dropped.
#[derive(Debug)]
struct Activity(Arc<Command>);

impl Drop for Activity {
    fn drop(&mut self) {
        let mut journal = self.0.journal.lock();
        (journal.activities, journal.last_activity) = (journal.activities - 1, Instant::now());
    }
}

/// A request that changes a container of a command. No undo runs until it is dropped.
#[derive(Debug)]
pub(in crate::api) struct Step {
    activity: Activity,
    pub(in crate::api) caller: Caller,
    _turn: OwnedRwLockReadGuard<()>,
}

impl Command {
    fn new(inventories: Arc<Inventories>, project: &str, journal: Journal) -> Arc<Self> {
        Arc::new(Self {
            inventories,
            project: project.to_owned(),
            journal: Mutex::new(journal),
            turn: Arc::default(),
        })
    }

    fn begin_activity(self: &Arc<Self>) -> Activity {
        self.journal.lock().activities += 1;
        self.watch();
        Activity(Arc::clone(self))
    }

    /// # Errors
    /// The failure of the command, if the step has had to wait for the undo of that.
    async fn begin_step(self: &Arc<Self>, client: Client) -> Result<Step> {
        let site = &self.inventories.site;
        let open_call = || site.open_call(client.new_caller(site.local.node));
        let caller = self
            .journal
            .lock()
            .calls
            .entry(client)
            .or_insert_with(open_call)
            .caller
            .clone();
        let (activity, _turn) = (
            self.begin_activity(),
            Arc::clone(&self.turn).read_owned().await,
        );
        let failure = self.journal.lock().failure.clone();
        failure.map_or(
            Ok(Step {
                activity,
                caller,
                _turn,
            }),
            Err,
        )
    }

    /// Makes sure that a task ends or undoes the command when its client has gone silent.
    fn watch(self: &Arc<Self>) {
        if std::mem::replace(&mut self.journal.lock().is_watched, true) {
            return;
        }
        let command = Arc::clone(self);
        self.inventories.site.spawn(async move {
            while !command.journal.lock().is_over {
                sleep(POLL_INTERVAL).await;
                let nodes = command.inventories.site.nodes();
                let has_ended = command.journal.lock().review(&nodes, &command.project);
                if command.journal.lock().needs_undo {
                    undo::undo(&command).await;
                } else if has_ended {
                    undo::finish(&command).await;
                }
            }
        });
    }

    /// Undoes the command after an error, and returns its first one for the client.
    async fn fail(self: &Arc<Self>, error: &Error) -> Error {
        let (_activity, command) = (self.begin_activity(), Arc::clone(self));
        let first = {
            let mut journal = self.journal.lock();
            journal.note_failure(error);
            journal.is_reported = true;
            journal.failure.clone()
        };
        let undone = self.inventories.site.complete(async move {
            undo::undo(&command).await;
            Ok(())
        });
        let _ = timeout(UNDO_TIMEOUT, undone).await;
        first.unwrap_or_else(|| error.clone())
    }

    /// Waits for the undo of the command if it has failed, or will have after [`journal::QUIET_TIME`].
    async fn wait_for_undo(self: &Arc<Self>) {
        let since = self.journal.lock().last_activity;
        let is_undecided = |journal: &Journal| {
            !journal.unmet.is_empty()
                && journal.last_activity == since
                && journal.activities == 0
                && journal.has_client()
                && !journal.is_stalled()
        };
        while is_undecided(&self.journal.lock()) {
            sleep(POLL_INTERVAL).await;
        }
        if self.journal.lock().needs_undo {
            undo::undo(self).await;
        }
        // The watcher of the command can be in the middle of the undo.
        drop(self.turn.read().await);
    }

    /// Ends the command now if its result is known, or will be after [`journal::QUIET_TIME`].
    async fn settle(self: &Arc<Self>) {
        self.wait_for_undo().await;
        let has_ended = {
            let journal = self.journal.lock();
            match journal.failure {
                Some(_) => journal.is_reported || !journal.has_client(),
                None => {
                    journal.activities == 0
                        && journal.unmet.is_empty()
                        && journal.has_started_all(&self.inventories.site.nodes())
                }
            }
        };
        let is_pending = {
            let mut journal = self.journal.lock();
            // The next command must not get this one's error.
            let is_pending = has_ended && (journal.needs_undo || !journal.deploys.is_empty());
            journal.is_superseded |= is_pending;
            is_pending
        };
        if has_ended && !is_pending {
            undo::finish(self).await;
        }
    }
}

impl Step {
    fn command(&self) -> &Arc<Command> {
        &self.activity.0
    }

    /// Records a container that is about to be stopped. Returns false for a sidecar that must keep running.
    pub(in crate::api) fn note_stop(&self, engine: &Engine, container: &Container) -> bool {
        let (nodes, mut journal) = (
            self.command().inventories.site.nodes(),
            self.command().journal.lock(),
        );
        if journal
            .stopped
            .get(container.name())
            .is_some_and(|own| own.is_resumed && own.part.id == container.id())
        {
            return false;
        } else if container.status() == Status::Running && container.place() == Place::Current {
            let part = Part::of(&nodes, engine.node, container);
            let stopped = Stopped {
                part,
                has_data: !container.data().is_empty(),
                is_aside: false,
                is_resumed: false,
            };
            journal.stopped.insert(container.name().to_owned(), stopped);
        }
        true
    }

    /// Sets a container aside in place of its removal, if it has run and has a successor. Returns whether it has done so.
    pub(in crate::api) async fn set_aside(&self, engine: &Engine, container: &Container) -> bool {
        let (command, replica) = (self.command(), container.name());
        let is_predecessor = {
            let journal = command.journal.lock();
            let stopped = journal
                .stopped
                .get(replica)
                .filter(|own| own.part.id == container.id());
            let successor = stopped.and_then(|own| journal.successor_of(&own.part));
            let nodes = command.inventories.site.nodes();
            successor
                .filter(|new| nodes.container(&new.part.id).is_some())
                .and_then(|new| new.predecessor.as_ref())
                .is_some_and(|start| container.id().starts_with(start))
        };
        let is_possible = command
            .inventories
            .site
            .nodes()
            .all_have(Capability::KEEPERS);
        let is_aside = is_predecessor
            && is_possible
            && engine
                .ask(SetAside::with(container.id(), replica))
                .await
                .is_ok();
        if let Some(stopped) = command
            .journal
            .lock()
            .stopped
            .get_mut(replica)
            .filter(|_| is_aside)
        {
            stopped.is_aside = true;
        }
        is_aside
    }

    /// Records a new container. If its predecessor keeps serving, this also starts the sidecars of that, which Compose has just stopped.
    pub(in crate::api) async fn note_creation(
        &self,
        new: &creation::Created,
        predecessor: Option<String>,
    ) {
        let (command, plan) = (self.command(), &new.plan);
        let nodes = command.inventories.site.nodes();
        let part = Part::new(
            &nodes,
            new.engine.node,
            new.container.id(),
            ContainerName::new(plan.replica()),
            plan.settings.clone(),
        );
        let keeps_serving = |owner: &str| {
            let is_deploy = Generation::of(plan.settings.labels())
                .is_some_and(|own| own.order == Order::Deploy);
            is_deploy
                && nodes.all_have(Capability::KEEPERS)
                && predecessor
                    .as_ref()
                    .is_some_and(|start| owner.starts_with(start))
        };
        let mut sidecars = Vec::new();
        {
            let mut journal = command.journal.lock();
            // The client of an earlier version has left, and the failure of its deploy would now be reported to this one.
            journal
                .deploys
                .retain(|_, (service, _)| service != part.service());
            journal
                .created
                .retain(|earlier| earlier.part.replica != part.replica);
            journal.created.push(Created {
                part,
                predecessor: predecessor.clone(),
            });
            for own in journal.stopped.values_mut() {
                let may_overlap =
                    !own.has_data && requested_order(own.part.labels()) != Some(false);
                if may_overlap
                    && own
                        .part
                        .owner
                        .as_ref()
                        .is_some_and(|owner| keeps_serving(&owner.id))
                {
                    own.is_resumed = true;
                    sidecars.push(own.part.id.clone());
                }
            }
        }
        for id in sidecars {
            if let Some((node, _)) = nodes.container(&id)
                && let Some(engine) = &node.engine
            {
                let _ = engine.start(&id).await;
            }
        }
    }
}

/// The commands of this node's clients, by their projects.
#[derive(Debug)]
pub(crate) struct Commands {
    inventories: Arc<Inventories>,
    by_project: Mutex<BTreeMap<String, Arc<Command>>>,
    beginning: Mutex<()>,
    pub(in crate::api) runs: Arc<Runs>,
}

impl Commands {
    pub(in crate::api) fn new(inventories: Arc<Inventories>) -> Self {
        Self {
            inventories,
            by_project: Mutex::default(),
            beginning: Mutex::default(),
            runs: Arc::default(),
        }
    }

    fn all(&self) -> BTreeMap<String, Arc<Command>> {
        let mut all = self.by_project.lock();
        all.retain(|_, command| !command.journal.lock().is_over);
        all.clone()
    }

    /// Returns the command to which a request for a container with these labels belongs. Only its own client belongs to one that has failed.
    fn find(&self, all_labels: Labels<'_>, client: Client) -> Option<Arc<Command>> {
        let command = self.all().remove(all_labels.get(labels::PROJECT))?;
        let journal = command.journal.lock();
        let applies =
            !journal.is_superseded && (journal.failure.is_none() || journal.shares_failure(client));
        drop(journal);
        applies.then_some(command)
    }

    /// Returns a new command for a project, and ends the earlier one.
    fn begin(&self, project: &str) -> Arc<Command> {
        let command = Command::new(
            Arc::clone(&self.inventories),
            project,
            Journal::new(Arc::clone(&self.runs)),
        );
        // A container outside of a project has a command of its own.
        if !project.is_empty()
            && let Some(earlier) = self
                .by_project
                .lock()
                .insert(project.to_owned(), Arc::clone(&command))
        {
            earlier.journal.lock().is_over = true;
            self.inventories
                .site
                .spawn(async move { undo::finish(&earlier).await });
        }
        command
    }

    /// Begins a creation or a stop, which can be the first step of a command. Returns `None` for a container that is no replica of Compose.
    ///
    /// # Errors
    /// The failure of the command, so that Compose changes nothing after the undo.
    pub(in crate::api) async fn begin_or_continue(
        &self,
        all_labels: Labels<'_>,
        client: Client,
    ) -> Result<Option<Step>> {
        let project = all_labels.get(labels::PROJECT);
        if project.is_empty() || !all_labels.is_set(labels::CONFIG_HASH) || all_labels.is_command()
        {
            return Ok(None);
        }
        let continues = |command: &Arc<Command>| {
            let journal = command.journal.lock();
            // What `compose stop` has stopped must not return with the undo of the next command.
            let follows_stop = journal.created.is_empty()
                && !journal.calls.is_empty()
                && client.trace_id().is_some()
                && !journal.has_run(client);
            !(journal.is_past_creations() || follows_stop)
                || (journal.failure.is_some() && journal.has_run(client) && journal.has_client())
        };
        // Concurrent requests of one client must get the same command.
        let command = {
            let _lock = self.beginning.lock();
            self.find(all_labels, client)
                .filter(continues)
                .unwrap_or_else(|| self.begin(project))
        };
        command.begin_step(client).await.map(Some)
    }

    /// Same as [`begin_or_continue`](Self::begin_or_continue), for a step that begins no command.
    pub(in crate::api) async fn step(
        &self,
        all_labels: Labels<'_>,
        client: Client,
    ) -> Result<Option<Step>> {
        let is_current = |command: &Arc<Command>| {
            let journal = command.journal.lock();
            journal.has_client()
                && !all_labels.is_command()
                && (journal.failure.is_none() || journal.has_run(client))
        };
        match self.find(all_labels, client).filter(is_current) {
            Some(command) => command.begin_step(client).await.map(Some),
            None => Ok(None),
        }
    }

    fn with_container(&self, reference: &str) -> Option<Arc<Command>> {
        self.all().into_values().find(|command| {
            let journal = command.journal.lock();
            !journal.is_superseded && !journal.created.is_empty() && journal.has(reference)
        })
    }

    /// Same as [`with_container`](Self::with_container), if the client is the command's own run of Compose.
    fn of_run(&self, reference: &str, client: Client) -> Option<Arc<Command>> {
        let command = self.with_container(reference);
        command.filter(|command| command.journal.lock().has_run(client))
    }

    /// Fails if the command with a container has failed. Compose would otherwise only learn that the undo has removed that.
    pub(in crate::api) async fn check(&self, reference: &str, client: Client) -> Result<()> {
        let command = self.of_run(reference, client);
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
        let is_deployed = |command: &Arc<Command>| command.journal.lock().is_detached(reference);
        if let Some(command) = self.of_run(reference, client).filter(is_deployed) {
            let (_activity, deadline) = (command.begin_activity(), Instant::now() + UNDO_TIMEOUT);
            while is_deployed(&command) && Instant::now() < deadline {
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
        let is_affected = |command: &Arc<Command>| {
            let journal = command.journal.lock();
            journal.has_client() && journal.shares_failure(client)
        };
        match self.with_container(reference).filter(is_affected) {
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
        let is_affected = |command: &Arc<Command>| {
            command.journal.lock().has_client() && !all_labels.is_one_off()
        };
        match self.find(all_labels, client).filter(is_affected) {
            Some(command) => command.fail(&error).await,
            None => error,
        }
    }

    /// Notes an inspection, as Compose gets it.
    pub(in crate::api) fn note_inspection(&self, shown: &Container, client: Client) {
        if let Some(command) = self
            .find(shown.labels(), client)
            .filter(|_| !shown.labels().is_command())
        {
            let (nodes, mut journal) = (self.inventories.site.nodes(), command.journal.lock());
            if journal.has_run(client) && journal.has_client() && journal.failure.is_none() {
                journal.note_inspection(
                    &nodes,
                    shown,
                    !self.runs.follows(&command.project, client),
                );
            }
        }
    }

    /// Notes a command in a container, which can be a `post_start` hook.
    pub(in crate::api) fn note_exec(&self, container: &Container, client: Client, id: &str) {
        if let Some(command) = self.find(container.labels(), client) {
            let mut journal = command.journal.lock();
            if journal.has_run(client)
                && journal.has_client()
                && journal.requested.contains(container.key())
            {
                journal.hooks.insert(id.to_owned());
            }
        }
    }

    pub(in crate::api) fn is_hook(&self, exec: &str) -> bool {
        self.all()
            .values()
            .any(|command| command.journal.lock().hooks.contains(exec))
    }

    /// Undoes the command whose `post_start` hook has failed.
    pub(in crate::api) async fn fail_hook(&self, exec: &str) {
        let command = self
            .all()
            .into_values()
            .find(|command| command.journal.lock().hooks.contains(exec));
        if let Some(command) = command {
            command
                .fail(&Error::conflict("a post_start hook has failed"))
                .await;
        }
    }

    /// Lets all commands end whose result is known, so that their containers no longer hold images and volumes.
    pub(in crate::api) async fn settle_all(&self) {
        for command in self.all().into_values() {
            self.wait(async move { command.settle().await }).await;
        }
    }

    /// Ends the command of a run of Compose if its result is known. Returns whether the project has a command of that run.
    pub(in crate::api) async fn end_own(&self, project: &str, client: Client) -> bool {
        let Some(command) = self
            .all()
            .remove(project)
            .filter(|command| command.journal.lock().has_run(client))
        else {
            return false;
        };
        self.wait(async move { command.settle().await }).await;
        true
    }

    /// Waits until a list of a project shows the result of its command. Only the command's own client ends that.
    pub(in crate::api) async fn prepare_list(&self, project: &str, client: Client) {
        if !self.end_own(project, client).await
            && let Some(command) = self.all().remove(project)
        {
            self.wait(async move { command.wait_for_undo().await })
                .await;
        }
    }

    /// Runs a task to its end, and waits for at most [`UNDO_TIMEOUT`].
    async fn wait(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.inventories.site.complete(task.map(Ok));
        let _ = timeout(UNDO_TIMEOUT, task).await;
    }
}
