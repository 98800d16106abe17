//! The problems of services and of their data.

use std::collections::BTreeSet;

use arpanet_client::{DRAINED_REASON, ListedInstance, ListedService};
use arpanet_core::application::{
    ApplicationService, Cause, DeployKind, DeployState, Duplicate, DuplicateKind, EngineFault,
    Replica, ServingState, StuckRemoval,
};
use arpanet_core::discovery::Health;

use super::ProblemLevel::{Failure, Warning};
use super::engines::{START_HINT, is_engine};
use super::{
    ClusterState, Problem, ProblemKind, Subject, abbreviate, describe_container, nodes, revisions,
};

pub(super) fn of_duplicates(state: &ClusterState) -> Vec<Problem> {
    let duplicates = state.applications.duplicates.iter();
    duplicates
        .filter_map(|duplicate| of_duplicate(state, duplicate))
        .collect()
}

/// The hints name no node, because only the operator knows which copy is needed.
fn of_duplicate(state: &ClusterState, duplicate: &Duplicate) -> Option<Problem> {
    let (first, name) = duplicate.copies.first()?;
    let copies = duplicate.copies.iter();
    let places = copies.map(|(node, _)| state.node_name(*node));
    let (places, first) = (abbreviate(places, " and "), state.node_name(*first));
    let exists = |noun: &str| format!("{noun} {name} exists with different data on {places}");
    let remove = format!("`arpanet2 docker NODE rm -f {name}`");
    let refusal = "The cluster endpoint can refuse its containers.";
    let (message, detail, hint) = match duplicate.kind {
        DuplicateKind::Data => (
            exists("container"),
            format!("Clients reach only the one on {first}. After a rejoin, the other one has the earlier data."),
            format!("compare their data, and remove the container that you do not need, which keeps its volumes: {remove}"),
        ),
        DuplicateKind::Volume => (
            exists("volume"),
            refusal.to_owned(),
            format!("compare the copies, and delete all but one, after their containers: `arpanet2 docker NODE volume rm {name}`"),
        ),
        DuplicateKind::Path => (
            exists("path"),
            refusal.to_owned(),
            "compare the copies, and rename all but one on their hosts, after removing their containers".to_owned(),
        ),
        _ => (
            format!("container {name} exists on {places}"),
            "The cluster endpoint refuses this name.".to_owned(),
            format!("remove or rename all but one: {remove}"),
        ),
    };
    let subjects = duplicate
        .copies
        .iter()
        .map(|(node, name)| match duplicate.kind {
            DuplicateKind::Volume | DuplicateKind::Path => Subject::new("node", node),
            _ => Subject::container(*node, name),
        });
    let level = if duplicate.kind == DuplicateKind::Name {
        Warning
    } else {
        Failure
    };
    let problem = Problem::new(ProblemKind::Duplicate, level, message, hint);
    Some(problem.detail(detail).about(subjects))
}

pub(super) fn of_stuck_removals(state: &ClusterState) -> Vec<Problem> {
    let describe = |removal: &StuckRemoval| {
        let (object, node) = (&removal.object, state.node_name(removal.node));
        let message = format!("{node} cannot remove {object}, which is no longer needed there");
        let hint = format!("correct the cause on {node}, which then removes it by itself");
        Problem::new(ProblemKind::RemovalStuck, Warning, message, hint)
            .detail(format!("Its engine reports: {}", removal.reason))
            .about([Subject::new("node", removal.node)])
    };
    let removals = state.applications.stuck_removals.iter();
    removals.map(describe).collect()
}

/// The services of discovery and those of the engines can have the same containers.
pub(super) fn of_services(state: &ClusterState) -> Vec<Problem> {
    let listed = state.status.services.iter();
    let mut problems = Vec::from_iter(listed.flat_map(|service| of_instances(state, service)));
    let is_service = |subject: &Subject| subject.kind == "service";
    // A failed container of a project can also be an instance in DNS. Only the problem of its project's service stays, which has the cause.
    let of_projects = state
        .applications
        .services
        .iter()
        .filter(|service| service.project.is_some());
    let failed = of_projects
        .flat_map(|service| &service.containers)
        .filter(|own| own.state.is_failure());
    let failed = BTreeSet::from_iter(failed.map(|own| Subject::container(own.node, &own.name)));
    problems.retain(|problem| match &problem.subjects[..] {
        [first, containers @ ..] if is_service(first) && !containers.is_empty() => {
            !containers.iter().all(|own| failed.contains(own))
        }
        _ => true,
    });
    let of_services = problems
        .iter()
        .filter(|problem| problem.subjects.first().is_some_and(is_service));
    let reported = BTreeSet::from_iter(of_services.flat_map(|problem| problem.subjects.clone()));
    for service in &state.applications.services {
        let containers = service.containers.iter();
        let failed = Vec::from_iter(containers.filter(|container| container.state.is_failure()));
        let is_new = |container: &&Replica| {
            service.project.is_some()
                || !reported.contains(&Subject::container(container.node, &container.name))
        };
        if failed.iter().any(is_new) {
            problems.push(of_application(state, service, &failed));
        }
        problems.extend(of_deploy(state, service));
        problems.extend(revisions::of_outdated(state, service));
        problems.extend(revisions::of_failed_deploy(service));
        problems.extend(revisions::of_overruled(state, service));
        problems.extend(
            revisions::of_copy_failure(service)
                .or_else(|| revisions::of_file_sources(state, service)),
        );
    }
    problems
}

