//! Derives the applications from a snapshot of all inventories. Without I/O.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;
use arpanet_core::application::{
    ApplicationService, Applications, Cause, ServiceUrl, ServingState,
};
use arpanet_core::relocation::{FailoverObstacle, ProtectedContainer};

use super::conflicts::{crowded_groups, duplicate_names, duplicate_paths, duplicate_volumes};
use super::services::{self, Entry};
use crate::docker::labels;
use crate::inventory::desired::stand_in;
use crate::inventory::snapshot::{ContainerSet, Presence, Snapshot, Source};
use crate::inventory::{lost_data, url_holders, vanished};
use crate::model::backup::Schedule;
use crate::model::{
    AnyContainer, Condition, ContainerSummary, DesiredStates, Difference, LostData, Place,
    RunState, UrlClaim, Vanished, by_service, failed_deploys, merge_states, rolled_back, url_table,
};

const BACKUP_HINT: &str = "data does not fail over, so give it backups with the label `arpanet.backup=daily`, or accept that with `arpanet.failover=false`";

pub(super) fn summarize(snapshot: &Snapshot) -> Applications {
    let (mut applications, selection) = (Applications::default(), snapshot.select());
    for member in snapshot.members() {
        describe_node(&mut applications, member);
    }
    let mut entries = Vec::new();
    for (source, container) in selection.remaining {
        if !snapshot.removals.stops(container) {
            describe_provisions(&mut applications, source.node, container);
        }
        let entry = to_entry(snapshot, &selection.hidden, source, container);
        if entry.condition.state == ServingState::Restarting && container.service().is_none() {
            let names = applications.crash_loops.entry(source.node).or_default();
            names.insert(container.name.to_string());
        }
        entries.push(entry);
    }
    applications.duplicates = selection.duplicates;
    applications.duplicates.extend(duplicate_volumes(snapshot));
    applications.duplicates.extend(duplicate_paths(snapshot));
    applications.duplicates.extend(duplicate_names(&entries));
    applications.proxy_nodes = proxy_nodes(snapshot);
    applications.crowded_groups = crowded_groups(&entries);
    let inventories = Vec::from_iter(snapshot.members().map(|member| &*member.inventory));
    let (desired, vanished) = (snapshot.desired(), vanished::unsettled_in(&inventories));
    let lost_data = lost_data::unsettled_in(&inventories);
    let mut gone = url_holders::current(&inventories, &desired);
    gone.extend(vanished.iter().map(|lost| &lost.container));
    applications.urls = describe_urls(&entries, &gone, &lost_data);
    entries.extend(vanished.into_iter().map(to_lost_entry));
    for lost in lost_data {
        let awaited = lost.describe(&inventories);
        if lost.was_in_use || awaited.has_container {
            applications.awaited_data.push(awaited);
        }
    }
    applications.rolled_back = rolled_back(&desired);
    applications.failed_deploys = failed_deploys(&desired);
    applications.services = describe_services(snapshot, &desired, entries);
    applications
}

/// Returns those services of [`summarize`] that belong to one project.
pub(super) fn summarize_project(snapshot: &Snapshot, project: &str) -> Vec<ApplicationService> {
    let is_own = |container: &ContainerSummary| container.labels().get(labels::PROJECT) == project;
    let (selection, mut entries) = (snapshot.select(), Vec::new());
    for (source, container) in selection.remaining {
        if is_own(container) {
            entries.push(to_entry(snapshot, &selection.hidden, source, container));
        }
    }
    let inventories = Vec::from_iter(snapshot.members().map(|member| &*member.inventory));
    let vanished = vanished::unsettled_in(&inventories).into_iter();
    let vanished = vanished.filter(|lost| is_own(&lost.container));
    entries.extend(vanished.map(to_lost_entry));
    let states = inventories.iter().flat_map(|own| own.desired.values());
    let desired = merge_states(states.filter(|state| state.project() == project));
    let mut services = describe_services(snapshot, &desired, entries);
    // A container can inherit the label from its image, and belong to no project.
    services.retain(|service| service.project.as_deref() == Some(project));
    services
}

