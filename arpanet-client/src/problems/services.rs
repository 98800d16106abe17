//! The problems of services, of their public ports and of their data.

use std::collections::BTreeSet;

use arpanet_core::application::{
    ApplicationService, DuplicateKind, ServiceContainer, ServingState,
};
use arpanet_core::discovery::Health;
use arpanet_core::ingress::{IngressStatus, InstanceState};

use super::ProblemLevel::{Failure, Warning};
use super::{ClusterState, Problem, ProblemKind, Subject, abbreviate, nodes};
use crate::{DRAINED_REASON, ListedInstance, ListedService};

pub(super) fn of_duplicates(state: &ClusterState) -> Vec<Problem> {
    let problems = state.applications.duplicates.iter().filter_map(|duplicate| {
        let ((first, name), (last, last_name)) = (duplicate.copies.first()?, duplicate.copies.last()?);
        let places = abbreviate(duplicate.copies.iter().map(|it| state.node_name(it.0)), " and ");
        let (first, last) = (state.node_name(*first), state.node_name(*last));
        let remove = format!("`arpanet2 docker {last} rm -f {last_name}`");
        let (level, message, detail, hint) = match duplicate.kind {
            DuplicateKind::Data => (
                Failure,
                format!("container {name} exists with different data on {places}"),
                format!("Clients reach only the one on {first}."),
                format!("remove the container that you do not need, which keeps its volumes, as in {remove}"),
            ),
            DuplicateKind::Volume => (
                Failure,
                format!("volume {name} exists with different data on {places}"),
                "The cluster endpoint creates no container with it.".to_owned(),
                format!("save what you need, and remove all copies but one, after their containers: `arpanet2 docker NODE volume rm {name}`"),
            ),
            _ => (
                Warning,
                format!("container {name} exists on {places}"),
                "The cluster endpoint refuses this name.".to_owned(),
                format!("remove or rename all but one, as in {remove}"),
            ),
        };
        let subjects = duplicate.copies.iter().map(|(node, name)| match duplicate.kind {
            DuplicateKind::Volume => Subject::new("node", node),
            _ => Subject::container(*node, name),
        });
        Some(Problem::new(ProblemKind::Duplicate, level, message, hint).detail(detail).about(subjects))
    });
    problems.collect()
}

/// The services of discovery and those of the engines can have the same containers.
pub(super) fn of_services(state: &ClusterState) -> Vec<Problem> {
    let listed = state.details.status.services.iter();
    let mut problems = Vec::from_iter(listed.flat_map(|service| of_instances(state, service)));
    let of_services = problems
        .iter()
        .filter(|it| it.subjects.first().is_some_and(|it| it.kind == "service"));
    let reported = BTreeSet::from_iter(of_services.flat_map(|it| it.subjects.clone()));
    for service in &state.applications.services {
        let failed = Vec::from_iter(service.containers.iter().filter(|it| it.state.is_failure()));
        let is_new = |it: &&ServiceContainer| {
            service.project.is_some() || !reported.contains(&Subject::container(it.node, &it.name))
        };
        if failed.iter().any(is_new) {
            problems.push(of_application(state, service, &failed));
        }
    }
    problems
}

fn of_application(
    state: &ClusterState,
    service: &ApplicationService,
    failed: &[&ServiceContainer],
) -> Problem {
    let ApplicationService {
        name,
        running,
        expected,
        ..
    } = service;
    let has = |wanted| failed.iter().any(|it| it.state == wanted);
    let (kind, level) = match running {
        0 => (ProblemKind::ServicesUnavailable, Failure),
        _ if has(ServingState::Failing) => (ProblemKind::ChecksFailing, Warning),
        _ => (ProblemKind::ContainersDown, Warning),
    };
    let message = match running {
        0 => format!("service {name} is down"),
        _ => format!("service {name} runs {running} of {expected} containers"),
    };
    let causes = failed.iter().map(|it| {
        let reason = it
            .reason
            .clone()
            .unwrap_or_else(|| format!("is {}", it.state));
        format!("{} on {} {reason}", it.name, state.node_name(it.node))
    });
    let mut hints = Vec::new();
    if let Some(first) = failed.iter().find(|it| it.state != ServingState::Lost) {
        hints.push(format!(
            "read the log with `docker --context arpanet2 logs {}`, and correct the cause, or remove the container",
            first.name
        ));
    }
    if has(ServingState::Lost) {
        hints.push("bring the node and its engine back, or replace containers without data by `docker compose up`".to_owned());
    }
    let containers = failed
        .iter()
        .map(|it| Subject::container(it.node, &it.name));
    let problem = Problem::new(kind, level, message, hints.join("; "))
        .detail(format!("{}.", abbreviate(causes, "; ")));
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
        .any(|it| matches!(it.health, Health::Passing | Health::Starting));
    let kind = if is_available {
        ProblemKind::ChecksFailing
    } else {
        ProblemKind::ServicesUnavailable
    };
    let failing = Vec::from_iter(instances.iter().filter(|it| is_failing(it)));
    let subject = Subject::new("service", name);
    let is_engine = |it: &&ListedInstance| it.id.as_str() == format!("{}:docker", it.node);
    if !failing.is_empty() && failing.iter().all(is_engine) {
        let hint = "on its host, `systemctl status docker` shows its state, and `systemctl start docker` starts it";
        let problems = failing.iter().map(|instance| {
            let message = format!(
                "the Docker engine of {} does not respond",
                state.describe(instance.node)
            );
            let detail = "The states of its containers can be outdated.".to_owned();
            let problem = Problem::new(kind, Failure, message, hint).detail(detail);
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

pub(super) fn of_ingress(state: &ClusterState) -> Option<Problem> {
    let is_served = |port: &IngressStatus| {
        let mut states = port.instances.iter().map(|instance| instance.state);
        states.any(|it| matches!(it, InstanceState::Passing | InstanceState::Starting))
    };
    let ports = state.ingress.iter().filter(|port| !is_served(port));
    let ports = Vec::from_iter(ports.map(|port| port.port.to_string()));
    let message = format!(
        "ingress has no healthy instance for {}",
        abbreviate(ports.clone(), ", ")
    );
    let hint = "its clients are refused until an instance is healthy; `arpanet2 ingress` shows the state of each";
    let problem = Problem::new(ProblemKind::IngressUnavailable, Failure, message, hint);
    (!ports.is_empty()).then(|| problem.about(ports.iter().map(|port| Subject::new("port", port))))
}
