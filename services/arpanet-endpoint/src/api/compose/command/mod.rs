//! Follows each `compose up` of this node's clients, so that a failed one leaves the project as it was.
//!
//! Compose stops and removes the old containers before it starts any new one, and starts nothing more after an error. So the endpoint keeps
//! a [`journal`], only sets those containers [aside](crate::services::aside), and can [`undo`] that. [`starts`] keeps a deploy from
//! delaying the other services. A [`batch`] lets replicas start together, and a [`deferral`] lets the leader of a group go last.
//! The [`orphans`] of a renamed service stay until its [`takeover`], and [`readers`] pause an undo.
//!
//! A command that deploys must [`claim`] its project. After a [`failure`], all services return to the current release.
//!
//! Compose reports no result. A command has failed if a request has, or if its client leaves before it has started all containers, or
//! while one that it waits for is not ready. If the entry node loses the journal, another one [recovers](recovery) it from the containers.

mod batch;
mod claim;
mod deferral;
mod ending;
mod failure;
mod journal;
mod orphans;
mod probes;
mod readers;
pub(in crate::api) mod recovery;
mod registry;
pub(in crate::api) mod release;
mod scale;
pub(in crate::api) mod starts;
mod takeover;
mod unannounced;
mod undo;
mod urls;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tokio::time::{sleep, timeout};

use self::journal::{Journal, Owner, Part, Stopped, restarts_with};
use self::orphans::HeldReplica;
pub(crate) use self::readers::PauseUndo;
pub(crate) use self::registry::Commands;
use super::Client;
use crate::docker::{Container, ContainerName, Status, labels};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, Caller, ContainerSummary, Generation, Order, Place};
use crate::services::aside::SetAside;
use crate::services::revisions::releases;
use crate::services::{Services, creation};
use crate::transport::{Engine, Filters, Nodes, retry_if_missing};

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

/// Whether these are the filters of the list with which Compose begins its starts. Its other lists also require the hash of a service.
///
/// From version 5.6 on, the starts are [`unannounced`].
pub(in crate::api) fn precedes_starts(filters: &Filters) -> bool {
    let all = filters.get("label");
    all.len() == 2 && all.contains(&format!("{}=False", labels::ONE_OFF))
}

