//! Starts the containers of a command. The response to the start of a successor should have the result of its deploy.
//!
//! Compose starts no dependent service before that response, and version 5.5 no other container at all. The successor can need one of them
//! to become ready. So a deploy that is in the way is *detached*: its start returns early, and the command's last start has its result.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use arpanet_core::label;
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::journal::{Journal, Part, Progress, restarts_with};
use super::orphans::HeldReplica;
use super::{Command, Commands, POLL_INTERVAL, takeover, urls};
use crate::api::compose::Client;
use crate::docker::{Container, ContainerId, Status, labels};
use crate::error::{Error, Fault, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, Defect, Place};
use crate::services::replacement::launch::Verdict;
use crate::services::replacement::{groups, monitor, readiness, sidecars};
use crate::services::start::Inspected;
use crate::services::{addresses, workloads};
use crate::transport::{Change, Engine, Parameters};

/// How long the deploys of a command can delay its other starts. Most broken versions fail sooner, so their dependents never start.
const PATIENCE: Duration = Duration::from_secs(5);

/// Starts an inspected container for a client.
pub(in crate::api) async fn start(
    commands: &Commands,
    engine: &Engine,
    container: &Container,
    parameters: &Parameters,
    client: Client,
) -> Result<Change> {
    let (inventories, all_labels) = (&commands.inventories, container.labels());
    let live = Inspected::new(inventories, engine, container);
    let former = addresses::for_first_start(container);
    let is_deploy = container.place() == Place::Next || container.workload().has_derived();
    let takes_over = all_labels.has(labels::REPLACES) && container.status() == Status::Created;
    // The start of a service that a deploy does not concern is no step of that.
    let is_own = |journal: &Journal| {
        !all_labels.is_one_off()
            && (journal.admits(client)
                || journal.has(container.id())
                || (journal.ownership.is_none() && container.status() == Status::Created))
    };
    let needs_claim = (is_deploy || takes_over) && all_labels.is_set(labels::PROJECT);
    let command = match commands.find(all_labels, client, |journal| {
        is_own(journal) && (journal.is_operation || !needs_claim)
    }) {
        Some(command) => command,
        None if needs_claim => {
            commands
                .claim(all_labels, client, |journal| {
                    journal.failure.is_none() && !journal.is_finished
                })
                .await?
        }
        None if is_deploy => commands.begin(""),
        None => {
            let change = live.start(&former, parameters).await?;
            if change == Change::Made {
                Box::pin(urls::confirm_single(inventories, engine, container, client)).await?;
            }
            return Ok(change);
        }
    };
    let _activity = command.begin_activity();
    let step = command.begin_step(client).await?;
    Box::pin(command.make_room(container)).await?;
    if all_labels.is_hook() {
        let started = live.start(&former, parameters).await;
        if started.is_ok() {
            command.journal.lock().note_started(container);
        }
        command.follow_hook(engine, container.id(), started.clone().err());
        return started;
    }
    command.journal.lock().note_start(container);
    command.journal.lock().starting_run = client.trace_id().map(|_| step.caller.clone());
    let mut change = Change::Made;
    if container.place() != Place::Next {
        change = match Box::pin(live.start(&former, parameters)).await {
            Ok(change) => change,
            Err(error) => {
                drop(step);
                return Err(command.explain(container, error).await);
            }
        };
        command.journal.lock().note_started(container);
        let is_on_data = super::undo::give_up_data(&command, container).await;
        if !is_deploy && change == Change::Made {
            command.begin_trial(engine, container, is_on_data);
        }
    }
    drop(step);
    if change == Change::Made && urls::needs_confirmation(container) {
        let part = Part::of(&command.nodes(), engine.node, container);
        command.journal.lock().unconfirmed.push(part);
    }
    if is_deploy {
        command.adopt_dependents(container).await;
        Box::pin(command.deploy(engine, container)).await?;
    }
    command.wait_for_group(container).await;
    command.wait_if_last().await?;
    Box::pin(command.confirm_ports()).await?;
    Box::pin(command.confirm_routes()).await?;
    let has_orphans = command.journal.lock().orphans().next().is_some();
    Box::pin(command.complete_takeover_if_ready()).await?;
    if has_orphans {
        // They are gone, so a failure could not be undone. `status` reports a proxy that lacks its routes.
        let _ = Box::pin(command.confirm_routes()).await;
    }
    Ok(change)
}