fn to_entry<'a>(
    snapshot: &Snapshot,
    hidden: &ContainerSet,
    source: &Source,
    container: &'a ContainerSummary,
) -> Entry<'a> {
    let condition = match hidden.contains(&(source.node, container.name.to_string())) {
        true => Condition::new(ServingState::Hidden),
        false if snapshot.removals.stops(container) => Condition::new(ServingState::Stopped),
        false => snapshot.condition_of(source, container),
    };
    Entry::new(source.node, container, condition)
}

fn to_lost_entry(vanished: &Vanished) -> Entry<'_> {
    let cause = match vanished.is_given_up {
        true => Cause::GivenUp,
        false => Cause::Vanished,
    };
    let condition = Condition::caused(ServingState::Lost, cause);
    Entry::new(vanished.node, &vanished.container, condition)
}

/// Describes the services of these containers and desired states, with their missing replicas.
fn describe_services(
    snapshot: &Snapshot,
    desired: &DesiredStates,
    mut entries: Vec<Entry<'_>>,
) -> Vec<ApplicationService> {
    let stand_ins = compare(snapshot, desired, &mut entries);
    // The new binding shortens the lifetime of the entries to that of the stand-ins.
    let mut entries: Vec<Entry<'_>> = entries;
    for (own, condition) in &stand_ins {
        entries.push(Entry::new(own.node, &own.container, condition.clone()));
    }
    services::describe(snapshot, desired, entries)
}

