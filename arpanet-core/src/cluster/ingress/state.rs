//! The tables of public ports, and the plan for this node's overlay.

use std::borrow::Cow;
use std::mem::take;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::published::{EnginePorts, PublishedTable};
use super::records::IngressRecords;
use super::table::{PortTable, build_tables};
use super::urls::{StickyUrls, plan_urls};
use crate::admission::Membership;
use crate::cluster::claims::ClaimIndex;
use crate::cluster::containers::{effective_addresses, home_ports, requested_net};
use crate::cluster::groups::Groups;
use crate::cluster::membership::Members;
use crate::discovery::Record;
use crate::ingress::{
    ContainerRecord, IngressPlan, IngressProblem, IngressStatus, InstanceState, LocalRecords,
    ServiceKey, accepting_addresses,
};
use crate::membership::node_labels::NodeLabels;
use crate::runtime::{Container, ContainerSpec};
use crate::{ContainerName, NodeAddr, Result, label};

/// Limits the ports with a problem in the status of a container. [`Cluster::ingress`](crate::Cluster::ingress) has all.
const MAX_CONTAINER_PROBLEMS: usize = 8;

/// Time that the engine has for its start.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(120);

/// Time until the overlay has checked the host again.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// The public ports of all containers, and this node's part in them.
#[derive(Debug, Default)]
pub(crate) struct Ingress {
    pub(super) records: IngressRecords,
    /// The records of this node's containers.
    pub(super) local: LocalRecords,
    /// The copies that are stored with the membership.
    pub(super) stored: LocalRecords,
    /// The labels of this node. Its record with them arrives after the first reconciliation.
    labels: NodeLabels,
    pub(super) table: PortTable,
    pub(super) published: PublishedTable,
    /// The published ports that the engine binds for its containers. `None` while these are unknown.
    pub(super) engine_ports: Option<EnginePorts>,
    /// The sticky URLs of the last plan.
    pub(crate) sticky_urls: watch::Sender<StickyUrls>,
    /// Problems of the host are not reported before this time.
    quiet_until: Option<Instant>,
}

impl Ingress {
    pub(crate) fn restore(&mut self, membership: &Membership) {
        self.stored = membership.ingress.clone();
        self.labels = membership.labels.clone();
    }

    /// Replaces or removes a record of any node. Ignores other keys.
    pub(crate) fn update_record(&mut self, node: NodeAddr, key: &str, published: Option<&Record>) {
        self.records.update(node, key, published);
    }

    pub(crate) fn set_labels(&mut self, labels: NodeLabels) {
        self.labels = labels;
        self.mark_changed();
    }

    /// Notes that the plan is outdated, because members, drains, leaders or hidden containers have changed.
    pub(crate) const fn mark_changed(&mut self) {
        self.records.has_changed = true;
    }

    /// Whether an input of the plan has changed since the last call.
    pub(crate) fn take_change(&mut self) -> bool {
        take(&mut self.records.has_changed)
    }

    /// Returns the records of this node's containers.
    pub(crate) const fn local_records(&self) -> &LocalRecords {
        &self.local
    }

    /// Returns the records that must be stored with the membership.
    pub(crate) const fn stored_records(&self) -> &LocalRecords {
        &self.stored
    }

    /// Returns the records for a node whose overlay cannot deliver connections.
    pub(crate) fn failing_records(&self) -> LocalRecords {
        let mut records = self.local.clone();
        for record in records.values_mut() {
            record.state = InstanceState::Failing;
        }
        records
    }

    /// Rebuilds the table of ports, and returns the plan for this node's overlay.
    pub(crate) fn plan(
        &mut self,
        node: NodeAddr,
        members: &Members,
        claims: &ClaimIndex,
        groups: &Groups,
        is_closed: bool,
        can_publish: bool,
    ) -> IngressPlan {
        let records = self.requests(node, claims, &self.local);
        let records =
            records.map(|(owner, name, record)| (owner, name, with_role(owner, record, groups)));
        let records = Vec::from_iter(records);
        let requests = records
            .iter()
            .map(|(owner, name, record)| (*owner, *name, &**record));
        let requests = Vec::from_iter(requests);
        let tables = build_tables(&requests, &self.records);
        let mut plan = IngressPlan::default();
        let is_connected = |node| members.is_connected(node);
        let sticky_urls = plan_urls(&requests, node, is_connected, &mut plan);
        if *self.sticky_urls.borrow() != sticky_urls {
            self.sticky_urls.send_replace(sticky_urls);
        }
        (self.table, self.published) = tables;
        let local = self.local.values();
        for record in local.filter(|it| !it.ports.is_empty()) {
            let ports = plan.local_instances.entry(record.ip).or_default();
            ports.extend(record.ports.keys());
        }
        let addresses = accepting_addresses(&self.labels).unwrap_or_default();
        if !addresses.is_empty() && !self.table.is_empty() && !is_closed {
            for (port, entry) in &self.table {
                plan.ports.insert(*port, entry.targets(node, is_connected));
            }
            plan.addresses = addresses;
        }
        if can_publish {
            self.plan_published(node, members, &mut plan);
        }
        plan
    }

