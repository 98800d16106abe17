//! Undoes a command of Compose whose entry node has died, or has lost its journal in a restart.
//!
//! The containers of a command have its [`Caller`] in a label, and the desired states have its stops. A node that has one of them
//! derives the journal from that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::journal::{Journal, Part, Stopped, restarts_with};
use super::{Command, POLL_INTERVAL};
use crate::docker::ContainerName;
use crate::docker::labels::{self, ASIDE_SUFFIX};
use crate::error::{Error, Result};
use crate::model::{AnyContainer, Caller, ContainerSummary, Place, RunState, split_temporary_of};
use crate::services::Services;
use crate::services::reconciler::{self, Duty, Wake};
use crate::transport::{ClusterLock, LocalLock, Selection};

/// Most commands end within this time, so their entry node is never asked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(in crate::api) fn start(services: &Arc<Services>) {
    reconciler::run::<Recoveries>(services);
}

/// A project, and the caller of a command that has changed it.
type CommandId = (String, Caller);

#[derive(Debug, Default)]
struct Recoveries {
    /// The unfinished commands at the last pass.
    seen: BTreeSet<CommandId>,
    /// Those of them that have ended, and were handled.
    handled: BTreeSet<CommandId>,
}

impl Duty for Recoveries {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        sleep(CHECK_INTERVAL).await;
        let earlier = std::mem::replace(&mut self.seen, find_unfinished(services));
        self.handled.retain(|command| self.seen.contains(command));
        for command in &(&earlier & &self.seen) - &self.handled {
            if services.site.has_ended(&command.1).await {
                let (shared, (project, caller)) = (Arc::clone(services), command.clone());
                services.site.spawn(async move {
                    if let Err(error) = recover(&shared, &project, &caller).await {
                        tracing::warn!(project, fault = ?error.fault, "could not undo an interrupted command of Compose");
                    }
                });
                self.handled.insert(command);
            }
        }
        match self.seen == self.handled {
            true => Wake::AtLocalChange(None),
            false => Wake::After(Duration::ZERO),
        }
    }
}

/// Returns the commands that can have left a container of this node down.
fn find_unfinished(services: &Services) -> BTreeSet<CommandId> {
    let inventory = services.site.inventory();
    let aside = services.aside.replicas();
    let nodes = services.site.nodes();
    let mut idle = Vec::from_iter(inventory.containers.values());
    idle.retain(|known| !known.is_running && known.place() == Place::Current);
    let is_unfinished = |new: &ContainerSummary, caller: &Caller| {
        let waits_for_it = |known: &&ContainerSummary| {
            (known.id == new.id && known.is_unstarted())
                || new.predecessor().is_some_and(|id| known.id.starts_with(id))
                || (restarts_with(known.labels(), new.labels())
                    && is_stopped_by(services, *known, caller))
        };
        let is_displaced = |old: &ContainerSummary| {
            new.takes_over_from(old)
                && (old.is_stopped_by_command() || new.generation().is_some())
                && run_state(services, old) == Some(RunState::Running)
        };
        idle.iter().any(waits_for_it)
            || inventory.containers.values().any(is_displaced)
            || aside.iter().any(|replica| new.name.ends_with(replica))
    };
    let candidates = nodes
        .containers()
        .filter(|new| !(idle.is_empty() && aside.is_empty()) || new.labels().has(labels::REPLACES));
    let commands = candidates.filter_map(|new| {
        let caller = Caller::of(new.labels())
            .filter(|caller| !caller.kind.is_api() && is_unfinished(new, caller))?;
        Some((new.labels().get(labels::PROJECT).to_owned(), caller))
    });
    commands.collect()
}

fn run_state(services: &Services, container: &dyn AnyContainer) -> Option<RunState> {
    services
        .inventories
        .desired(&container.managed_service()?)
        .run_state(container.number())
}

fn is_stopped_by(services: &Services, container: &dyn AnyContainer, caller: &Caller) -> bool {
    run_state(services, container) == Some(RunState::Stopped(caller.digest()))
}

async fn recover(services: &Services, project: &str, caller: &Caller) -> Result<()> {
    let (site, inventories) = (&services.site, Arc::clone(&services.inventories));
    let _lease = site.lock(ClusterLock::Recovery(project.to_owned())).await?;
    let undo_lock = site.mutex(LocalLock::Recovery(project));
    while Arc::strong_count(&undo_lock) > 1 {
        sleep(POLL_INTERVAL).await;
    }
    let journal = read_journal(services, project, caller).await?;
    let command = Command::new(inventories, project, journal, undo_lock);
    let nodes = site.nodes();
    for new in Vec::from_iter(nodes.containers()) {
        if new.labels().has(labels::REPLACES) && Caller::of(new.labels()).as_ref() == Some(caller) {
            command.adopt_orphans(new).await;
        }
    }
    command.watch();
    while !command.journal.lock().is_over {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn read_journal(services: &Services, project: &str, caller: &Caller) -> Result<Journal> {
    let (nodes, mut journal) = (services.site.nodes(), Journal::new(Arc::default()));
    let is_new = |known: &ContainerSummary| {
        known.labels().get(labels::PROJECT) == project
            && Caller::of(known.labels()).as_ref() == Some(caller)
    };
    let mut created = Vec::from_iter(nodes.containers_with_nodes());
    created.retain(|(_, known)| is_new(known));
    created.sort_by_key(|(_, known)| known.placed_at());
    for (node, known) in &created {
        let inspected = async { node.engine.as_ref()?.inspect(&known.id).await.ok() }.await;
        let mut part = inspected.map_or_else(
            || Part::of_summary(&nodes, node.address, known),
            |own| Part::of(&nodes, node.address, &own),
        );
        if let Some((_, replica)) = split_temporary_of(&known.name, known.labels()) {
            replica.clone_into(&mut part.replica.0);
        }
        if !known.is_unstarted() {
            journal.started.insert(known.key().to_owned());
        }
        journal.created.push(part);
    }
    let filter = [format!("{}={project}", labels::PROJECT)];
    let lists = nodes.list(Selection::Labels(&filter)).await?.found;
    let all = lists
        .iter()
        .flat_map(|(engine, list)| list.iter().map(move |listed| (engine, listed)));
    for (engine, listed) in Vec::from_iter(all) {
        let (id, is_aside) = (listed.id(), listed.labels().mark_aside(listed.name()));
        let replica = ContainerName::new(listed.name().trim_end_matches(ASIDE_SUFFIX));
        let is_successor = |new: &&Part| new.replica == replica && new.id != id;
        let has_run = match journal.created.iter().find(is_successor) {
            Some(_) if is_aside => true,
            Some(new)
                if !new.labels().is_set(labels::GENERATION)
                    && run_state(services, listed) == Some(RunState::Running) =>
            {
                let known = nodes.container(id);
                listed.is_running() || known.is_some_and(|(_, known)| known.is_stopped_by_command())
            }
            _ => {
                !is_aside
                    && is_stopped_by(services, listed, caller)
                    && created.iter().all(|(_, new)| new.id != id)
            }
        };
        if has_run {
            let inspected = engine.inspect(id).await?;
            let part = Part::new(&nodes, engine.node, id, replica, inspected.settings());
            let stopped = Stopped {
                is_aside,
                is_resumed: inspected.is_running() && part.owner.is_some(),
                ..Stopped::new(part, &inspected)
            };
            journal.stopped.insert(replica.to_owned(), stopped);
        }
    }
    journal.note_failure(&Error::conflict(
        "the entry node of the command has lost it",
    ));
    (journal.is_interrupted, journal.is_reported) = (true, true);
    Ok(journal)
}
