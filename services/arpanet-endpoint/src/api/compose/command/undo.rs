//! Brings back what a failed command has stopped.
//!
//! After a failed deploy, each predecessor returns, unless its successor has started on its data. After `compose create`, a successor
//! that has started and works stays, unless it depends on a service that was undone.
//!
//! After an interruption, a successor that has not started is *postponed*: it waits beside its predecessor until a client starts it.

use std::collections::BTreeSet;

use arpanet_core::AppAddr;
use arpanet_core::application::ServingState;

use super::Command;
use super::journal::{Journal, Owner, Part, Stopped, is_broken};
use crate::decisions::overlap::name_obstacle;
use crate::docker::{Container, ContainerId, ContainerIdBuf, ContainerNameBuf, Status, labels};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::Deferred;
use crate::model::{AnyContainer, ContainerSummary, Place, addresses, temporary_name};
use crate::model::{Caller, Generation, Order, Removal, RunState, ServiceId};
use crate::services::aside::{Postpone, Reinstate, Rejoin};
use crate::services::start::Inspected;
use crate::transport::requests::Restore;
use crate::transport::{Engine, Nodes, Parameters, RemovalOptions, can_be_race, outlast_prunes};

/// Removes the predecessor of a container that has just started, if one of them has data that is not declared shareable. Returns whether it has.
pub(super) async fn give_up_data(command: &Command, started: &Container) -> bool {
    let predecessor = {
        let stopped = &mut command.journal.lock().stopped;
        match stopped.get(started.name()) {
            Some(own) if own.is_aside && !may_return(own, started) => {
                stopped.remove(started.name())
            }
            _ => None,
        }
    };
    if let Some(predecessor) = &predecessor {
        discard(command, predecessor).await;
    }
    predecessor.is_some()
}

/// Whether a container may run again after its successor has started.
fn may_return(stopped: &Stopped, successor: &Container) -> bool {
    successor.is_shareable() || (!stopped.has_data && !successor.stores_data())
}

/// If this fails, the container's node removes it later.
pub(super) async fn discard(command: &Command, stopped: &Stopped) {
    let (nodes, part) = (command.nodes(), &stopped.part);
    if let Some(engine) = nodes.engine(part.node).filter(|_| stopped.is_aside) {
        if stopped.is_resumed {
            let _ = engine.stop(&part.id).await;
        }
        let _ = engine.remove(&part.id, RemovalOptions::FORCED).await;
    }
}

/// Applies the undo as far as it is due. Containers with data wait until no job of the command runs, which could be a migration of that data.
pub(super) async fn undo(command: &Command) {
    let _lock = command.undo_lock.lock().await;
    if command.is_paused() {
        return;
    }
    let _turn = command.turn.write().await;
    let nodes = command.nodes();
    let (mut replicas, has_job) = {
        let mut journal = command.journal.lock();
        if !std::mem::take(&mut journal.needs_undo) || journal.is_over || journal.is_finished {
            return;
        }
        let mut replicas = Vec::new();
        for new in &journal.created {
            replicas.push((new.replica.clone(), Some(new.clone())));
        }
        let dependents = journal.stopped_dependents();
        replicas.extend(dependents.map(|part| (part.replica.clone(), None)));
        (replicas, has_running_job(&journal, &nodes))
    };
    let mut delayed = BTreeSet::new();
    match Box::pin(command.undo_takeover(has_job)).await {
        Ok(is_complete) => command.journal.lock().needs_undo |= !is_complete,
        Err(error) => {
            tracing::warn!(fault = ?error.fault, "could not remove a new service after a failed command of Compose")
        }
    }
    // A container can still be in its grace period, which must not delay the others.
    let is_stopping = |replica: &ContainerNameBuf| {
        let journal = command.journal.lock();
        let stopped = journal.stopped.get(replica).filter(|own| !own.is_resumed);
        let known = stopped.and_then(|own| own.part.summary(&nodes));
        known.is_some_and(|known| known.is_running)
    };
    replicas.sort_by_cached_key(|(replica, _)| is_stopping(replica));
    for (replica, successor) in replicas {
        let stopped = command.journal.lock().stopped.get(&replica).cloned();
        let is_delayed = |owner: &Owner| delayed.contains(&owner.replica);
        let must_wait = |own: &Stopped| (own.has_data && has_job) || own.part.has_owner(is_delayed);
        let result = match (&stopped, &successor) {
            (Some(stopped), _) if must_wait(stopped) => {
                delayed.insert(replica);
                continue;
            }
            (Some(stopped), _) => Box::pin(restore(command, stopped, successor.as_ref())).await,
            (None, Some(successor)) => Box::pin(keep_successor(command, successor)).await,
            (None, None) => Ok(()),
        };
        if let Err(error) = result {
            tracing::warn!(container = replica.as_str(), fault = ?error.fault, "could not start a container again after a failed command of Compose");
        }
    }
    command.journal.lock().needs_undo |= !delayed.is_empty();
}