/// Starts a successor that can run beside its predecessor, before its turn. It gets no traffic until then. Returns whether it runs.
async fn start_early(inventories: &Inventories, engine: &Engine, successor: &Container) -> bool {
    let nodes = inventories.site.nodes();
    let is_own = |known: &ContainerSummary| known.key() == successor.key() && known.is_running;
    if successor.place() != Place::Next || nodes.containers().any(is_own) {
        return true;
    }
    let live = Inspected::new(inventories, engine, successor);
    let former = addresses::for_first_start(successor);
    let order = successor.generation().unwrap_or_default().order;
    !order.stops_first() && live.start(&former, &Parameters::default()).await.is_ok()
}

impl Command {
    /// Returns the error for a failed start. That of a sidecar rolls its owner back, which can also be the cause.
    async fn explain(&self, container: &Container, error: Error) -> Error {
        let key = container.key();
        let is_awaited = |journal: &Journal| {
            let mut services = journal.deploys.values().map(|(service, _)| service);
            services.any(|service| journal.sidecars_of(service).any(|own| own.key() == key))
        };
        if error.is_unavailable() || !is_awaited(&self.journal.lock()) {
            return error;
        }
        let cause = error.to_string();
        self.journal.lock().refused.insert(key.to_owned(), cause);
        while is_awaited(&self.journal.lock()) {
            sleep(POLL_INTERVAL).await;
        }
        self.journal.lock().failure.clone().unwrap_or(error)
    }

