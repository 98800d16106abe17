//! The rules by which a node finds the problems of its cluster. `status`, `doctor`, alerts, metrics and the web page show their result.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod alerts;
mod backups;
mod containers;
mod engines;
mod exits;
mod jobs;
mod leaders;
mod nodes;
mod ports;
mod projects;
mod revisions;
mod services;
mod urls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arpanet_client::alerts::Receiver;
use arpanet_client::https::HttpsStatus;
use arpanet_client::problems::{Problem, ProblemKind, ProblemLevel, Subject};
use arpanet_client::{ErrorReport, ListedNetwork, NodeLinks, Status};
use arpanet_core::application::{Applications, Replica};
use arpanet_core::backup::BackupsStatus;
use arpanet_core::cluster::{MembershipProblem, MembershipProblemKind, NodeStatus};
use arpanet_core::health::ContainerHealth;
use arpanet_core::ingress::IngressStatus;
use arpanet_core::job::JobStatus;
use arpanet_core::runtime::Container;
use arpanet_core::{ContainerName, NodeAddr};

/// A message lists at most this number of items.
const MAX_NAMES: usize = 5;

/// The state of a cluster, as one node knows it. The rules skip the parts that are empty.
#[derive(Debug)]
#[non_exhaustive]
pub struct ClusterState {
    /// The nodes, and the services of discovery.
    pub status: Status,
    /// The problems of this node's membership.
    pub membership: Vec<MembershipProblem>,
    /// The problems of this node's host.
    pub host: Vec<ErrorReport>,
    /// The links of other nodes.
    pub links: Vec<NodeLinks>,
    /// The live nodes with Docker that some node gives no containers, although they are not drained.
    pub unused_nodes: BTreeSet<NodeAddr>,
    /// The networks.
    pub networks: Vec<ListedNetwork>,
    /// The public ports.
    pub ingress: Vec<IngressStatus>,
    /// The services of all Docker engines.
    pub applications: Arc<Applications>,
    /// The URLs and their certificates.
    pub https: HttpsStatus,
    /// The backups of services.
    pub backups: BackupsStatus,
    /// The jobs of services.
    pub jobs: Vec<JobStatus>,
    /// The receivers of alerts.
    pub receivers: Vec<Receiver>,
    /// The containers of all nodes.
    pub containers: Vec<(NodeAddr, Container)>,
    /// The results of their checks.
    pub health: BTreeMap<(NodeAddr, ContainerName), ContainerHealth>,
}

impl From<Status> for ClusterState {
    fn from(status: Status) -> Self {
        Self {
            status,
            membership: Vec::new(),
            host: Vec::new(),
            links: Vec::new(),
            unused_nodes: BTreeSet::new(),
            networks: Vec::new(),
            ingress: Vec::new(),
            applications: Arc::default(),
            https: HttpsStatus::default(),
            backups: BackupsStatus::default(),
            jobs: Vec::new(),
            receivers: Vec::new(),
            containers: Vec::new(),
            health: BTreeMap::new(),
        }
    }
}

impl ClusterState {
    /// Returns failures, then warnings, then notes. Causes come before their effects.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = nodes::of_local_node(self);
        // A removed node cannot see the cluster.
        if self
            .membership
            .iter()
            .all(|it| it.kind != MembershipProblemKind::Removed)
        {
            problems.extend(nodes::of_members(self));
            problems.extend(nodes::of_links(self));
            problems.extend(nodes::of_relays(self));
            problems.extend(nodes::of_packet_loss(self));
            problems.extend(engines::of_faults(self));
            problems.extend(engines::of_unused_nodes(self));
            problems.extend(services::of_duplicates(self));
            problems.extend(services::of_stuck_removals(self));
            problems.extend(services::of_services(self));
            problems.extend(leaders::of_groups(self));
            problems.extend(exits::of_services(self));
            problems.extend(revisions::of_rollbacks(self));
            problems.extend(revisions::of_undone_deploys(self));
            problems.extend(ports::of_ingress(self));
            problems.extend(ports::of_home_nodes(self));
            problems.extend(urls::of_routes(self));
            problems.extend(urls::of_closed_ports(self));
            problems.extend(urls::of_server_errors(self));
            problems.extend(urls::of_certificates(self));
            problems.extend(backups::of_services(self));
            problems.extend(jobs::of_jobs(self));
            problems.extend(alerts::of_receivers(self));
            problems.extend(containers::of_containers(self, &problems));
            problems.extend(containers::of_conflicts(self));
            problems.extend(containers::of_failover(self));
            problems.extend(nodes::of_resources(self));
            problems.extend(engines::of_memory_limits(self));
            problems.extend(containers::of_groups(self));
            problems.extend(engines::of_local_projects(self));
        }
        projects::assign(self, &mut problems);
        problems.sort_by_key(|problem| (problem.level, !problem.degrades));
        problems
    }

    /// Returns the nodes that get no containers for a known reason, which has its own problem.
    #[must_use]
    pub fn unusable_nodes(&self) -> BTreeSet<NodeAddr> {
        let faulty = self.applications.engine_faults.keys();
        BTreeSet::from_iter(faulty.chain(&self.status.disconnected_nodes).copied())
    }

    fn node(&self, address: NodeAddr) -> Option<&NodeStatus> {
        self.status.all_nodes().find(|node| node.address == address)
    }

    fn node_name(&self, address: NodeAddr) -> String {
        self.node(address)
            .map_or_else(|| address.to_string(), |node| node.name.to_string())
    }

    fn describe(&self, address: NodeAddr) -> String {
        format!("{} ({address})", self.node_name(address))
    }

    fn is_up(&self, address: NodeAddr) -> bool {
        self.node(address).is_some_and(nodes::is_up)
    }

    /// Whether the state of a node's containers and its load are known.
    fn is_current(&self, address: NodeAddr) -> bool {
        self.is_up(address) && !self.status.disconnected_nodes.contains(&address)
    }
}

fn describe_container(state: &ClusterState, container: &Replica) -> String {
    format!("{} on {}", container.name, state.node_name(container.node))
}

fn abbreviate(names: impl IntoIterator<Item = String>, separator: &str) -> String {
    let names = Vec::from_iter(names);
    let listed = names[..names.len().min(MAX_NAMES)].join(separator);
    match names.len().saturating_sub(MAX_NAMES) {
        0 => listed,
        further => format!("{listed} and {further} more"),
    }
}