/// Whether a container runs for whose end a new one waits, or the container of a hook.
fn has_running_job(journal: &Journal, nodes: &Nodes) -> bool {
    let (jobs, first) = (journal.jobs(), journal.created.first());
    let project = first.map_or("", |new| new.labels().get(labels::PROJECT));
    // A job that this command has just started can still be shown as created, because the inventory waits for its event.
    let is_starting = |known: &ContainerSummary| {
        known.state() == ServingState::Created && journal.started.contains(known.key())
    };
    nodes
        .containers()
        .filter(|known| known.is_running || is_starting(known))
        .any(|known| {
            let own = known.labels();
            own.get(labels::PROJECT) == project
                && (own.is_hook() || jobs.contains(own.get(labels::SERVICE)))
        })
}

/// Inspects a container by its key, because a prune can have changed its id.
pub(super) async fn find(nodes: &Nodes, part: &Part) -> Result<Option<(Engine, Container)>> {
    let engine = nodes.live_engine(part.node)?;
    let inspect = || async {
        match engine.restore(part.key()).await {
            Some(id) => engine.inspect(&id).await.map(Some),
            None => engine.inspect(&part.id).await.unless(Fault::NotFound),
        }
    };
    let inspected = outlast_prunes(inspect).await.unless(Fault::NotFound)?;
    let inspected = inspected.flatten();
    Ok(inspected.map(|container| (engine.clone(), container)))
}

