//! Ingress: the public ports of all containers, and what this node does for them.
//!
//! Each node publishes a record for each of its containers with public ports. All nodes derive the same table from these records.

mod local;
mod monitor;
mod published;
mod records;
mod table;

pub(super) use self::local::has_public_ports;
use self::published::{EnginePorts, PublishedTable};
pub(super) use self::records::IngressRecords;
use self::table::PortTable;
use super::ipam::effective_addresses;
use super::networks::requested_net;
use super::node_view::NodeView;
use super::{Cluster, NodeInner, NodeLabels};
use crate::ingress::{
    IngressPlan, IngressProblem, IngressStatus, InstanceState, LocalRecords, ServiceKey,
    accepting_addresses,
};
use crate::runtime::{Container, ContainerSpec, ContainerState};
use crate::{ContainerName, Error, ErrorKind, NodeAddr, Result, label};

/// Limits the ports with a problem in the status of a container. [`Cluster::ingress`] has all.
const MAX_CONTAINER_PROBLEMS: usize = 8;

/// This node's part of ingress.
#[derive(Debug, Default)]
pub(super) struct IngressState {
    /// The records of this node's containers.
    pub(super) local: LocalRecords,
    /// The copies that are stored with the membership.
    pub(super) stored: LocalRecords,
    /// The labels of this node. Its record with them arrives after the first reconciliation.
    pub(super) labels: NodeLabels,
    table: PortTable,
    published: PublishedTable,
    /// The published ports that the engine binds for its containers. `None` while these are unknown.
    engine_ports: Option<EnginePorts>,
    /// Problems of the host are not reported before this time.
    quiet_until: Option<tokio::time::Instant>,
}

impl IngressState {
    /// Returns the records for a node whose overlay cannot deliver connections.
    pub(super) fn failing_records(&self) -> LocalRecords {
        let mut records = self.local.clone();
        for record in records.values_mut() {
            record.state = InstanceState::Failing;
        }
        records
    }

    /// Describes the problems of this node's host and containers.
    pub(super) fn warnings(&self, node: NodeAddr) -> impl Iterator<Item = String> {
        let published = self.published.values().map(|it| &it.entry);
        let all = self.table.values().chain(published);
        let all = all.flat_map(|it| &it.status.problems);
        let own = all.filter(move |problem| problem.node == node);
        own.map(|problem| match &problem.container {
            Some(name) => format!("container {name}: {}", describe(problem)),
            None => describe(problem),
        })
    }
}

fn describe(problem: &IngressProblem) -> String {
    format!("{} ({})", problem.message, problem.hint)
}

impl NodeView {
    /// Rebuilds the table of ports, and returns the plan for this node's overlay.
    pub(super) fn plan_ingress(&mut self, node: NodeAddr, can_publish: bool) -> IngressPlan {
        let requests = Vec::from_iter(self.ingress_requests(node, &self.ingress.local));
        let tables = table::build(&requests, &self.records.ingress);
        (self.ingress.table, self.ingress.published) = tables;
        let mut plan = IngressPlan::default();
        let local = self.ingress.local.values();
        for record in local.filter(|it| !it.ports.is_empty()) {
            let ports = record.ports.keys().copied().collect();
            plan.local_instances.insert(record.ip, ports);
        }
        let addresses = accepting_addresses(&self.ingress.labels).unwrap_or_default();
        if !addresses.is_empty() && !self.ingress.table.is_empty() && !self.has_closed_ingress(node)
        {
            let is_connected = |node| self.is_connected(node);
            for (port, entry) in &self.ingress.table {
                plan.ports.insert(*port, entry.targets(node, is_connected));
            }
            plan.addresses = addresses;
        }
        if can_publish {
            self.plan_published(node, &mut plan);
        }
        plan
    }

    fn is_connected(&self, node: NodeAddr) -> bool {
        self.is_alive(node) && self.members[&node].reachable
    }
}