/// Whether a run of Compose has ended before it has started a container of the service.
fn is_interrupted(service: &ApplicationService) -> bool {
    let mut causes = service.containers.iter().map(|container| container.cause);
    !service.is_applied
        && service.project.is_some()
        && causes.any(|cause| cause == Some(Cause::Interrupted))
}

fn of_deploy(state: &ClusterState, service: &ApplicationService) -> Option<Problem> {
    let deploy = service
        .deploy
        .filter(|deploy| deploy.state == DeployState::Stuck)?;
    let (name, replaced, total) = (&service.name, deploy.replaced, deploy.total);
    let causes = service.containers.iter().filter_map(|container| {
        let reason = container
            .reason
            .as_ref()
            .filter(|_| !container.state.is_expected())?;
        Some(format!("{} {reason}", describe_container(state, container)))
    });
    let stuck = format!("the deploy of {name} is stuck after {replaced} of {total} replicas");
    let (message, hint) = match deploy.kind {
        DeployKind::Deploy if service.is_applied => (
            stuck,
            "apply the service again, with the new version or the earlier one",
        ),
        DeployKind::Deploy if is_interrupted(service) => (
            format!("{stuck}, because its `up` was interrupted or has failed"),
            "run `docker --context arpanet2 compose up -d` again, or `arpanet2 rollback` with the service to keep the earlier version; after `docker compose create`, run `docker --context arpanet2 compose start`",
        ),
        DeployKind::Deploy => (
            stuck,
            "unless `docker compose up` still waits for a dependency, run it again, with the new version or the earlier one",
        ),
        kind => {
            let mut earlier = service
                .containers
                .iter()
                .filter(|container| container.state != ServingState::Standby);
            let hint = match earlier.all(|container| state.is_up(container.node)) {
                true => "bring its new node back; `arpanet2 forget` of that node undoes the move",
                false => {
                    "bring its earlier node back; `arpanet2 forget` of that node gives up its data"
                }
            };
            (
                format!("the {kind} of {name} waits for an unreachable node"),
                hint,
            )
        }
    };
    let level = if service.running == 0 && deploy.kind == DeployKind::Move {
        Failure
    } else {
        Warning
    };
    let causes = Some(abbreviate(causes, "; ")).filter(|text| !text.is_empty());
    let problem = Problem::new(ProblemKind::DeployStuck, level, message, hint)
        .detail(causes.map(|text| format!("{text}.")));
    Some(problem.about([Subject::new("service", name)]))
}

/// Whether a service of a project has the problem that it is down. That problem also reports the data for which it waits.
pub(super) fn is_down(service: &ApplicationService) -> bool {
    let mut states = service.containers.iter().map(|container| container.state);
    service.project.is_some() && service.running == 0 && states.any(ServingState::is_failure)
}

/// Returns the group of a service, if one of its members runs.
fn running_group<'a>(state: &ClusterState, service: &'a ApplicationService) -> Option<&'a str> {
    let runs_member = |other: &ApplicationService| {
        other.running > 0 && (&other.project, &other.group) == (&service.project, &service.group)
    };
    let group = service.group.as_deref()?;
    state
        .applications
        .services
        .iter()
        .any(runs_member)
        .then_some(group)
}