/// A URL is paused if all its containers are `gone`, or wait for a restore.
///
/// The containers of an unreachable node do not pause it, because they keep serving while only their agent restarts.
fn describe_urls(
    entries: &[Entry<'_>],
    gone: &[&ContainerSummary],
    lost_data: &[LostData],
) -> Vec<ServiceUrl> {
    let existing = (entries.iter()).map(|entry| (entry.container, entry.condition.state));
    // Version 0.1.6 has reserved no name for a missing container, so another project can have it.
    let live = Vec::from_iter(entries.iter().filter_map(|it| it.container.url_claim()));
    let is_free = |claim: &UrlClaim| {
        let mut foreign = live.iter().filter(|other| other.owner != claim.owner);
        !foreign.any(|other| claim.urls.iter().any(|url| other.has_host(url.host())))
    };
    let gone = gone.iter().filter(|it| it.url_claim().is_some_and(is_free));
    let gone = Vec::from_iter(gone.map(|known| ContainerSummary {
        is_running: false,
        ..(*known).clone()
    }));
    let gone = gone.iter().map(|known| (known, ServingState::Lost));
    let mut urls = url_table(existing.chain(gone));
    let waits = |known: &ContainerSummary| {
        let lacks_data =
            || (lost_data.iter()).any(|lost| lost.is_needed_by(known, known.all_data()));
        !known.is_running && (known.is_restoring() || lacks_data())
    };
    let others = entries.iter().filter(|entry| !waits(entry.container));
    let claims = others.filter_map(|entry| entry.container.url_claim());
    let served = BTreeSet::from_iter(
        claims
            .flat_map(|claim| &claim.urls)
            .map(ToString::to_string),
    );
    for url in &mut urls {
        url.is_paused = !served.contains(&url.url);
    }
    urls
}

/// Returns `None` while a node that is up has not published its containers. The table of URLs could lack some then.
fn proxy_nodes(snapshot: &Snapshot) -> Option<BTreeSet<NodeAddr>> {
    let can_run = |member: &&Source| {
        (member.inventory.info.iter()).any(|info| info.serves_urls && !info.is_podman)
    };
    let nodes = snapshot.members().filter(can_run).map(|member| member.node);
    (!snapshot.lacks_live_inventories).then(|| nodes.collect())
}

/// Adds the data of a node, and the state of its engine.
fn describe_node(applications: &mut Applications, member: &Source) {
    let (node, inventory) = (member.node, &member.inventory);
    let data = inventory.local_data();
    if !data.is_empty() {
        applications.data.insert(node, data);
    }
    let volumes = (inventory.volumes.values()).filter(|volume| !volume.is_shared);
    let names = BTreeSet::from_iter(volumes.map(|volume| volume.name.clone()));
    if !names.is_empty() {
        applications.volumes.insert(node, names);
    }
    (applications.stuck_removals).extend(inventory.stuck_removals.values().cloned());
    let (Some(info), Presence::Up) = (&inventory.info, member.presence) else {
        return;
    };
    if let Some(fault) = info.fault() {
        applications.engine_faults.insert(node, fault);
    }
    if info.has_full_disk() && !info.disk_users.is_empty() {
        applications
            .disk_users
            .insert(node, info.disk_users.clone());
    }
    let projects = (inventory.containers.values()).filter_map(ContainerSummary::local_project);
    let projects = BTreeSet::from_iter(projects.map(str::to_owned));
    // Podman cannot use the networks of the cluster.
    if !info.is_podman && !projects.is_empty() {
        applications.local_projects.insert(node, projects);
    }
}

/// Adds the memory limit of a container, and its deputies or why it has none.
fn describe_provisions(
    applications: &mut Applications,
    node: NodeAddr,
    container: &ContainerSummary,
) {
    let limit = container.labels().parse::<u64>(labels::MEMORY);
    if let Some(limit) = limit.filter(|limit| *limit > 0 && container.is_serving()) {
        let sum = applications.memory_limits.entry(node).or_default();
        *sum = sum.saturating_add(limit);
    }
    if let Some(protection) = container.protection() {
        let name = container.name.to_string();
        if let Some(reason) = &protection.obstacle {
            let mut obstacle = FailoverObstacle::new(node, name, reason.clone());
            obstacle.hint.clone_from(&protection.hint);
            // Backups do not help against an obstacle with its own remedy, such as a file outside of the volumes.
            if container.data.is_some() && obstacle.hint.is_none() {
                obstacle.has_backups = matches!(Schedule::of(container.labels()), Ok(Some(_)));
                obstacle.hint = (!obstacle.has_backups).then(|| BACKUP_HINT.to_owned());
            }
            applications.failover_obstacles.push(obstacle);
        } else {
            let protected = ProtectedContainer::new(node, name, protection.deputies.clone());
            applications.protected.push(protected);
        }
    }
}

/// Marks the containers that differ from their desired state, and returns a [stand-in](stand_in) for each missing replica.
fn compare(
    snapshot: &Snapshot,
    desired: &DesiredStates,
    entries: &mut [Entry<'_>],
) -> Vec<(Vanished, Condition)> {
    let containers = by_service(entries.iter().map(|entry| entry.container));
    let (mut stand_ins, mut differences) = (Vec::new(), BTreeMap::new());
    for (name, state) in desired {
        let own = containers.get(name).map_or(&[][..], Vec::as_slice);
        let absent = state.absent(own.iter().map(|known| known.number()));
        for number in absent.filter(|_| !snapshot.lacks_inventories) {
            // A stopped service of `apply` outlasts a prune of its containers.
            let condition = match state.should_run(number) {
                true => Condition::caused(ServingState::Lost, Cause::Missing),
                false if state.is_above_disk_limit(number) => Condition::above_disk_limit(None),
                false if state.is_applied() => Condition::new(ServingState::Stopped),
                false => continue,
            };
            stand_ins.extend(stand_in(state, number, snapshot.local).zip(Some(condition)));
        }
        for difference in state.compare(own) {
            if let Difference::Stopped(known) | Difference::Outdated(known) = difference {
                differences.insert(&known.id, difference);
            }
        }
    }
    for entry in entries {
        let container = entry.container;
        let is_moving = || snapshot.transfers.is_moving(container.key());
        let state = || desired.get(&container.managed_service()?.to_string());
        let run_state = || state()?.run_state(container.number());
        let is_stopped = || {
            container.place() == Place::Current && matches!(run_state(), Some(RunState::Stopped(_)))
        };
        entry.condition = match (differences.get(&container.id), entry.condition.state) {
            (Some(Difference::Stopped(_)), ServingState::Stopped) if !is_moving() => {
                Condition::caused(ServingState::Crashed, Cause::StoppedOutside)
            }
            (Some(Difference::Outdated(_)), ServingState::Running) => {
                Condition::caused(ServingState::Running, Cause::Outdated)
            }
            (None, ServingState::Stopped | ServingState::Crashed)
                if state().is_some_and(|own| own.is_above_disk_limit(container.number())) =>
            {
                Condition::above_disk_limit(container.disk_limit())
            }
            // The events of a stop can be lost in a crash of the engine.
            (None, ServingState::Crashed) if is_stopped() => Condition::new(ServingState::Stopped),
            _ => continue,
        };
    }
    stand_ins
}