    pub(crate) fn ingress_ports(&self) -> Vec<IngressStatus> {
        self.table
            .values()
            .map(|entry| entry.status.clone())
            .collect()
    }

    pub(crate) fn published_ports(&self) -> Vec<IngressStatus> {
        self.published
            .values()
            .map(|it| it.entry.status.clone())
            .collect()
    }

    /// Fails if another service has a public port of a new container. Its networks must be resolved.
    pub(crate) fn check_ports(&self, spec: &ContainerSpec, name: &ContainerName) -> Result<()> {
        let service = ServiceKey {
            name: spec.port_owner(name),
            networks: spec.nets.iter().map(requested_net).collect(),
            unit: None,
        };
        for (index, port) in spec.ingress.iter().enumerate() {
            port.check_after(&spec.ingress[..index])?;
            if let Some(entry) = self.table.get(&port.public())
                && !entry.service.matches(&service)
            {
                return Err(entry.conflict(&service));
            }
        }
        Ok(())
    }

    /// Describes the problems of this node's host and containers.
    pub(crate) fn warnings(&self, node: NodeAddr) -> impl Iterator<Item = String> {
        let published = self.published.values().map(|it| &it.entry);
        let all = self.table.values().chain(published);
        let all = all.flat_map(|it| &it.status.problems);
        let own = all.filter(move |problem| problem.node == node);
        own.map(|problem| match &problem.container {
            Some(name) => format!("container {name}: {}", describe(problem)),
            None => describe(problem),
        })
    }

    /// Describes why a running container of this node does not receive all connections to its public ports.
    pub(crate) fn container_problems(&self, node: NodeAddr, container: &Container) -> Vec<String> {
        if effective_addresses(&container.spec).is_empty() && !container.spec.ingress.is_empty() {
            return vec![format!(
                "{} has no effect without an address in the cluster (start the container with --network NAME, or set {})",
                label::INGRESS,
                label::NET
            )];
        }
        let published = home_ports(&container.spec);
        let ports = container.spec.ingress.iter();
        let entries = ports.filter_map(|port| self.table.get(&port.public()));
        let on_home = published.iter().flat_map(|all| {
            let keys = all.ports.iter().map(|port| (all.home, port.public()));
            keys.filter_map(|key| Some(&self.published.get(&key)?.entry))
        });
        let is_own = |problem: &&IngressProblem| {
            problem.node == node && problem.container.as_ref() == Some(&container.name)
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

    /// Whether the host is still being set up. Docker enables forwarding when it starts, which is after the node at a boot.
    pub(crate) fn is_engine_starting(
        &mut self,
        lacks_engine: bool,
        uptime: Option<Duration>,
    ) -> bool {
        let now = Instant::now();
        if lacks_engine && uptime.is_none_or(|uptime| uptime < ENGINE_TIMEOUT) {
            self.quiet_until = Some(now + SETTLING_TIME);
        }
        self.quiet_until.is_some_and(|end| now < end)
    }
}

/// Replaces the state of a group's member by its role. Neither its health nor a drain counts, and no port falls back to a standby.
fn with_role<'a>(
    node: NodeAddr,
    record: &'a ContainerRecord,
    groups: &Groups,
) -> Cow<'a, ContainerRecord> {
    let mut record = Cow::Borrowed(record);
    if record.has_leader_check {
        record.to_mut().state = match groups.is_leader(node, record.ip) {
            true => InstanceState::Passing,
            false => InstanceState::Standby,
        };
    }
    record
}

fn describe(problem: &IngressProblem) -> String {
    format!("{} ({})", problem.message, problem.hint)
}
