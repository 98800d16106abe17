//! Brings back what a failed command has stopped, or removes what a successful one has set aside.
//!
//! A predecessor returns if its successor has not started, has failed, or depends on a service that was undone. It never returns after its
//! successor has started on its data.

use std::collections::BTreeSet;

use arpanet_core::AppAddr;
use arpanet_core::application::ServingState;
use futures_util::future::join_all;

use super::Command;
use super::journal::{Journal, Part, Stopped, is_broken};
use crate::docker::{Container, Status, labels};
use crate::error::{Fault, Optional, Result};
use crate::model::{AnyContainer, ContainerSummary, Place, addresses, temporary_name};
use crate::services::aside::{Reinstate, Rejoin, SetAside};
use crate::services::start::Inspected;
use crate::transport::{Engine, Nodes, Parameters, RemovalOptions};

/// Ends a command. A second call does nothing.
pub(super) async fn finish(command: &Command) {
    let _turn = command.turn.write().await;
    let stopped = std::mem::take(&mut command.journal.lock().stopped);
    join_all(Vec::from_iter(
        stopped.values().map(|own| discard(command, own)),
    ))
    .await;
    command.journal.lock().is_over = true;
}

/// Removes the predecessor of a container that has just started, if one of them has data.
pub(super) async fn give_up_data(command: &Command, started: &Container) {
    let predecessor = {
        let stopped = &mut command.journal.lock().stopped;
        let has_data = |own: &Stopped| own.is_aside && (own.has_data || !started.data().is_empty());
        stopped
            .get(started.name())
            .is_some_and(has_data)
            .then(|| stopped.remove(started.name()))
    };
    if let Some(predecessor) = predecessor.flatten() {
        discard(command, &predecessor).await;
    }
}

/// If this fails, the container's node removes it later.
async fn discard(command: &Command, stopped: &Stopped) {
    let nodes = command.inventories.site.nodes();
    if let Some(engine) = nodes.engine(stopped.part.node).filter(|_| stopped.is_aside) {
        if stopped.is_resumed {
            let _ = engine.stop(&stopped.part.id).await;
        }
        let _ = engine
            .remove(&stopped.part.id, RemovalOptions::FORCED)
            .await;
    }
}

/// Applies the undo as far as it is due. Containers with data wait until no job of the command runs, which could be a migration of that data.
pub(super) async fn undo(command: &Command) {
    let _turn = command.turn.write().await;
    let nodes = command.inventories.site.nodes();
    let (parts, has_job) = {
        let mut journal = command.journal.lock();
        if journal.is_over || !std::mem::take(&mut journal.needs_undo) {
            return;
        }
        let created = journal
            .created
            .iter()
            .map(|new| (new.part.replica.clone(), Some(new.part.clone())));
        let dependents = journal
            .stopped_dependents()
            .map(|part| (part.replica.clone(), None));
        (
            Vec::from_iter(created.chain(dependents)),
            has_running_job(&journal, &nodes),
        )
    };
    let mut postponed = BTreeSet::new();
    for (replica, successor) in parts {
        let stopped = command.journal.lock().stopped.get(&replica).cloned();
        let must_wait = |own: &Stopped| {
            (own.has_data && has_job)
                || own
                    .part
                    .owner
                    .as_ref()
                    .is_some_and(|owner| postponed.contains(&owner.replica))
        };
        let result = match (&stopped, &successor) {
            (Some(stopped), _) if must_wait(stopped) => {
                postponed.insert(replica);
                continue;
            }
            (Some(stopped), _) => Box::pin(restore(command, stopped, successor.as_ref())).await,
            (None, Some(successor)) => Box::pin(follow_owner(command, successor)).await,
            (None, None) => Ok(()),
        };
        if let Err(error) = result {
            tracing::warn!(container = replica, fault = ?error.fault, "could not start a container again after a failed command of Compose");
        }
    }
    command.journal.lock().needs_undo |= !postponed.is_empty();
}

/// Whether a container runs for whose end a new one waits, or the container of a hook.
fn has_running_job(journal: &Journal, nodes: &Nodes) -> bool {
    let parts = journal
        .created
        .iter()
        .map(|new| &new.part)
        .chain(journal.stopped_dependents());
    let project = parts
        .clone()
        .next()
        .map_or("", |part| part.labels().get(labels::PROJECT));
    let dependencies = parts.flat_map(|part| part.labels().dependencies());
    let jobs = BTreeSet::from_iter(
        dependencies
            .filter(|own| own.awaits_completion)
            .map(|own| own.service),
    );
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
                && (own.is_set(labels::HOOK) || jobs.contains(own.get(labels::SERVICE)))
        })
}