/// Starts a container again, unless its successor stays.
async fn restore(command: &Command, stopped: &Stopped, successor: Option<&Part>) -> Result<()> {
    let (nodes, old) = (command.nodes(), &stopped.part);
    if is_stopped_by_other(command, old) || is_deployed_by_other(command, old, successor) {
        return Ok(());
    }
    let is_lost = |new: &&Part| {
        let known = new.summary(&nodes);
        nodes.engine(new.node).is_none() && known.is_some_and(ContainerSummary::is_unstarted)
    };
    let lost = successor.filter(is_lost).filter(|_| !stopped.has_data);
    let found = match (successor, lost) {
        (Some(successor), None) => find(&nodes, successor).await?,
        _ => None,
    };
    let has_failed = {
        let failed = &command.journal.lock().failed;
        failed.contains(old.service()) || successor.is_some_and(|new| new.depends_on(failed))
    };
    // The predecessor of a job would run that job again. A later `up` or release has taken the successor over.
    let must_return = !command.is_continued() && {
        let release = command
            .inventories
            .project(&command.project)
            .current_release();
        let journal = command.journal.lock();
        journal.is_failed_deploy()
            && journal.release == release
            && !journal.jobs().contains(old.service())
    };
    let is_due = match &found {
        Some((_, new)) if new.status() == Status::Created => true,
        Some((_, new)) => (must_return || has_failed || is_broken(new)) && may_return(stopped, new),
        // Unless a rollback has removed the successor, another client has.
        None => has_failed || successor.is_none() || lost.is_some(),
    };
    let engine = nodes.live_engine(old.node)?;
    if !is_due || (engine.restore(old.key()).await.is_none() && engine.lacks(&old.id).await) {
        return match successor {
            Some(successor) => follow_owner(command, successor).await,
            None => Ok(()),
        };
    }
    // At each step, one of the two has a name by which Compose finds it, with its anonymous volumes.
    if let Some((engine, new)) = found.as_ref().filter(|(_, new)| new.name() == old.replica) {
        let set_back = async {
            engine.stop(new.id()).await?;
            let name = temporary_name(&old.id, &old.replica);
            engine.rename(new.id(), &name).await?;
            // Its node keeps its log as that of a failed version, if the inventory has this name.
            engine.announce_container(new.id()).await
        };
        match set_back.await {
            Err(error) if can_be_race(&error) => remove(engine, new).await?,
            result => result?,
        }
    }
    if let Some(new) = lost {
        let removal = Removal::new(new.node, new.key());
        command.inventories.remove_later(removal).await?;
    }
    if stopped.is_aside {
        engine.ask(Reinstate::with(&old.id, &old.replica)).await?;
    } else if !stopped.is_resumed {
        // The client has not waited for the end of its stop.
        engine.stop(&old.id).await.unless(Fault::NotFound)?;
    }
    command.journal.lock().stopped.remove(&old.replica);
    let mut former = Vec::new();
    if let Some((engine, new)) = &found {
        if new.status() != Status::Created {
            let service = old.service().to_owned();
            command.journal.lock().failed.insert(service);
        }
        former = addresses::of_label(new.labels());
        let is_postponed = postpone(command, engine, new, old).await;
        if is_postponed.unless(Fault::NotFound)? != Some(true) {
            remove(engine, new).await?;
        }
    }
    let last_id = rejoin(command, old)
        .await?
        .unwrap_or_else(|| old.id.clone());
    let start_restored = || async {
        let restored = engine.restore(old.key()).await;
        let id = restored.as_ref().unwrap_or(&last_id);
        match start(command, engine, id, &former).await {
            Err(error) if restored.is_some() && engine.lacks(id).await => {
                Err(error.with_fault(Fault::PRUNED))
            }
            started => Ok(started),
        }
    };
    Box::pin(outlast_prunes(start_restored)).await?
}

/// Also removes the container that the node has created in its place after a prune.
async fn remove(engine: &Engine, container: &Container) -> Result<()> {
    let attempt = || async {
        let restored = engine.restore(container.key()).await;
        let id = restored.as_deref().unwrap_or(container.id());
        let removed = engine.remove(id, RemovalOptions::FORCED).await;
        engine.unless_removed(id, removed).await?;
        match engine.ask(Restore::with(container.key())).await? {
            Some(_) => Err(Error::conflict("prunes keep replacing the container")),
            None => Ok(()),
        }
    };
    Box::pin(outlast_prunes(attempt)).await
}

/// Whether another command has stopped a replica since, so that it must stay down.
fn is_stopped_by_other(command: &Command, old: &Part) -> bool {
    let service = ServiceId::in_project(&command.project, old.service());
    let desired = command.inventories.desired(&service);
    let journal = command.journal.lock();
    let mut callers = journal
        .created
        .iter()
        .filter_map(|new| Caller::of(new.labels()));
    let number = old.labels().parse(labels::NUMBER);
    let state = number.and_then(|number| desired.run_state(number));
    matches!(state, Some(RunState::Stopped(digest)) if callers.all(|caller| caller.digest() != digest))
}

/// Whether a later command has given a replica another container, or has started its successor.
fn is_deployed_by_other(command: &Command, old: &Part, successor: Option<&Part>) -> bool {
    let (nodes, journal) = (command.nodes(), command.journal.lock());
    let is_own_start = |key| journal.requested.contains(key) || journal.started.contains(key);
    let mut others = nodes
        .containers()
        .filter(|known| known.name == old.replica && known.key() != old.key());
    others.any(|known| match successor {
        Some(new) if new.key() == known.key() => known.is_running && !is_own_start(new.key()),
        _ => Some(known.placed_at()) > labels::time_of_id(successor.unwrap_or(old).key()),
    })
}

