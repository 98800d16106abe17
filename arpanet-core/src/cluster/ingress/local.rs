//! Describes the public ports of this node's containers. Without I/O.

use std::time::SystemTime;

use super::table::{Request, by_port};
use crate::cluster::ipam::effective_addresses;
use crate::cluster::node_view::NodeView;
use crate::health::ContainerHealth;
use crate::ingress::{
    ContainerRecord, HomePorts, IngressPort, InstanceState, LocalRecords, PublicPort, ServiceKey,
    port_owner,
};
use crate::runtime::{Container, ContainerSpec, ContainerState, EngineHealth};
use crate::{AppAddr, ContainerName, NodeAddr, label};

pub(super) fn service_name(spec: &ContainerSpec, container: &ContainerName) -> String {
    let service = spec.service.as_ref().map(|service| service.name.as_str());
    port_owner(container.as_str(), service, &spec.labels)
}

/// Returns the [unit](ServiceKey::unit) of a container.
pub(super) fn unit(spec: &ContainerSpec) -> Option<String> {
    let name = port_owner("", None, &spec.labels);
    (spec.labels.contains_key(label::PLACEMENT) && !name.is_empty()).then_some(name)
}

pub(super) fn home_ports(spec: &ContainerSpec) -> Option<HomePorts> {
    spec.labels.get(label::PUBLISHED)?.parse().ok()
}

pub(crate) fn has_public_ports(spec: &ContainerSpec) -> bool {
    !spec.ingress.is_empty() || home_ports(spec).is_some()
}

impl NodeView {
    /// Iterates over the containers of other nodes, followed by the given ones of this node. Skips hidden containers.
    pub(super) fn ingress_requests<'a>(
        &'a self,
        node: NodeAddr,
        local: &'a LocalRecords,
    ) -> impl Iterator<Item = Request<'a>> {
        let published = self.records.ingress.containers.iter();
        let others = published.filter(move |((owner, _), _)| *owner != node);
        let others = others.map(|((owner, name), record)| (*owner, name, record));
        let all = others.chain(local.iter().map(move |(name, record)| (node, name, record)));
        all.filter(|(owner, name, _)| !self.is_hidden(*owner, name))
    }

    /// Returns the records of the running containers that have public ports and an attached address.
    pub(crate) fn local_ingress(
        &self,
        node: NodeAddr,
        is_attached: impl Fn(&ContainerName, AppAddr) -> bool,
    ) -> LocalRecords {
        let containers = self.containers.with_public_ports();
        let mut containers: Vec<&Container> = containers
            .filter(|it| it.state == ContainerState::Running)
            .filter(|it| !self.is_hidden(node, &it.name))
            .collect();
        // A container without a stored time comes after those that have one.
        containers.sort_by_key(|it| (!self.ingress.stored.contains_key(&it.name), it.created));
        let mut records = LocalRecords::new();
        for container in containers {
            let addresses = effective_addresses(&container.spec).into_iter();
            let mut addresses: Vec<AppAddr> = addresses.map(|(addr, _)| addr).collect();
            addresses.retain(|addr| is_attached(&container.name, *addr));
            // The address stays while the container has it, because open connections use it.
            let current = self.ingress.stored.get(&container.name).map(|it| it.ip);
            let ips = addresses.iter().map(|addr| addr.ip());
            let Some(ip) = ips.min_by_key(|ip| Some(*ip) != current) else {
                continue;
            };
            let service = ServiceKey {
                name: service_name(&container.spec, &container.name),
                networks: addresses.iter().map(|addr| addr.net()).collect(),
                unit: unit(&container.spec),
            };
            let times = self.port_times(node, container, &service, &records);
            let ports = container.spec.ingress.iter().copied().zip(times);
            let record = ContainerRecord {
                published: self.published_record(node, container, &service, &records),
                service,
                ip,
                ports: ports.collect(),
                state: self.instance_state(node, container),
                prefers_local: container.spec.ingress_prefers_local,
            };
            records.insert(container.name.clone(), record);
        }
        records
    }

    /// Returns the time of each port of a container.
    ///
    /// A container inherits the time of its service, so a rolling update keeps the port. Another service gets a later time than all
    /// known ones. The creation time decides between nodes that cannot communicate.
    fn port_times(
        &self,
        node: NodeAddr,
        container: &Container,
        service: &ServiceKey,
        local: &LocalRecords,
    ) -> Vec<u64> {
        let stored = self.ingress.stored.get(&container.name);
        let stored = stored.filter(|it| it.service.matches(service));
        let created = container.created.duration_since(SystemTime::UNIX_EPOCH);
        let created = created.unwrap_or_default().as_secs();
        let mut requests = None;
        let mut new_time = |port: PublicPort| {
            let requests =
                requests.get_or_insert_with(|| by_port(self.ingress_requests(node, local)));
            let all = || requests.get(&port).into_iter().flatten();
            let of_service = all().filter(|(_, _, it)| it.2.service.matches(service));
            let later = all().map(|(time, ..)| time.saturating_add(1));
            let inherited = of_service.map(|(time, ..)| *time).min();
            inherited.unwrap_or_else(|| later.fold(created, u64::max))
        };
        let time_of = |port: &IngressPort| match stored.and_then(|it| it.ports.get(port)) {
            Some(time) => *time,
            None => new_time(port.public()),
        };
        container.spec.ingress.iter().map(time_of).collect()
    }

    fn instance_state(&self, node: NodeAddr, container: &Container) -> InstanceState {
        match self.health(container) {
            _ if container.health == Some(EngineHealth::Paused) => InstanceState::Failing,
            Some(ContainerHealth::Failing { .. }) => InstanceState::Failing,
            _ if self.is_drained(node) || self.is_container_drained(container) => {
                InstanceState::Drained
            }
            Some(ContainerHealth::Starting { .. }) => InstanceState::Starting,
            None | Some(ContainerHealth::Passing) => InstanceState::Passing,
        }
    }

    /// Replaces the records of this node's containers, and their stored copies.
    ///
    /// A container loses its copy when it stops. One that has not run since the start of this process keeps it, for a power cut.
    pub(crate) fn set_local_ingress(&mut self, records: LocalRecords) {
        let engine_ports = self.engine_ports();
        self.records.ingress.has_changed |= self.ingress.engine_ports != engine_ports;
        self.ingress.engine_ports = engine_ports;
        let (state, containers) = (&mut self.ingress, &self.containers);
        let are_known = self.containers_known;
        let has_changed = state.local != records;
        state.stored.retain(|name, _| {
            let has_stopped = state.local.contains_key(name) && !records.contains_key(name);
            !has_stopped && (!are_known || containers.contains_key(name))
        });
        if has_changed {
            state.stored.extend(records.clone());
            state.local = records;
            self.records.ingress.has_changed = true;
        }
    }
}
