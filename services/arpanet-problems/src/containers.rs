//! The problems of single containers, networks and ports. They do not degrade a cluster.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_client::DRAINED_REASON;
use arpanet_core::conventions::PROXY_SERVICE;
use arpanet_core::health::ContainerHealth;
use arpanet_core::runtime::{ContainerState, EngineHealth};

use super::ProblemLevel::Warning;
use super::{ClusterState, Problem, ProblemKind, Subject, abbreviate, projects};

/// The exit codes after success, SIGKILL and SIGTERM. `docker stop` causes one of them.
const ORDINARY_EXIT_CODES: [i32; 3] = [0, 137, 143];

/// Skips the failures that one of the `known` problems reports for the container's service.
pub(super) fn of_containers(state: &ClusterState, known: &[Problem]) -> Vec<Problem> {
    use ProblemKind::{ChecksFailing, ServicesUnavailable};
    let failures = known
        .iter()
        .filter(|it| matches!(it.kind, ChecksFailing | ServicesUnavailable));
    let reported = BTreeSet::from_iter(failures.flat_map(|it| &it.subjects));
    let of_services = state
        .applications
        .services
        .iter()
        .flat_map(|it| &it.containers);
    let of_services = BTreeSet::from_iter(of_services.map(|it| (it.node, it.name.as_str())));
    let conflicts = state.ingress.iter().flat_map(|port| &port.problems);
    let mut problems = Vec::new();
    for (node, container) in &state.containers {
        let name = &container.name;
        let mut add = |event: &str, detail: Option<&String>, hint: &str| {
            if state.is_current(*node) {
                let message = format!("container {name} on {} {event}", state.node_name(*node));
                let problem = Problem::new(ProblemKind::Container, Warning, message, hint);
                problems.push(
                    problem
                        .detail(detail.cloned())
                        .about([Subject::container(*node, name.as_str())]),
                );
            }
        };
        let is_running = container.state == ContainerState::Running;
        // Its ingress ports have their own problems.
        for detail in container.problems.iter().filter(|_| is_running) {
            if !conflicts
                .clone()
                .any(|conflict| detail.starts_with(&conflict.message))
            {
                add(
                    "has an invalid setting",
                    Some(detail),
                    "correct its labels or options, and create it again",
                );
            }
        }
        let is_reported = match is_running {
            true => reported.contains(&Subject::container(*node, name.as_str())),
            false => of_services.contains(&(*node, name.as_str())),
        };
        if is_reported {
            continue;
        }
        let failure = container.failure.as_ref();
        let hint = || {
            format!(
                "read its log, and correct the cause; `arpanet2 rm -f --node {node} {name}` removes it"
            )
        };
        let crash_loops = state.applications.crash_loops.get(node);
        let is_looping = crash_loops.is_some_and(|names| names.contains(name.as_str()));
        match (container.state, state.health.get(&(*node, name.clone()))) {
            (ContainerState::Running, _) if is_looping => add("restarts repeatedly", None, &hint()),
            // An invalid check counts as failing, and is reported as a setting.
            (ContainerState::Running, Some(ContainerHealth::Failing { why }))
                if why != DRAINED_REASON
                    && container.health != Some(EngineHealth::Paused)
                    && !container
                        .problems
                        .iter()
                        .any(|problem| why.contains(problem)) =>
            {
                add(
                    "fails its health check",
                    Some(why),
                    "read its log; it gets traffic again when the check passes",
                );
            }
            (ContainerState::Exited { code }, _)
                if failure.is_some() || !ORDINARY_EXIT_CODES.contains(&code) =>
            {
                add(&format!("has exited with code {code}"), failure, &hint());
            }
            (ContainerState::Created, _) if failure.is_some() => {
                add("has not started", failure, &hint())
            }
            _ => {}
        }
    }
    problems
}

