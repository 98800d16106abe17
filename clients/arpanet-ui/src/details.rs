//! The state of the cluster for which the agent sends no events.

use std::collections::BTreeMap;

use arpanet_client::https::UrlStatus;
use arpanet_client::problems::{Problem, ProblemKind};
use arpanet_client::{ListedIngress, ListedNetwork, NodeClient, NodeSummary, StackInfo};
use arpanet_core::backup::ServiceBackups;
use arpanet_core::cluster::NodeStatus;
use arpanet_core::leadership::Group;
use arpanet_core::overlay::RelayedPath;
use arpanet_core::{NodeAddr, Result};
use serde::Serialize;

use crate::container::shorten_check_result;

#[derive(Debug, Serialize)]
pub(crate) struct Details {
    /// The node of the agent.
    node: NodeSummary,
    stack: StackInfo,
    nodes: Vec<NodeStatus>,
    stopped_nodes: Vec<NodeStatus>,
    disconnected_nodes: Vec<NodeAddr>,
    relayed_nodes: BTreeMap<NodeAddr, RelayedPath>,
    downtimes_s: BTreeMap<NodeAddr, u64>,
    groups: Vec<Group>,
    networks: Vec<ListedNetwork>,
    ingress: Vec<ListedIngress>,
    urls: Vec<UrlStatus>,
    backups: Vec<BackupSummary>,
    problems: Vec<Problem>,
}

/// The backups of a service, of which only the latest one is left.
#[derive(Debug, Serialize)]
struct BackupSummary {
    #[serde(flatten)]
    service: ServiceBackups,
    count: usize,
}

impl From<ServiceBackups> for BackupSummary {
    fn from(mut service: ServiceBackups) -> Self {
        let count = service.backups.len();
        service.backups.truncate(1);
        Self { service, count }
    }
}

impl Details {
    pub(crate) async fn fetch(agent: &NodeClient) -> Result<Self> {
        let (status, nodes, networks, ingress, https, backups, problems) = tokio::join!(
            agent.status(),
            agent.nodes(),
            agent.networks(),
            agent.ingress(),
            agent.https(),
            async { agent.backups().list().await },
            agent.problems(true),
        );
        let (status, mut problems) = (status?, problems?);
        let of_containers = problems
            .iter_mut()
            .filter(|it| it.kind == ProblemKind::Container);
        of_containers
            .flat_map(|it| &mut it.detail)
            .for_each(shorten_check_result);
        Ok(Self {
            node: status.node,
            stack: status.stack,
            nodes: nodes?,
            stopped_nodes: status.stopped_nodes,
            disconnected_nodes: status.disconnected_nodes,
            relayed_nodes: status.relayed_nodes,
            downtimes_s: status.downtimes_s,
            groups: status.groups,
            networks: networks?,
            ingress: ingress?,
            // A node without Docker, or without the Cargo feature `backups`, refuses the request.
            backups: Vec::from_iter(
                (backups.unwrap_or_default().services.into_iter()).map(BackupSummary::from),
            ),
            urls: https?.urls,
            problems,
        })
    }
}