fn of_application(
    state: &ClusterState,
    service: &ApplicationService,
    failed: &[&Replica],
) -> Problem {
    let ApplicationService {
        name,
        running,
        expected,
        ..
    } = service;
    let has = |wanted| failed.iter().any(|container| container.state == wanted);
    let (kind, level) = match running {
        0 => (ProblemKind::ServicesUnavailable, Failure),
        _ if has(ServingState::Failing) => (ProblemKind::ChecksFailing, Warning),
        _ => (ProblemKind::ContainersDown, Warning),
    };
    let message = match running {
        0 => format!("service {name} is down"),
        _ => format!("service {name} runs {running} of {expected} containers"),
    };
    let causes = failed.iter().map(|container| {
        let reason = container
            .reason
            .clone()
            .unwrap_or_else(|| format!("is {}", container.state));
        match container.cause {
            Some(Cause::Missing) => format!("{} {reason}", container.name),
            _ => format!("{} {reason}", describe_container(state, container)),
        }
    });
    let (mut hints, deploy) = (
        Vec::new(),
        if service.is_applied {
            "apply"
        } else {
            "docker --context arpanet2 compose up -d"
        },
    );
    if let Some(first) = failed
        .iter()
        .find(|container| container.state != ServingState::Lost)
    {
        let (docker, name) = ("docker --context arpanet2", &first.name);
        hints.push(match first.cause {
            Some(Cause::Paused) => format!("resume it with `{docker} unpause {name}`"),
            Some(Cause::Disconnected) if service.is_applied => format!("remove it with `{docker} rm -f {name}`, and apply the service again"),
            Some(Cause::Disconnected) => "create it again, as `docker compose up` does".to_owned(),
            Some(Cause::StoppedOutside) => format!("start it with `{docker} start {name}`, or confirm the stop with `{docker} stop {name}`"),
            Some(Cause::Interrupted) if is_interrupted(service) => "its `up` was interrupted, or was to create it only; run `docker --context arpanet2 compose up -d`".to_owned(),
            Some(Cause::NotSpread) => format!("correct the cause, and run `{deploy}` again; the label arpanet.node can exclude that node"),
            Some(Cause::EarlierCrash) => format!("`arpanet2 logs {} --failed` shows its log from before it was moved; correct the cause and start the container, or stop it", service.name),
            Some(Cause::Unhealthy) => format!("`arpanet2 ps --cluster` shows the result of its check, and `{docker} logs {name}` its log"),
            _ if first.last_exit.is_some_and(|exit| exit.out_of_memory) => "raise its memory limit, or free memory on its host".to_owned(),
            _ => format!("`{docker} logs {name}` and `inspect` show the cause; correct it and start the container, or stop it"),
        });
    }
    if let Some(Replica { name, .. }) = failed
        .iter()
        .find(|container| container.cause == Some(Cause::Missing))
    {
        let creation = match service.is_applied {
            true => {
                "apply the service again; the cluster does that itself only if the replica had no data, and needs a majority of the nodes"
            }
            false => "`docker --context arpanet2 compose up -d` creates it again",
        };
        hints.push(format!(
            "{creation}; `docker --context arpanet2 rm {name}` gives it up"
        ));
    }
    let lost = failed.iter().filter(|container| {
        container.state == ServingState::Lost && container.cause != Some(Cause::Missing)
    });
    let (vanished, unreachable): (Vec<&Replica>, Vec<_>) = lost
        .copied()
        .partition(|container| matches!(container.cause, Some(Cause::Vanished | Cause::GivenUp)));
    let backups = state
        .backups
        .services
        .iter()
        .find(|own| own.name == service.name);
    // The other members of a group have its data, so a restore is only the last resort.
    let is_given_up = vanished
        .iter()
        .any(|container| container.cause == Some(Cause::GivenUp));
    let group = running_group(state, service).filter(|_| is_given_up);
    if let Some(group) = group {
        let creation = if service.group_replace && service.has_missed_version {
            format!("it has missed a change of its version, so then run `{deploy}`")
        } else if service.group_replace {
            "the cluster creates it there as soon as the other members are ready, and have their leader or a majority".to_owned()
        } else {
            format!(
                "to create it there without its data, run `arpanet2 backups decline {name}` and `{deploy}`"
            )
        };
        hints.push(format!(
            "it needs a host without a member of the group {group}; if there is none, run `arpanet2 add-host`; {creation}"
        ));
    } else if let Some(hint) = super::backups::restore_hint(state, name) {
        hints.push(hint);
    } else if backups.is_some_and(|own| !own.backups.is_empty() && !vanished.is_empty()) {
        hints.push(format!("`{deploy}` creates it again; if its data is not restored yet, then run `arpanet2 backups restore {name}`"));
    } else if let Some(Replica { name, .. }) = vanished.first() {
        let creation = match service.project {
            Some(_) if service.is_applied => "apply the service again, stop the container",
            Some(_) => "create it again with `docker --context arpanet2 compose create`",
            None => "create it again",
        };
        hints.push(format!(
            "{creation}, restore its lost volumes with `arpanet2 volume import --replace`, and start it; \
             or `docker --context arpanet2 rm {name}` gives it up"
        ));
    }
    if unreachable
        .iter()
        .any(|container| container.cause != Some(Cause::AwaitsFailover))
    {
        hints.push(format!(
            "bring the node and its engine back; `{deploy}` replaces only containers without data"
        ));
    } else if !unreachable.is_empty() {
        hints.push(
            "bring the node back, or wait; `arpanet2 failover` shows the grace period, which counts five times after a shutdown, or a restart of the deputy".to_owned(),
        );
    }
    let existing = failed
        .iter()
        .filter(|container| container.cause != Some(Cause::Missing));
    let containers = existing.map(|container| Subject::container(container.node, &container.name));
    let mut detail = format!("{}.", abbreviate(causes, "; "));
    if is_down(service)
        && group.is_none()
        && let Some(wait) = super::backups::describe_wait(state, name)
    {
        detail = format!("{detail} {wait}.");
    }
    let problem = Problem::new(kind, level, message, hints.join("; ")).detail(detail);
    problem
        .about([Subject::new("service", name)])
        .about(containers)
}

