//! The services that might run another version than their operator expects.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use arpanet_core::application::{ApplicationService, Cause, ServingState};

use super::ProblemLevel::{Note, Warning};
use super::{ClusterState, Problem, ProblemKind, Subject, abbreviate, describe_container};

/// The times for which a failed deploy is a warning, and a note. The cluster does not learn of a later `up` that changes nothing.
const FAILURE_WARNING_TIME: Duration = Duration::from_hours(1);
const FAILURE_NOTE_TIME: Duration = Duration::from_hours(24);

/// Skips a project of which a service [keeps the failed version](of_failed_deploy).
pub(super) fn of_undone_deploys(state: &ClusterState) -> Vec<Problem> {
    let mut problems = Vec::new();
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    for (project, failure) in &state.applications.failed_deploys {
        let keeps_version = |service: &ApplicationService| {
            service.failed_after_release.is_some() && service.project.as_ref() == Some(project)
        };
        let age = now.saturating_sub(Duration::from_secs(failure.failed_at));
        if age >= FAILURE_NOTE_TIME || state.applications.services.iter().any(keeps_version) {
            continue;
        }
        let level = if age < FAILURE_WARNING_TIME {
            Warning
        } else {
            Note
        };
        let message = format!("a deploy of {project} has failed");
        let hint = format!(
            "`arpanet2 history {project}` lists its changes; this warning ends with the next release, or after 24 hours"
        );
        let services = failure.services.iter();
        let problem = Problem::new(ProblemKind::DeployFailed, level, message, hint)
            .detail(format!("The cause: {}.", failure.cause))
            .about(services.map(|service| Subject::new("service", &service.name)));
        problems.push(problem);
    }
    problems
}

pub(super) fn of_rollbacks(state: &ClusterState) -> impl Iterator<Item = Problem> {
    let projects = state.applications.rolled_back.iter();
    projects.map(|(project, changed)| of_rollback(state, project, changed))
}

fn of_rollback(state: &ClusterState, project: &str, changed: &BTreeSet<String>) -> Problem {
    let all = state.applications.services.iter();
    let mut services =
        Vec::from_iter(all.filter(|service| service.project.as_deref() == Some(project)));
    // A rollback that has only removed services concerns the remaining ones.
    if services
        .iter()
        .any(|service| changed.contains(&service.name))
    {
        services.retain(|service| changed.contains(&service.name));
    }
    let names = abbreviate(changed.iter().cloned(), ", ");
    let (detail, step) = match services.iter().all(|service| service.is_applied) {
        true => (
            format!("The next apply can bring the rejected version of {names} back."),
            "apply a corrected version",
        ),
        false => (
            format!(
                "Its compose file still has the rejected version of {names}, unless you have corrected it."
            ),
            "correct the file or the code, and then run `docker --context arpanet2 compose up -d --build`",
        ),
    };
    let message = format!("project {project} was rolled back");
    let hint = format!("{step}; `arpanet2 history {project}` lists the changes");
    let subjects = services
        .iter()
        .map(|service| Subject::new("service", &service.name));
    Problem::new(ProblemKind::RolledBack, Warning, message, hint)
        .detail(detail)
        .about(subjects)
}

pub(super) fn of_outdated(state: &ClusterState, service: &ApplicationService) -> Option<Problem> {
    use ServingState::{Hidden, Replaced, Standby};
    let (name, containers) = (&service.name, service.containers.iter());
    let outdated = containers
        .clone()
        .filter(|container| container.cause == Some(Cause::Outdated));
    let names = Vec::from_iter(outdated.map(|container| describe_container(state, container)));
    if names.is_empty() {
        return None;
    }
    let replicas =
        containers.filter(|container| !matches!(container.state, Hidden | Replaced | Standby));
    let count = BTreeSet::from_iter(replicas.map(|container| &container.name)).len();
    let hint = match service.is_applied {
        true => "apply the service again; the cluster replaces only replicas without data, and needs a majority of the nodes for that".to_owned(),
        false => format!("`arpanet2 scale {name} {count}` gives all replicas the current revision, and `docker --context arpanet2 compose up -d` gives them that of the compose file"),
    };
    let message = format!("service {name} does not run its current revision");
    let detail = format!("Another revision runs in {}.", abbreviate(names, ", "));
    let problem = Problem::new(ProblemKind::DeployStuck, Warning, message, hint).detail(detail);
    Some(problem.about([Subject::new("service", name)]))
}

pub(super) fn of_failed_deploy(service: &ApplicationService) -> Option<Problem> {
    let (name, release) = (&service.name, service.failed_after_release?);
    let (project, revision) = (service.project.as_ref()?, service.history.first()?);
    let message = format!("service {name} keeps the version of a failed deploy");
    let detail = if revision.has_data {
        format!(
            "That version might have converted its data, so the cluster has not returned it to release {release}."
        )
    } else {
        format!("It has not returned to release {release}.")
    };
    let deploy = if service.is_applied {
        "apply a corrected version".to_owned()
    } else {
        "correct the cause, and run `docker --context arpanet2 compose up -d --force-recreate`"
            .to_owned()
    };
    let hint = format!(
        "`arpanet2 history {project}` has the cause; {deploy}, or go back with `arpanet2 rollback {project} --to {release}`"
    );
    let problem = Problem::new(ProblemKind::DeployStuck, Warning, message, hint).detail(detail);
    Some(problem.about([Subject::new("service", name)]))
}

pub(super) fn of_overruled(state: &ClusterState, service: &ApplicationService) -> Option<Problem> {
    let (lost, name) = (service.overruled.as_ref()?, &service.name);
    let message = format!("a deploy of {name} was lost in a partition");
    let detail = format!(
        "A client of {} has deployed {}, and the other side has changed the service later.",
        state.node_name(lost.node),
        lost.image
    );
    let hint = match service.is_applied {
        true => "apply the version that should run, even if it runs already".to_owned(),
        false => format!(
            "deploy the version that should run: `docker --context arpanet2 compose up -d --force-recreate {}`",
            service.short_name()
        ),
    };
    let problem = Problem::new(ProblemKind::DeployStuck, Warning, message, hint).detail(detail);
    Some(problem.about([Subject::new("service", name)]))
}

pub(super) fn of_copy_failure(service: &ApplicationService) -> Option<Problem> {
    let (name, cause) = (&service.name, service.copy_failure.as_ref()?);
    let message = format!("{name} has outdated copies of its files");
    let hint = format!(
        "correct that cause, or run `docker --context arpanet2 compose up -d {}` on the host that has the files",
        service.short_name()
    );
    let problem = Problem::new(ProblemKind::FileSources, Warning, message, hint);
    let problem = problem.detail(format!("Its node {cause}."));
    Some(problem.about([Subject::new("service", name)]))
}

pub(super) fn of_file_sources(
    state: &ClusterState,
    service: &ApplicationService,
) -> Option<Problem> {
    let (name, sources) = (&service.name, &service.file_sources);
    if sources.is_empty() {
        return None;
    }
    let hosts = abbreviate(sources.iter().map(|node| state.node_name(*node)), " and ");
    let message = format!("the replicas of {name} copy their files from {hosts}");
    let detail = "A change of a file on one host reaches only some replicas.".to_owned();
    let hint = format!(
        "run `docker --context arpanet2 compose up -d --force-recreate {}` on the host that has the right files",
        service.short_name()
    );
    let problem = Problem::new(ProblemKind::FileSources, Warning, message, hint).detail(detail);
    Some(problem.about([Subject::new("service", name)]))
}
