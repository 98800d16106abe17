//! The state of the cluster for which the agent sends no events.

use std::collections::BTreeMap;

use arpanet_client::https::UrlStatus;
use arpanet_client::problems::{Problem, ProblemKind};
use arpanet_client::{ListedIngress, ListedNetwork, NodeClient, NodeSummary, StackInfo};
use arpanet_core::backup::ServiceBackups;
use arpanet_core::cluster::NodeStatus;
use arpanet_core::job::JobStatus;
use arpanet_core::leadership::Group;
use arpanet_core::overlay::RelayedPath;
use arpanet_core::{NodeAddr, Result};
use serde::Serialize;

use crate::container::{shorten_cause, shorten_check_result};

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
    jobs: Vec<JobStatus>,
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
        service.backups = Vec::from_iter(service.latest().or(service.backups.first()).cloned());
        Self { service, count }
    }
}

impl Details {
    pub(crate) async fn fetch(agent: &NodeClient) -> Result<Self> {
        let (status, nodes, networks, ingress, https, backups, jobs, problems) = tokio::join!(
            agent.status(),
            agent.nodes(),
            agent.networks(),
            agent.ingress(),
            agent.https(),
            async { agent.backups().list().await },
            async { agent.deployments().jobs().await },
            agent.problems(true),
        );
        let (status, mut problems) = (status?, problems?);
        for problem in &mut problems {
            match (problem.kind, &mut problem.detail) {
                (ProblemKind::Container, Some(detail)) => shorten_check_result(detail),
                (ProblemKind::DeployFailed, Some(detail)) => shorten_cause(detail),
                _ => {}
            }
        }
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
            // A node without Docker, or without the Cargo feature `backups`, refuses these requests.
            backups: Vec::from_iter(
                (backups.unwrap_or_default().services.into_iter()).map(BackupSummary::from),
            ),
            jobs: jobs.unwrap_or_default(),
            urls: https?.urls,
            problems,
        })
    }
}
