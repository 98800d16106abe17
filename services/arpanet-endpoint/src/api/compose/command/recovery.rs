//! Undoes a command of Compose whose entry node has died, or has lost its journal in a restart.
//!
//! The containers of a command have its [`Caller`] in a label, and the desired states have its stops. A node that has one of them
//! derives the journal from that. Each node of a majority also ends the stored [operations](crate::services::operations) of ended callers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_core::application::ServingState;
use tokio::time::sleep;

use super::journal::{Journal, Part, Stopped, restarts_with};
use super::{Command, POLL_INTERVAL};
use crate::deployments::resumption;
use crate::docker::ContainerName;
use crate::docker::labels::{self, ASIDE_SUFFIX};
use crate::error::{Error, Result};
use crate::inventory::desired::GetDesiredState;
use crate::model::{
    AnyContainer, Caller, ContainerSummary, OpenOperation, Place, RunState, ServiceId,
    split_temporary_of,
};
use crate::services::reconciler::{self, Duty, Wake};
use crate::services::{Services, operations};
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
    /// The task of each has the only strong reference.
    running: BTreeMap<CommandId, Weak<()>>,
}

impl Duty for Recoveries {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        sleep(CHECK_INTERVAL).await;
        let stored = find_stored(services);
        let earlier = std::mem::replace(&mut self.seen, &find_unfinished(services) | &stored);
        // An operation that is still stored needs another attempt.
        self.running.retain(|_, task| task.strong_count() > 0);
        self.handled.retain(|command| {
            self.seen.contains(command)
                && (!stored.contains(command) || self.running.contains_key(command))
        });
        for command in &(&earlier & &self.seen) - &self.handled {
            if services.site.has_ended(&command.1).await {
                let (shared, (project, caller)) = (Arc::clone(services), command.clone());
                let task = Arc::new(());
                self.running.insert(command.clone(), Arc::downgrade(&task));
                services.site.spawn(async move {
                    let _task = task;
                    if let Err(error) = Box::pin(recover(&shared, &project, &caller)).await {
                        tracing::warn!(project, fault = ?error.fault, "could not undo an interrupted command of Compose");
                    }
                });
                self.handled.insert(command);
            }
        }
        if self.seen == self.handled && stored.is_empty() {
            Wake::AtMajorChange(None)
        } else {
            Wake::After(Duration::ZERO)
        }
    }
}

/// Returns the stored operations. Without a majority, their caller might be at work on the other side of a partition.
fn find_stored(services: &Services) -> BTreeSet<CommandId> {
    if !services.site.cluster.has_quorum() {
        return BTreeSet::new();
    }
    let states = services.inventories.all_desired();
    let operations = states.values().filter_map(|state| {
        let caller = state.releases().operation()?.caller.clone();
        Some((state.project().to_owned(), caller))
    });
    operations.collect()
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
                || new.replaces(known)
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

/// Returns the services of a caller's stored operation, after checking that this node has their latest states.
async fn read_operation(
    services: &Services,
    project: &str,
    caller: &Caller,
) -> Result<BTreeMap<ServiceId, OpenOperation>> {
    let (site, states) = (&services.site, services.inventories.project(project));
    let own = states
        .operations()
        .filter(|(_, operation)| operation.caller == *caller && site.cluster.has_quorum());
    let mut all = BTreeMap::new();
    for (state, operation) in Vec::from_iter(own) {
        let copies = site
            .nodes()
            .ask_each(GetDesiredState::with(state.name()))
            .await?
            .found;
        if !copies.iter().all(|(_, copy)| state.includes(copy)) {
            return Err(Error::unavailable("another node has a later state"));
        }
        all.insert(state.service(), operation.clone());
    }
    Ok(all)
}

async fn recover(services: &Arc<Services>, project: &str, caller: &Caller) -> Result<()> {
    let site = &services.site;
    if caller.kind.is_api() {
        // This takes no lease, because its holder can wait for a client that waits for this operation.
        read_operation(services, project, caller).await?;
        return Box::pin(resumption::resume(services, project, caller)).await;
    }
    let _lease = site.lock(ClusterLock::Recovery(project.to_owned())).await?;
    // The run that pauses the undo can take the operation over, so that is read afterwards.
    let undo_lock = site.mutex(LocalLock::Recovery(project));
    while Arc::strong_count(&undo_lock) > 1 {
        sleep(POLL_INTERVAL).await;
    }
    let operation = read_operation(services, project, caller).await?;
    if operation.is_empty()
        && !find_unfinished(services).contains(&(project.to_owned(), caller.clone()))
    {
        return Ok(());
    }
    let mut journal = read_journal(services, project, caller).await?;
    let adopted = find_adopted(services, &journal, &operation);
    if !operation.is_empty() && has_succeeded(services, &journal, &adopted, &operation) {
        (journal.started).extend(adopted.iter().map(|new| new.key().to_owned()));
        journal.requested.clone_from(&journal.started);
    } else {
        let error = format!(
            "{} has lost the command, because it has restarted or is down",
            site.nodes().name(caller.node)
        );
        journal.note_failure(&Error::conflict(error));
        (journal.is_interrupted, journal.is_reported) = (true, true);
    }
    if !operation.is_empty() {
        journal.first_starts.clone_from(&journal.started);
        (journal.is_operation, journal.starter) = (true, Some(caller.clone()));
        journal.release = services.inventories.project(project).current_release();
        journal.further_services.extend(operation.keys().cloned());
        let replicas = operation
            .into_iter()
            .map(|(service, own)| (service, own.replicas));
        journal.earlier_replicas = replicas.collect();
    }
    let command = Command::new(services, project, journal, undo_lock);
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
    operations::end(&services.inventories, project, caller).await;
    Ok(())
}

/// Returns the containers that an `up` has taken over from an interrupted one: those without a release, in services for which it has created none.
fn find_adopted(
    services: &Services,
    journal: &Journal,
    operation: &BTreeMap<ServiceId, OpenOperation>,
) -> Vec<Part> {
    let nodes = services.site.nodes();
    let is_adopted = |known: &ContainerSummary| {
        known.managed_service().is_some_and(|service| {
            let desired = services.inventories.desired(&service);
            let released = desired.releases().latest();
            operation.contains_key(&service)
                && !journal.created.iter().any(|new| is_of(new, &service))
                && released.is_none_or(|version| version.revision.id != known.revision())
        })
    };
    let all = nodes.containers_with_nodes();
    all.filter(|(_, known)| known.is_from_client() && is_adopted(known))
        .map(|(node, known)| Part::of_summary(&nodes, node.address, known))
        .collect()
}

fn is_of(part: &Part, service: &ServiceId) -> bool {
    ServiceId::declared(part.labels()).as_ref() == Some(service)
}

/// Whether each service of an `up` has its new containers, and none of them has crashed. Its client has then probably seen a success.
fn has_succeeded(
    services: &Services,
    journal: &Journal,
    adopted: &[Part],
    operation: &BTreeMap<ServiceId, OpenOperation>,
) -> bool {
    let nodes = services.site.nodes();
    let works = |new: &Part| {
        new.summary(&nodes).is_some_and(|known| {
            known.has_replica_name()
                && !known.is_unstarted()
                && ![
                    ServingState::Crashed,
                    ServingState::Restarting,
                    ServingState::Failing,
                ]
                .contains(&known.state())
        })
    };
    let all = || journal.created.iter().chain(adopted);
    let has_container = |service: &ServiceId| all().any(|new| is_of(new, service));
    all().all(works) && operation.keys().all(has_container)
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
    Ok(journal)
}