impl NodeInner {
    /// Fails unless a new container can get its public ports. Its networks must be resolved.
    pub(super) fn check_ingress(&self, spec: &ContainerSpec, name: &ContainerName) -> Result<()> {
        if spec.ingress.is_empty() {
            return Ok(());
        }
        self.require_ingress()?;
        if spec.nets.is_empty() {
            let message = "an ingress port requires a network";
            return Err(Error::new(ErrorKind::InvalidInput, message)
                .with_hint("add a network, such as 10.1.0.0/16"));
        }
        let service = ServiceKey {
            name: local::service_name(spec, name),
            networks: spec.nets.iter().map(requested_net).collect(),
            unit: None,
        };
        let view = self.view();
        for (index, port) in spec.ingress.iter().enumerate() {
            port.check_after(&spec.ingress[..index])?;
            if let Some(entry) = view.ingress.table.get(&port.public())
                && !entry.service.matches(&service)
            {
                return Err(entry.conflict(&service));
            }
        }
        Ok(())
    }

    fn require_ingress(&self) -> Result<()> {
        if self.overlay.capabilities().ingress && self.discovery.capabilities().records {
            return Ok(());
        }
        let message = format!("the backends of node {} have no ingress", self.addr);
        Err(Error::new(ErrorKind::Unsupported, message)
            .with_hint("remove the ingress ports, or use WireGuard or Weave with gossip"))
    }

    /// Describes why a running container does not receive all connections to its public ports.
    pub(super) fn ingress_problems(&self, container: &Container) -> Vec<String> {
        if !has_public_ports(&container.spec) || container.state != ContainerState::Running {
            return Vec::new();
        }
        let published = local::home_ports(&container.spec);
        if let Err(error) = self.require_ingress() {
            return vec![format!("{} has no effect: {error}", label::INGRESS)];
        }
        if effective_addresses(&container.spec).is_empty() && !container.spec.ingress.is_empty() {
            return vec![format!(
                "{} has no effect without an address in the cluster (start the container with --network NAME, or set {})",
                label::INGRESS,
                label::NET
            )];
        }
        let view = self.view();
        let ports = container.spec.ingress.iter();
        let entries = ports.filter_map(|port| view.ingress.table.get(&port.public()));
        let on_home = published.iter().flat_map(|all| {
            let keys = all.ports.iter().map(|port| (all.home, port.public()));
            keys.filter_map(|key| Some(&view.ingress.published.get(&key)?.entry))
        });
        let is_own = |problem: &&IngressProblem| {
            problem.node == self.addr && problem.container.as_ref() == Some(&container.name)
        };
        // A problem of the hosts can repeat on each node.
        let problems = entries.chain(on_home).filter_map(|entry| {
            let mut all = entry.status.problems.iter();
            all.clone()
                .find(is_own)
                .or_else(|| all.find(|it| it.container.is_none()))
        });
        problems
            .take(MAX_CONTAINER_PROBLEMS)
            .map(describe)
            .collect()
    }
}

impl Cluster {
    /// Returns the public ports of the whole cluster, sorted by number. The list is empty while this node is not in a cluster.
    ///
    /// [`Overlay::ingress_connections`](crate::Overlay::ingress_connections) counts their connections through this node.
    #[must_use]
    pub fn ingress(&self) -> Vec<IngressStatus> {
        let view = self.node.view();
        let entries = view.ingress.table.values();
        entries.map(|entry| entry.status.clone()).collect()
    }

    /// Returns the [published ports](crate::ingress::HomePorts) of the running containers of the whole cluster, sorted by home node and number.
    #[must_use]
    pub fn published_ports(&self) -> Vec<IngressStatus> {
        let view = self.node.view();
        let entries = view.ingress.published.values();
        entries.map(|it| it.entry.status.clone()).collect()
    }

    /// Waits until the overlay has the ports that [`ingress`](Self::ingress) and [`published_ports`](Self::published_ports) have returned.
    pub async fn wait_for_ports(&self) {
        drop(self.node.applied.lock().await);
    }
}