/// Lets an inspected successor wait for a later start, if the command was interrupted. Returns whether it does.
async fn postpone(command: &Command, engine: &Engine, new: &Container, old: &Part) -> Result<bool> {
    let nodes = command.nodes();
    let can_wait = new.status() == Status::Created && name_obstacle(&old.replica).is_none();
    if !(can_wait && command.journal.lock().is_interrupted) {
        return Ok(false);
    } else if new.generation().is_some() {
        return Ok(new.place() != Place::Current);
    }
    // Its owner can have been postponed, and then has another id.
    let is_owner = |other: &&Part| new.settings().owner() == Some(other.id.as_str());
    let owner = command
        .journal
        .lock()
        .created
        .iter()
        .find(is_owner)
        .cloned();
    let owner = match owner {
        Some(owner) => engine.restore(owner.key()).await,
        None => None,
    };
    let has_data = new.stores_data()
        || old
            .summary(&nodes)
            .is_some_and(ContainerSummary::stores_data);
    let earlier = nodes
        .containers()
        .filter(|known| known.unit() == new.unit() && !known.is_unstarted());
    let earlier = earlier
        .filter_map(AnyContainer::generation)
        .chain(Generation::of(old.labels()));
    let order = match has_data && !new.is_shareable() {
        true => Order::DeployOnData,
        false => Order::DeployStopFirst,
    };
    let generation = Generation::after(earlier, order);
    let request = Postpone::with(new.id(), generation, owner.unwrap_or_default());
    engine.ask(request).await.map(|_| true)
}

/// Handles a successor whose predecessor the command has not stopped.
async fn keep_successor(command: &Command, successor: &Part) -> Result<()> {
    let nodes = command.nodes();
    let serving = nodes.containers_with_nodes().find(|(_, known)| {
        known.name == successor.replica && known.is_running && known.key() != successor.key()
    });
    if let Some((node, known)) = serving
        && let Some((engine, new)) = find(&nodes, successor).await?
    {
        let old = Part::of_summary(&nodes, node.address, known);
        postpone(command, &engine, &new, &old).await?;
    }
    follow_owner(command, successor).await
}

/// Gives a sidecar that has started the owner which has returned.
async fn follow_owner(command: &Command, sidecar: &Part) -> Result<()> {
    if command.journal.lock().started.contains(sidecar.key())
        && let Some(id) = rejoin(command, sidecar).await?
    {
        command.journal.lock().started.remove(sidecar.key());
        let nodes = command.nodes();
        start(command, nodes.live_engine(sidecar.node)?, &id, &[]).await?;
    }
    Ok(())
}

/// Creates a sidecar again if another container has the name of its owner, and returns its new id.
async fn rejoin(command: &Command, sidecar: &Part) -> Result<Option<ContainerIdBuf>> {
    let (Some(owner), nodes) = (&sidecar.owner, command.nodes()) else {
        return Ok(None);
    };
    let engine = nodes.live_engine(sidecar.node)?;
    let own = engine.inspect(&owner.id).await.unless(Fault::NotFound)?;
    if own.is_some_and(|own| own.place() == Place::Next || own.name() == owner.replica) {
        return Ok(None);
    }
    let current = engine.inspect(&owner.replica).await?;
    let restored = engine.restore(sidecar.key()).await;
    let id = restored.as_ref().unwrap_or(&sidecar.id);
    engine.ask(Rejoin::with(id, current.id())).await.map(Some)
}

pub(super) async fn start(
    command: &Command,
    engine: &Engine,
    id: &ContainerId,
    former: &[AppAddr],
) -> Result<()> {
    let mut inspected = engine.inspect(id).await?;
    // A rollback can have restarted the owner of a sidecar, which then has new namespaces.
    if let Some(owner) = inspected
        .settings()
        .owner()
        .filter(|_| inspected.is_running())
        && engine.inspect(owner).await?.started_at() > inspected.started_at()
    {
        engine.stop(id).await?;
        inspected = engine.inspect(id).await?;
    }
    let live = Inspected::new(&command.inventories, engine, &inspected);
    // The container must return even if no disk has room for its run state.
    live.start(former, &Parameters::default()).await?;
    engine.announce_container(id).await?;
    let inventories = &command.inventories;
    inventories
        .store_run_state(&inspected, RunState::Running, Deferred::default())
        .await
}