/// One run of Compose for a project.
#[derive(Debug)]
pub(in crate::api) struct Command {
    services: Arc<Services>,
    inventories: Arc<Inventories>,
    project: String,
    journal: Mutex<Journal>,
    /// One task waits for the lock of the project at a time.
    claiming: tokio::sync::Mutex<()>,
    /// Each step of the client shares this, and an undo has it alone.
    turn: Arc<RwLock<()>>,
    /// An undo holds this lock. Each further reference [pauses](readers) the undo.
    undo_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Counts as an activity of a command's client until it is dropped.
#[derive(Debug)]
struct Activity(Arc<Command>);

impl Drop for Activity {
    fn drop(&mut self) {
        let mut journal = self.0.journal.lock();
        journal.activities -= 1;
        journal.last_activity.renew();
    }
}

/// A request that changes a container of a command. No undo runs until it is dropped.
#[derive(Debug)]
pub(in crate::api) struct Step {
    activity: Activity,
    client: Client,
    pub(in crate::api) caller: Caller,
    _turn: OwnedRwLockReadGuard<()>,
}

impl Command {
    fn new(
        services: &Arc<Services>,
        project: &str,
        journal: Journal,
        undo_lock: Arc<tokio::sync::Mutex<()>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            services: Arc::clone(services),
            inventories: Arc::clone(&services.inventories),
            claiming: tokio::sync::Mutex::default(),
            project: project.to_owned(),
            journal: Mutex::new(journal),
            turn: Arc::default(),
            undo_lock,
        })
    }

    fn nodes(&self) -> Arc<Nodes> {
        self.inventories.site.nodes()
    }

    fn begin_activity(self: &Arc<Self>) -> Activity {
        self.journal.lock().activities += 1;
        self.watch();
        Activity(Arc::clone(self))
    }

    /// Returns the caller for the steps of a client.
    fn add_client(&self, client: Client) -> Caller {
        let site = &self.inventories.site;
        let open_command = || releases::open_command(site, &self.project);
        let open_call = || site.open_call(client.new_caller(site.local.node));
        let mut journal = self.journal.lock();
        journal.project_call.get_or_insert_with(open_command);
        // The file of the next run can have the orphans of an interrupted one again.
        if client.is_compose() && !journal.has_run(client) && !journal.is_connected() {
            journal.held.clear();
            journal.begun.renew();
        }
        let call = journal.calls.entry(client).or_insert_with(open_call);
        call.caller.clone()
    }

    /// # Errors
    /// The failure of the command, if the step has had to wait for the undo of that.
    async fn begin_step(self: &Arc<Self>, client: Client) -> Result<Step> {
        let (caller, activity) = (self.add_client(client), self.begin_activity());
        self.reclaim().await?;
        let _turn = Arc::clone(&self.turn).read_owned().await;
        if let Some(failure) = &self.journal.lock().failure {
            return Err(failure.clone());
        }
        Ok(Step {
            activity,
            client,
            caller,
            _turn,
        })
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
                let nodes = command.nodes();
                let has_ended = command.journal.lock().review(&nodes, &command.project);
                let needs_undo = command.journal.lock().needs_undo;
                let is_complete = Box::pin(command.undo_as_far_as_due()).await;
                if has_ended && !needs_undo && is_complete {
                    Box::pin(ending::finish(&command)).await;
                }
                command.review_ownership();
            }
        });
    }

    /// Applies the undo, and then returns the project to its release. Returns false if a part of that must wait.
    async fn undo_as_far_as_due(&self) -> bool {
        if self.journal.lock().needs_undo {
            Box::pin(undo::undo(self)).await;
        }
        let (is_due, is_blocked) = {
            let journal = self.journal.lock();
            let is_due = journal.is_failed_deploy() && !journal.is_finished && !journal.is_over;
            (is_due, journal.needs_undo || !journal.deploys.is_empty())
        };
        if is_due && (is_blocked || self.is_paused()) {
            return false;
        } else if is_due {
            Box::pin(ending::conclude(self)).await;
        }
        true
    }

    /// Undoes the command after an error, and returns its first one for the client.
    async fn fail(self: &Arc<Self>, error: &Error) -> Error {
        let (_activity, command) = (self.begin_activity(), Arc::clone(self));
        {
            let mut journal = self.journal.lock();
            journal.note_failure(error);
            journal.is_reported = true;
        }
        let undone = self.inventories.site.complete(async move {
            while command.is_paused() {
                // The run that pauses the undo can be waiting for the project.
                command.journal.lock().ownership = None;
                sleep(POLL_INTERVAL).await;
            }
            // The deploys of other services end soon, but a job can run for hours.
            while !Box::pin(command.undo_as_far_as_due()).await
                && !command.journal.lock().deploys.is_empty()
            {
                sleep(POLL_INTERVAL).await;
            }
            drop(command.turn.read().await);
            Ok(())
        });
        let _ = timeout(UNDO_TIMEOUT, undone).await;
        let first = self.journal.lock().failure.clone();
        first.unwrap_or_else(|| error.clone())
    }

    /// Waits for the undo of the command if it has failed, or will have after [`journal::QUIET_TIME`]. Also waits for a removal of orphans that is due.
    async fn wait_for_undo(self: &Arc<Self>) {
        let since = self.journal.lock().last_activity;
        let is_undecided = |journal: &Journal| {
            !journal.unmet.is_empty()
                && journal.last_activity == since
                && journal.activities == 0
                && journal.has_client()
                && !journal.is_stalled()
        };
        let is_ending = |journal: &Journal| {
            !(journal.is_over || journal.is_connected())
                && journal.can_remove_orphans(&self.nodes())
        };
        let must_wait = |journal: &Journal| is_undecided(journal) || is_ending(journal);
        while must_wait(&self.journal.lock()) {
            sleep(POLL_INTERVAL).await;
        }
        Box::pin(self.undo_as_far_as_due()).await;
        // The watcher of the command can be in the middle of the undo.
        drop(self.turn.read().await);
    }

    /// Ends the command now if its result is known, or will be after [`journal::QUIET_TIME`].
    async fn settle(self: &Arc<Self>) {
        self.wait_for_undo().await;
        let can_finish = {
            let mut journal = self.journal.lock();
            let has_ended = match journal.failure {
                Some(_) => journal.is_reported || !journal.has_client(),
                None if journal.is_continuation && journal.requested.is_empty() => false,
                None => journal.activities == 0 && journal.is_complete(&self.nodes()),
            };
            // The next command must not get this one's error.
            let must_return = journal.is_failed_deploy() && !journal.is_finished;
            let is_pending =
                has_ended && (journal.needs_undo || must_return || !journal.deploys.is_empty());
            journal.is_superseded |= is_pending;
            has_ended && !is_pending
        };
        if can_finish {
            Box::pin(ending::finish(self)).await;
        }
    }
}

impl Step {
    fn command(&self) -> &Arc<Command> {
        &self.activity.0
    }