fn is_failing(instance: &ListedInstance) -> bool {
    instance.health == Health::Critical && instance.reason.as_deref() != Some(DRAINED_REASON)
}

/// The id of a container's instance is `NODE:CONTAINER:IP`.
fn container_of(instance: &ListedInstance) -> Option<Subject> {
    match Vec::from_iter(instance.id.as_str().split(':'))[..] {
        [_, name, ip] if ip.parse() == Ok(instance.ip) => {
            Some(Subject::container(instance.node, name))
        }
        _ => None,
    }
}

fn of_instances(state: &ClusterState, service: &ListedService) -> Vec<Problem> {
    let (name, instances) = (&service.name, &service.instances);
    let is_available = instances
        .iter()
        .any(|instance| matches!(instance.health, Health::Passing | Health::Starting));
    let kind = if is_available {
        ProblemKind::ChecksFailing
    } else {
        ProblemKind::ServicesUnavailable
    };
    let failing = Vec::from_iter(instances.iter().filter(|instance| is_failing(instance)));
    let subject = Subject::new("service", name);
    if !failing.is_empty() && failing.iter().copied().all(is_engine) {
        let has_no_other_problem = |instance: &&&ListedInstance| {
            let fault = state.applications.engine_faults.get(&instance.node);
            fault.is_none_or(|fault| *fault == EngineFault::Stopped)
        };
        let problems = failing.iter().filter(has_no_other_problem).map(|instance| {
            let message = format!(
                "the Docker engine of {} does not respond",
                state.describe(instance.node)
            );
            let detail = "The states of its containers can be outdated.".to_owned();
            let problem = Problem::new(kind, Failure, message, START_HINT).detail(detail);
            problem
                .about(nodes::with_containers(state, instance.node))
                .about([subject.clone()])
        });
        problems.collect()
    } else if !is_available {
        let remedies =
            BTreeSet::from_iter(instances.iter().map(|instance| match instance.health {
                Health::Suspended => (
                    "unreachable",
                    "bring its node back, or start an instance on another node",
                ),
                _ if is_failing(instance) => (
                    "failing",
                    "read the check results and logs of its containers",
                ),
                _ => ("drained", "undrain its node, or start another instance"),
            }));
        let (reasons, hints): (Vec<_>, Vec<_>) = remedies.into_iter().unzip();
        let detail = match instances.len() {
            1 => format!("Its only instance is {}.", reasons.concat()),
            count => format!("All {count} instances are {}.", reasons.join(" or ")),
        };
        let message = format!("service {name} has no instance in DNS");
        let problem = Problem::new(kind, Failure, message, hints.join("; ")).detail(detail);
        vec![
            problem
                .about([subject])
                .about(instances.iter().filter_map(container_of)),
        ]
    } else if !failing.is_empty() {
        let message = format!(
            "service {name} has failing instances: {} of {}",
            failing.len(),
            instances.len()
        );
        let hint =
            format!("`arpanet2 services {name}` shows their nodes, where it also shows the reason");
        let problem = Problem::new(kind, Warning, message, hint).about([subject]);
        vec![problem.about(failing.into_iter().filter_map(container_of))]
    } else {
        Vec::new()
    }
}
