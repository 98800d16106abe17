//! The conditions under which a cluster is degraded.

use arpanet_client::{DRAINED_REASON, ListedInstance, ListedService, NodeClient, StatusDetails};
use arpanet_core::Result;
use arpanet_core::cluster::MembershipProblemKind;
use arpanet_core::discovery::{Health, MemberState};
use itertools::Itertools;
use serde::Serialize;

/// A message names at most this number of nodes or services.
const MAX_NAMES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProblemKind {
    Removed,
    NodesDown,
    NodesStopped,
    NodesDisconnected,
    CatalogStale,
    ServicesUnavailable,
    ChecksFailing,
}

/// A reason why the cluster is degraded.
#[derive(Debug, Serialize)]
pub(crate) struct Problem {
    pub(crate) kind: ProblemKind,
    pub(crate) message: String,
    pub(crate) hint: &'static str,
}

/// Requests the status, and finds its problems. A removed node has only that problem, because it cannot see the cluster.
pub(crate) async fn fetch(client: &NodeClient) -> Result<(StatusDetails, Vec<Problem>)> {
    let details = client.status_details().await?;
    // Agents of earlier versions lack the route.
    let membership = client.membership_problems().await.unwrap_or_default();
    let is_removed = membership
        .iter()
        .any(|problem| problem.kind == MembershipProblemKind::Removed);
    let problems = match is_removed {
        true => vec![Problem {
            kind: ProblemKind::Removed,
            message: "this node was removed, so it lists the others as down".to_owned(),
            hint: "arpanet2 doctor names the command that joins it again",
        }],
        false => find(&details),
    };
    Ok((details, problems))
}

/// Returns at most one problem of each kind.
pub(super) fn find(details: &StatusDetails) -> Vec<Problem> {
    let status = &details.status;
    let describe = |node: &arpanet_client::ListedNode| format!("{} ({})", node.address, node.name);
    let members = status.nodes.iter();
    let down = members
        .clone()
        .filter(|node| node.state == MemberState::Down);
    let disconnected = members.filter(|node| details.disconnected_nodes.contains(&node.address));
    let services = |is_affected: fn(&ListedService) -> bool| -> Vec<String> {
        let affected = status
            .services
            .iter()
            .filter(|service| is_affected(service));
        affected.map(|service| service.name.to_string()).collect()
    };
    let lists = [
        (
            ProblemKind::NodesDown,
            "nodes that are down",
            down.map(describe).collect(),
            "check their hosts, agents and firewalls; if a host is lost for good, a server can remove it with arpanet2 forget NODE",
        ),
        (
            ProblemKind::NodesStopped,
            "nodes that are stopped",
            details.stopped_nodes.iter().map(describe).collect(),
            "on their hosts, arpanet2 start resumes them, and arpanet2 reset removes them",
        ),
        (
            ProblemKind::NodesDisconnected,
            "nodes that are alive, but do not reply over the overlay",
            disconnected.map(describe).collect(),
            "run arpanet2 doctor on both hosts; if it finds nothing, a firewall between them may drop the port of the tunnel",
        ),
        (
            ProblemKind::ServicesUnavailable,
            "services without an instance in DNS",
            services(is_unavailable),
            "arpanet2 services NAME shows the health of each instance",
        ),
        (
            ProblemKind::ChecksFailing,
            "services with failing instances",
            services(|service| {
                !is_unavailable(service) && service.instances.iter().any(is_failing)
            }),
            "arpanet2 services NAME shows their nodes, where it also shows the reason",
        ),
    ];
    let problems = lists
        .into_iter()
        .filter(|(_, _, names, _)| !names.is_empty())
        .map(|(kind, subject, names, hint)| Problem {
            kind,
            message: format!("{subject}: {}", abbreviate(&names)),
            hint,
        });
    let stale = status.stale.then(|| Problem {
        kind: ProblemKind::CatalogStale,
        message: "the service catalog is unreachable, so the list of services can be outdated"
            .to_owned(),
        hint: "the advice in arpanet2 status names the cause",
    });
    problems.chain(stale).collect()
}

fn is_unavailable(service: &ListedService) -> bool {
    let mut instances = service.instances.iter();
    !instances.any(|instance| matches!(instance.health, Health::Passing | Health::Starting))
}

fn is_failing(instance: &ListedInstance) -> bool {
    instance.health == Health::Critical && instance.reason.as_deref() != Some(DRAINED_REASON)
}

fn abbreviate(names: &[String]) -> String {
    let listed = names.iter().take(MAX_NAMES).join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => listed,
        further => format!("{listed} and {further} more"),
    }
}