    /// Records a container that is about to be stopped. Returns false for a sidecar that must keep running.
    pub(in crate::api) fn note_stop(&self, engine: &Engine, container: &Container) -> bool {
        let (nodes, mut journal) = (self.command().nodes(), self.command().journal.lock());
        let earlier = journal.find_stopped(container);
        if earlier.is_some_and(|own| own.is_resumed) {
            return false;
        } else if container.status() != Status::Running || container.place() != Place::Current {
            return true;
        }
        let mut stopped = Stopped::new(Part::of(&nodes, engine.node, container), container);
        let is_serving_owner = |orphan: &HeldReplica| {
            stopped.part.is_sidecar_of(&orphan.part) && !orphan.is_exclusive()
        };
        let keeps_running = stopped.may_overlap() && journal.orphans().any(is_serving_owner);
        stopped.is_resumed = keeps_running;
        journal.stopped.insert(container.name().to_owned(), stopped);
        !keeps_running
    }

    /// Sets a container aside in place of its removal, if it has run and has a successor. Returns whether it has done so.
    pub(in crate::api) async fn set_aside(&self, engine: &Engine, container: &Container) -> bool {
        let (command, nodes, replica) = (self.command(), self.command().nodes(), container.name());
        let is_predecessor = {
            let journal = command.journal.lock();
            let stopped = journal.find_stopped(container);
            let replaces_it = |known: &ContainerSummary| {
                (known.predecessor()).is_some_and(|start| container.has_had_id(start))
            };
            // The inventory lacks a successor that a prune has just removed.
            let new = stopped.and_then(|own| journal.successor_of(&own.part));
            new.is_some_and(|new| new.summary(&nodes).is_none_or(replaces_it))
        };
        let set_aside = || async {
            let restored = engine.restore(container.key()).await;
            let id = restored.as_deref().unwrap_or(container.id());
            engine.ask(SetAside::with(id, replica)).await
        };
        let is_aside = is_predecessor
            && (engine
                .ask(SetAside::with(container.id(), replica))
                .await
                .is_ok()
                || Box::pin(retry_if_missing(set_aside)).await.is_ok());
        if is_aside && let Some(stopped) = command.journal.lock().stopped.get_mut(replica) {
            stopped.is_aside = true;
        }
        is_aside
    }

    /// Records a new container. If its predecessor keeps serving, this also starts the sidecars of that, which Compose has just stopped.
    pub(in crate::api) async fn note_creation(
        &self,
        new: &creation::Created,
        predecessor: Option<String>,
        listeners: BTreeSet<u16>,
    ) -> Result<()> {
        let (command, nodes) = (self.command(), self.command().nodes());
        let (node, replica) = (new.engine.node, ContainerName::new(new.plan.replica()));
        let settings = new.plan.settings.clone();
        let part = Part::new(&nodes, node, new.container.id(), replica, settings);
        {
            let journal = &mut *command.journal.lock();
            // The client of an earlier version has left, and the failure of its deploy would now be reported to this one.
            journal
                .deploys
                .retain(|_, (service, _)| service != part.service());
            journal.created.retain(|earlier| earlier.replica != replica);
            journal.created.push(part.clone());
            journal.listeners.insert(part.replica.clone(), listeners);
        }
        let stops_first = !part.labels().has(labels::GENERATION);
        let is_predecessor = |held: &HeldReplica| !held.is_removed && held.part.replica == replica;
        let is_dependent = |held: &HeldReplica| {
            !held.is_removed && restarts_with(held.part.labels(), part.labels())
        };
        self.release(|held| (stops_first && is_predecessor(held)) || is_dependent(held))
            .await?;
        // The plan protects a successor from prunes only if its predecessor runs. Compose stops a dependent, such as a sidecar, before this creation.
        if !new.plan.is_kept && command.journal.lock().stopped.contains_key(replica) {
            let _ = new.engine.keep(&part.id).await;
        }
        let is_deploy = Generation::of(part.labels())
            .is_some_and(|own| [Order::Deploy, Order::DeployOnSharedData].contains(&own.order));
        let serving = predecessor.filter(|_| is_deploy);
        let keeps_serving = |owner: &Owner| serving.iter().any(|start| owner.id.starts_with(start));
        let mut sidecars = Vec::new();
        {
            let mut journal = command.journal.lock();
            journal.held.retain(|held| !is_predecessor(held));
            for own in journal.stopped.values_mut() {
                if own.may_overlap() && own.part.has_owner(keeps_serving) {
                    own.is_resumed = true;
                    sidecars.push(own.part.clone());
                }
            }
        }
        for sidecar in sidecars {
            if let Some(engine) = nodes.engine(sidecar.node) {
                let _ = engine.start(&sidecar.id).await;
            }
        }
        Ok(())
    }
}
