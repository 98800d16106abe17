//! The problems of public ports.

use std::collections::BTreeMap;

use arpanet_core::ingress::{IngressStatus, InstanceState};

use super::ProblemLevel::Failure;
use super::{ClusterState, Problem, ProblemKind, Subject, abbreviate};

pub(super) fn of_ingress(state: &ClusterState) -> Vec<Problem> {
    let is_served = |port: &IngressStatus| {
        let mut states = port.instances.iter().map(|instance| instance.state);
        // A group without a leader has its own problem.
        states.any(|state| {
            matches!(
                state,
                InstanceState::Passing | InstanceState::Starting | InstanceState::Standby
            )
        })
    };
    // A published port has the problems of its service.
    let ports = state
        .ingress
        .iter()
        .filter(|port| port.home.is_none() && !is_served(port));
    Vec::from_iter(ports.map(|port| {
        let message = format!("ingress has no healthy instance for {}", port.port);
        let hint = "its clients are refused until an instance is healthy; `arpanet2 ingress` shows the state of each";
        let containers = (port.instances.iter())
            .map(|instance| Subject::container(instance.node, instance.container.as_str()));
        Problem::new(ProblemKind::IngressUnavailable, Failure, message, hint)
            .about([Subject::new("port", port.port)])
            .about(containers)
    }))
}

/// Reports the published ports of running containers whose home node is down or removed. No other node accepts these ports.
pub(super) fn of_home_nodes(state: &ClusterState) -> Vec<Problem> {
    let is_up = |node| state.is_up(node);
    let has_ingress = |port| {
        state
            .ingress
            .iter()
            .any(|other| other.home.is_none() && other.port == port)
    };
    let mut closed = BTreeMap::<_, Vec<_>>::new();
    for port in &state.ingress {
        if let Some(home) = port.home
            && !is_up(home)
            && !has_ingress(port.port)
            && port.instances.iter().any(|instance| is_up(instance.node))
        {
            closed.entry(home).or_default().push(port);
        }
    }
    let local = &state.status.node.name;
    Vec::from_iter(closed.into_iter().map(|(home, ports)| {
        let command = format!("`arpanet2 forget {} --home {local}`", state.node_name(home));
        let (cause, hint) = match state.node(home) {
            Some(_) => (
                format!("{} is down", state.describe(home)),
                format!(
                    "bring it back; if its host is lost for good, {command} opens them on this node"
                ),
            ),
            None => (
                format!("{home} was removed"),
                format!("{command} opens them on this node"),
            ),
        };
        let names = ports
            .iter()
            .map(|port| format!("{} of {}", port.port, port.service));
        let message = format!("published ports are closed, because their home node {cause}");
        Problem::new(ProblemKind::IngressUnavailable, Failure, message, hint)
            .detail(format!("The ports are {}.", abbreviate(names, ", ")))
            .about(ports.iter().map(|port| Subject::new("port", port.port)))
            .about([Subject::new("node", home)])
    }))
}