/// Inspects a container by its key, because a prune can have changed its id.
async fn find(nodes: &Nodes, part: &Part) -> Result<Option<(Engine, Container)>> {
    let engine = nodes.live_engine(part.node)?;
    let id = engine
        .restore(part.key())
        .await
        .unwrap_or_else(|| part.id.clone());
    let inspected = engine.inspect(&id).await.unless(Fault::NotFound)?;
    Ok(inspected.map(|container| (engine.clone(), container)))
}

/// Starts a container again, unless its successor stays.
async fn restore(command: &Command, stopped: &Stopped, successor: Option<&Part>) -> Result<()> {
    let (nodes, old) = (command.inventories.site.nodes(), &stopped.part);
    let found = match successor {
        Some(successor) => find(&nodes, successor).await?,
        None => None,
    };
    let has_failed = {
        let failed = &command.journal.lock().failed;
        failed.contains(old.service()) || successor.is_some_and(|new| new.depends_on(failed))
    };
    let is_due = match &found {
        Some((_, new)) if new.status() == Status::Created => true,
        Some((_, new)) => {
            (has_failed || is_broken(new)) && !stopped.has_data && new.data().is_empty()
        }
        // Unless a rollback has removed the successor, another client has.
        None => has_failed || successor.is_none(),
    };
    let engine = nodes.live_engine(old.node)?;
    if !is_due || engine.lacks(&old.id).await {
        return match successor {
            Some(successor) => follow_owner(command, successor).await,
            None => Ok(()),
        };
    }
    // At each step, one of the two has a name by which Compose finds it, with its anonymous volumes.
    if let Some((engine, new)) = found.as_ref().filter(|(_, new)| new.name() == old.replica) {
        engine.stop(new.id()).await?;
        engine
            .rename(new.id(), &temporary_name(&old.id, &old.replica))
            .await?;
    }
    if stopped.is_aside {
        engine.ask(Reinstate::with(&old.id, &old.replica)).await?;
        if old.settings.outlasts_stop() {
            engine
                .set_restart_policy(&old.id, Some(&old.settings))
                .await?;
        }
    }
    {
        let mut journal = command.journal.lock();
        journal.stopped.remove(&old.replica);
        let has_run = found
            .as_ref()
            .is_some_and(|(_, new)| new.status() != Status::Created);
        journal
            .failed
            .extend(has_run.then(|| old.service().to_owned()));
    }
    let mut former = Vec::new();
    if let Some((engine, new)) = &found {
        former = addresses::of_label(new.labels());
        // Its log shows why it has failed.
        match is_broken(new) && new.status() != Status::Created {
            true => engine.ask(SetAside::with(new.id(), &old.replica)).await?,
            false => engine.remove(new.id(), RemovalOptions::FORCED).await?,
        }
    }
    let id = rejoin(command, old)
        .await?
        .unwrap_or_else(|| old.id.clone());
    start(command, engine, &id, &former).await
}

/// Gives a sidecar that has started the owner which has returned.
async fn follow_owner(command: &Command, sidecar: &Part) -> Result<()> {
    if command.journal.lock().started.contains(sidecar.key())
        && let Some(id) = rejoin(command, sidecar).await?
    {
        command.journal.lock().started.remove(sidecar.key());
        let nodes = command.inventories.site.nodes();
        start(command, nodes.live_engine(sidecar.node)?, &id, &[]).await?;
    }
    Ok(())
}

/// Creates a sidecar again if another container has the name of its owner, and returns its new id.
async fn rejoin(command: &Command, sidecar: &Part) -> Result<Option<String>> {
    let (Some(owner), nodes) = (&sidecar.owner, command.inventories.site.nodes()) else {
        return Ok(None);
    };
    let engine = nodes.live_engine(sidecar.node)?;
    let own = engine.inspect(&owner.id).await.unless(Fault::NotFound)?;
    if own.is_some_and(|own| own.place() == Place::Next || own.name() == owner.replica) {
        return Ok(None);
    }
    let current = engine.inspect(&owner.replica).await?;
    engine
        .ask(Rejoin::with(&sidecar.id, current.id()))
        .await
        .map(Some)
}

async fn start(command: &Command, engine: &Engine, id: &str, former: &[AppAddr]) -> Result<()> {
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
    live.start(former, &Parameters::default()).await?;
    engine.announce_container(id).await
}
