//! The problems of backups.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::backup::{AwaitedData, ServiceBackups};

use super::ProblemLevel::{Failure, Warning};
use super::projects::project_of;
use super::services::is_down;
use super::{ClusterState, Problem, ProblemKind, Subject, abbreviate};

/// Returns the data of forgotten nodes for which services wait. The list of backups can know further ones.
fn awaited_data(state: &ClusterState) -> Vec<AwaitedData> {
    let mut all = state.applications.awaited_data.clone();
    for service in state.backups.services.iter().filter(|it| it.awaits_restore) {
        if all.iter().all(|awaited| awaited.name != service.name) {
            let mut awaited = AwaitedData::default();
            awaited.name.clone_from(&service.name);
            all.push(awaited);
        }
    }
    all
}

/// Returns the next steps for a service whose data was on a forgotten node.
pub(super) fn restore_hint(state: &ClusterState, name: &str) -> Option<String> {
    let mut services = state.backups.services.iter();
    let has_backups = services.any(|it| it.name == name && !it.backups.is_empty());
    let awaited = awaited_data(state).into_iter().find(|it| it.name == name)?;
    Some(awaited.hint(has_backups))
}

/// Returns a sentence about the data for which a service waits, if there is any.
pub(super) fn describe_wait(state: &ClusterState, name: &str) -> Option<String> {
    let mut own = awaited_data(state);
    own.retain(|awaited| awaited.name == name);
    own.first()?;
    let items = abbreviate(own.into_iter().map(|awaited| awaited.description), ", ");
    let items = if items.is_empty() { "its data" } else { &items };
    Some(format!(
        "{name} waits for a restore, because the cluster has lost {items}"
    ))
}

/// A service that no longer exists does not degrade the cluster. Skips the services that are [down](is_down).
fn of_awaited_data(state: &ClusterState) -> Vec<Problem> {
    let all = awaited_data(state);
    let describe = |name: &String| {
        let service = (state.applications.services.iter()).find(|service| service.name == *name);
        if service.is_some_and(is_down) {
            return None;
        }
        let is_needed = service.is_some()
            || all
                .iter()
                .any(|awaited| awaited.name == *name && awaited.has_container);
        let level = if is_needed { Failure } else { Warning };
        let (message, hint) = (describe_wait(state, name)?, restore_hint(state, name)?);
        let mut problem = Problem::new(ProblemKind::Backup, level, message, hint);
        problem.degrades = is_needed;
        Some(problem.about([Subject::new("service", name)]))
    };
    let names = BTreeSet::from_iter(all.iter().map(|awaited| &awaited.name));
    names.into_iter().filter_map(describe).collect()
}

fn of_service(state: &ClusterState, service: &ServiceBackups) -> Vec<Problem> {
    let (name, mut problems) = (&service.name, Vec::new());
    let down = service.node.filter(|node| !state.is_up(*node));
    let mut add = |message: String, hint: String, detail: Option<String>| {
        let problem = Problem::new(ProblemKind::Backup, Failure, message, hint);
        problems.push(
            problem
                .detail(detail)
                .about([Subject::new("service", name)])
                .about(down.map(|node| Subject::new("node", node))),
        );
    };
    if service.awaits_restore {
        // `of_awaited_data` reports it.
    } else if let Some(node) =
        down.filter(|_| !service.backups.is_empty() && service.schedule.is_some())
    {
        let node = state.node_name(node);
        let hint =
            format!("bring the node back; if it is lost, run `arpanet2 forget {node} --restore`");
        add(
            format!("{name} gets no backups while {node} is down"),
            hint,
            None,
        );
    } else if service.is_restoring {
        let hint = "its node completes it; if that takes long, `journalctl -u arpanet2` on that host has the cause";
        add(
            format!("a restore of {name} has not ended, so its containers cannot start"),
            hint.to_owned(),
            None,
        );
    } else if let Some(error) = service
        .failure
        .as_ref()
        .filter(|_| service.schedule.is_some())
    {
        let detail = format!("The cause: {}.", error.message);
        add(
            format!("the last backup of {name} has failed"),
            error.hint.clone(),
            Some(detail),
        );
    } else if service.is_overdue {
        let hint = format!("`arpanet2 backups create {name}` makes one now, or shows the cause");
        add(format!("the backup of {name} is overdue"), hint, None);
    }
    if let Some(error) = &service.damage {
        let detail = format!("The cause: {}.", error.message);
        add(
            format!("the backups of {name} are damaged"),
            error.hint.clone(),
            Some(detail),
        );
    }
    problems
}

/// Skips a backup on the node with the data, whose loss [`of_service`] reports.
fn of_unreachable_backup(state: &ClusterState, service: &ServiceBackups) -> Option<Problem> {
    let node = service.latest()?.node?;
    if state.is_current(node) || (service.schedule.is_some() && service.node == Some(node)) {
        return None;
    }
    let (name, place) = (&service.name, state.node_name(node));
    let message = format!("the latest backup of {name} is unreachable");
    let hint =
        format!("bring {place} back, or make a new one with `arpanet2 backups create {name}`");
    let problem = Problem::new(ProblemKind::UnreachableBackup, Warning, message, hint);
    let problem = problem.detail(format!("Only {place} has it."));
    Some(problem.about([Subject::new("service", name)]))
}

pub(super) fn of_services(state: &ClusterState) -> Vec<Problem> {
    let services = &state.backups.services;
    let mut problems = of_awaited_data(state);
    problems.extend(
        services
            .iter()
            .flat_map(|service| of_service(state, service)),
    );
    problems.extend((services.iter()).filter_map(|service| of_unreachable_backup(state, service)));
    let is_on_own_host = |service: &&ServiceBackups| {
        let place = service.latest().and_then(|latest| latest.node);
        service.schedule.is_some() && place.is_some() && place == service.node
    };
    let mut by_project = BTreeMap::<_, Vec<_>>::new();
    for service in services.iter().filter(is_on_own_host) {
        let names = by_project.entry(project_of(&service.name)).or_default();
        names.push(service.name.clone());
    }
    for local in by_project.into_values() {
        let names = abbreviate(local.iter().cloned(), ", ");
        let message = format!("the latest backup of {names} is on the same host as its data");
        let hint = "another node gets one as soon as it is up; `arpanet2 backups set --repository` chooses a place outside of the cluster";
        let problem = Problem::new(ProblemKind::LocalBackup, Warning, message, hint);
        problems.push(problem.about(local.iter().map(|name| Subject::new("service", name))));
    }
    problems
}