    /// Undoes the command if a container crashes after it has replaced a running one, or an orphan. The trial counts as a detached deploy.
    ///
    /// A container that `is_on_data` of its predecessor stays, and only the other services return. A sidecar is on trial with its owner.
    /// Without a predecessor that has run, only the label `arpanet.update.monitor` causes a trial.
    fn begin_trial(self: &Arc<Self>, engine: &Engine, container: &Container, is_on_data: bool) {
        let service = container.labels().get(labels::SERVICE).to_owned();
        let key = container.key().to_owned();
        let mut journal = self.journal.lock();
        let can_return = journal
            .stopped
            .get(container.name())
            .is_some_and(|old| old.is_aside && old.part.owner.is_none());
        let is_monitored = container.labels().is_set(label::UPDATE_MONITOR)
            && container.status() == Status::Created;
        let part = Part::of(&self.nodes(), engine.node, container);
        let takes_over = journal.takes_over(&part);
        let has_replaced = can_return || takes_over || (is_on_data && part.owner.is_none());
        if !(has_replaced || is_monitored) || journal.jobs().contains(&*service) {
            return;
        }
        journal
            .deploys
            .insert(key.clone(), (service.clone(), Progress::Detached));
        let listeners = journal
            .listeners
            .remove(container.name())
            .unwrap_or_default();
        let (command, engine, container) = (Arc::clone(self), engine.clone(), container.clone());
        self.inventories.site.spawn(async move {
            let (site, unit) = (&command.inventories.site, container.unit());
            let trial = async {
                let mut verdict =
                    readiness::watch_for_crash(&engine, container.id(), &listeners).await;
                if takes_over && verdict == Ok(Ok(())) {
                    verdict = takeover::wait_for_check(&engine, container.id()).await;
                }
                match verdict {
                    Ok(Err(cause)) => {
                        Some(format!("{} on {} {cause}", container.name(), engine.name))
                    }
                    _ => monitor::watch(site, &[&key])
                        .await
                        .err()
                        .map(|crash| crash.description),
                }
            };
            // The undo of a failed command waits for its trials, whose results no longer matter.
            let failure = async {
                while !command.journal.lock().is_failed_deploy() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let crash = tokio::select! {
                crash = Box::pin(trial) => crash,
                () = failure => None,
            };
            let mut journal = command.journal.lock();
            if journal.deploys.remove(&key).is_some()
                && let Some(crash) = crash
            {
                journal.failed.insert(service);
                journal.note_failure(&match can_return {
                    true => Error::new(
                        Fault::RolledBack,
                        format!("the new version of {unit} was rolled back: {crash}"),
                    ),
                    false if takes_over => takeover::failure(&container, &crash),
                    false if !is_on_data && !container.stores_data() => Error::conflict(crash),
                    false => Error::conflict(crash).with_hint(monitor::DATA_HINT),
                });
            }
        });
    }

    /// Undoes the command if the container of a `pre_start` hook fails. Its client is busy until then.
    fn follow_hook(self: &Arc<Self>, engine: &Engine, id: &ContainerId, failure: Option<Error>) {
        let (activity, engine, id) = (self.begin_activity(), engine.clone(), id.to_owned());
        self.inventories.site.spawn(async move {
            if failure.is_some() || engine.wait(&id).await.is_ok_and(|code| code != 0) {
                let error =
                    failure.unwrap_or_else(|| Error::conflict("a pre_start hook has failed"));
                activity.0.fail(&error).await;
            }
        });
    }

    /// Adds the sidecars of a successor that an interrupted command has created, and that this one will start.
    async fn adopt_dependents(&self, successor: &Container) {
        let is_waiting = |known: &ContainerSummary| {
            restarts_with(known.labels(), successor.labels())
                && [ServingState::Created, ServingState::Crashed].contains(&known.state())
                && !self.journal.lock().has(&known.id)
        };
        for (part, _) in self.inspect_all(is_waiting).await {
            self.journal.lock().created.push(part);
        }
    }

    /// Deploys a successor, or completes its workload. Returns at its end, or when it is detached.
    async fn deploy(self: &Arc<Self>, engine: &Engine, container: &Container) -> Result<()> {
        let (inventories, key) = (&self.inventories, container.key());
        let service = container.labels().get(labels::SERVICE);
        let (since, has_sidecars) = {
            let mut journal = self.journal.lock();
            let deploy = (service.to_owned(), Progress::Awaited);
            journal.deploys.insert(key.to_owned(), deploy);
            let since = *journal.first_deploy.get_or_insert_with(Instant::now);
            (since, journal.sidecars_of(service).next().is_some())
        };
        let waits_for_sidecars = has_sidecars
            && container.place() == Place::Next
            && start_early(inventories, engine, container).await;
        let (sender, mut receiver) = oneshot::channel();
        let task =
            Arc::clone(self).run_deploy(engine.clone(), container.clone(), waits_for_sidecars);
        let task = Box::pin(task).map(|result| sender.send(result));
        inventories.site.spawn(task);
        let arrival = Instant::now();
        loop {
            let is_due = waits_for_sidecars || since.elapsed() >= PATIENCE;
            let is_in_the_way =
                |journal: &Journal| journal.is_in_the_way(&self.nodes(), container.labels());
            let is_deferred =
                arrival.elapsed() >= groups::ARRIVAL_TIME && self.awaits_client(container);
            let must_detach = is_deferred
                || (is_due
                    && is_in_the_way(&self.journal.lock())
                    && (waits_for_sidecars || start_early(inventories, engine, container).await));
            if must_detach && let Some((_, progress)) = self.journal.lock().deploys.get_mut(key) {
                *progress = Progress::Detached;
                return Ok(());
            }
            if let Ok(result) = timeout(POLL_INTERVAL, &mut receiver).await {
                return result.unwrap_or_else(|_| Err(Error::unavailable("the agent is stopping")));
            }
        }
    }

    async fn run_deploy(
        self: Arc<Self>,
        engine: Engine,
        container: Container,
        waits_for_sidecars: bool,
    ) -> Result<()> {
        let result = match container.place() {
            Place::Next => {
                let precondition = async {
                    match waits_for_sidecars {
                        true => self.wait_for_sidecars(&engine, &container).await,
                        false => Ok(()),
                    }
                };
                let inventories = Arc::clone(&self.inventories);
                let (successor, is_deferred) = (container.clone(), || self.is_deferred(&container));
                let batch = self.journal.lock().batches.get(container.key()).cloned();
                groups::deploy(
                    inventories,
                    engine.node,
                    successor,
                    batch.unwrap_or_default(),
                    precondition,
                    is_deferred,
                )
                .await
            }
            _ => workloads::complete(&engine, container.id()).await,
        };
        let mut journal = self.journal.lock();
        // The owner of a postponed sidecar waits for this.
        if result.is_ok() {
            journal.note_started(&container);
        }
        if let Some((service, progress)) = journal.deploys.remove(container.key())
            && let Err(error) = &result
        {
            // A request that waits can repeat the deploy. Other errors than a rollback can come from a later command.
            let is_certain = error.fault == Fault::RolledBack;
            journal
                .failed
                .extend((!error.is_unavailable()).then_some(service));
            if is_certain || (progress == Progress::Detached && journal.has_client()) {
                journal.note_failure(error);
            }
        }
        drop(journal);
        result
    }

    /// Waits until the new sidecars of a running successor are ready, because it is not complete without them.
    async fn wait_for_sidecars(&self, engine: &Engine, successor: &Container) -> Verdict {
        let service = successor.labels().get(labels::SERVICE);
        let all = Vec::from_iter(self.journal.lock().sidecars_of(service).cloned());
        for sidecar in &all {
            if let Err(cause) = self.wait_for_sidecar(sidecar).await {
                // A sidecar can fail with its owner. The launch then finds that cause.
                let (nodes, id) = (self.nodes(), successor.id());
                let is_next = nodes
                    .container(id)
                    .is_some_and(|(_, known)| known.place() == Place::Next);
                let has_defect = |own: Container| Defect::of(&own, false).is_some();
                return match is_next && !engine.inspect(id).await.is_ok_and(has_defect) {
                    true => Err(sidecars::blame(&sidecar.replica, &cause)),
                    false => Ok(()),
                };
            }
        }
        Ok(())
    }

    async fn wait_for_sidecar(&self, sidecar: &Part) -> Verdict {
        let (site, key) = (&self.inventories.site, sidecar.key());
        loop {
            {
                let journal = self.journal.lock();
                if let Some(error) = journal.refused.get(key) {
                    return Err(format!("could not start: {error}"));
                } else if journal.started.contains(key) {
                    break;
                } else if journal.failure.is_some() {
                    return Err("was not started".to_owned());
                } else if !journal.has_client() {
                    return Ok(());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        // One that has not run before can be a job that only prepares the namespaces.
        let needs_verdict = {
            let mut journal = self.journal.lock();
            let is_running_sidecar =
                |held: &HeldReplica| held.inspected.is_running() && held.part.owner.is_some();
            (journal.stopped.contains_key(&sidecar.replica)
                || journal.held.iter().any(is_running_sidecar))
                && journal.verified.insert(key.to_owned())
        };
        match site.nodes().engine(sidecar.node).filter(|_| needs_verdict) {
            Some(engine) => readiness::wait_until_ready(engine, &sidecar.id)
                .await
                .unwrap_or(Ok(())),
            None => Ok(()),
        }
    }

    /// Waits for the detached deploys if the client will request no further start.
    async fn wait_if_last(&self) -> Result<()> {
        loop {
            {
                let journal = self.journal.lock();
                let mut deploys = journal.deploys.values();
                if let Some(failure) = journal.failure.clone() {
                    return Err(failure);
                } else if deploys.all(|(_, progress)| *progress == Progress::Awaited)
                    || !journal.waiting(&self.nodes()).is_empty()
                {
                    return Ok(());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