/// Returns one problem for each reason and project.
pub(super) fn of_failover(state: &ClusterState) -> Vec<Problem> {
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    let obstacles = state.applications.failover_obstacles.iter();
    // The cluster requests the failover of its proxy itself, also where it is too small for that.
    let mut services = state.applications.services.iter();
    let proxy = services.find(|service| service.name == PROXY_SERVICE);
    let proxy = proxy.filter(|_| state.status.all_nodes().count() < 3);
    for obstacle in obstacles.filter(|it| !it.has_backups) {
        let mut replicas = proxy.iter().flat_map(|service| &service.containers);
        if replicas.any(|replica| replica.name == obstacle.container) {
            continue;
        }
        let project = projects::of_container(state, obstacle.node, &obstacle.container);
        by_reason
            .entry((&obstacle.reason, obstacle.hint.as_deref(), project))
            .or_default()
            .push(obstacle);
    }
    let problems = by_reason.into_iter().map(|((reason, hint, _), all)| {
        let names = abbreviate(all.iter().map(|it| it.container.clone()), ", ");
        let reason = match reason.strip_prefix("it ") {
            Some(rest) if all.len() > 1 => format!("each {rest}"),
            _ => reason.clone(),
        };
        let message = format!("{names} cannot fail over, because {reason}");
        let hint = hint
            .unwrap_or("remove the cause, or accept it with the label `arpanet.failover=false`");
        let subjects = all
            .iter()
            .map(|it| Subject::container(it.node, &it.container));
        Problem::new(ProblemKind::Failover, Warning, message, hint).about(subjects)
    });
    problems.collect()
}

pub(super) fn of_groups(state: &ClusterState) -> Vec<Problem> {
    let problems = state.applications.crowded_groups.iter().map(|crowded| {
        let (group, node) = (&crowded.group, state.node_name(crowded.node));
        let names = abbreviate(crowded.containers.iter().cloned(), " and ");
        let message = format!("{names} of the group {group} share {node}");
        let hint = "`arpanet2 move CONTAINER --volumes` takes one to a node without a member, if there is one";
        let subjects = (crowded.containers.iter()).map(|name| Subject::container(crowded.node, name));
        Problem::new(ProblemKind::Placement, Warning, message, hint).about(subjects)
    });
    problems.collect()
}

pub(super) fn of_conflicts(state: &ClusterState) -> Vec<Problem> {
    let mut problems = Vec::new();
    for network in &state.networks {
        for conflict in &network.problems {
            let message = format!("network {} does not work on all nodes", network.name);
            let problem = Problem::new(ProblemKind::Conflict, Warning, message, &conflict.hint);
            problems.push(
                problem
                    .detail(conflict.message.clone())
                    .about([Subject::new("network", &network.name)]),
            );
        }
    }
    // A problem of a host can affect hundreds of ports.
    let mut conflicts = BTreeMap::new();
    for port in &state.ingress {
        for conflict in &port.problems {
            let entry = conflicts.entry((
                conflict.node,
                &conflict.hint,
                projects::project_of(&port.service),
            ));
            entry
                .or_insert((&conflict.message, Vec::new()))
                .1
                .push(port);
        }
    }
    for ((node, hint, _), (detail, mut ports)) in conflicts {
        ports.dedup_by_key(|port| port.port);
        let names = abbreviate(ports.iter().map(|port| port.port.to_string()), ", ");
        let kind = match ports.iter().all(|port| port.home.is_some()) {
            true => "the published port",
            false => "ingress for",
        };
        let message = format!("{kind} {names} has a conflict on {}", state.node_name(node));
        let instances = ports.iter().flat_map(|port| &port.instances);
        let containers = BTreeSet::from_iter(
            instances.map(|it| Subject::container(it.node, it.container.as_str())),
        );
        let problem =
            Problem::new(ProblemKind::Conflict, Warning, message, hint).detail(detail.clone());
        problems.push(
            problem
                .about(ports.iter().map(|it| Subject::new("port", it.port)))
                .about(containers),
        );
    }
    problems
}
