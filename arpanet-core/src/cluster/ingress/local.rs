//! Describes the public ports of this node's containers. Without I/O.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::SystemTime;

use super::published::engine_ports;
use super::state::Ingress;
use super::table::{PortRequest, by_port};
use crate::cluster::claims::ClaimIndex;
use crate::cluster::containers::{
    LocalContainers, effective_addresses, has_public_ports, url_binding,
};
use crate::cluster::traffic::Traffic;
use crate::health::ContainerHealth;
use crate::ingress::{
    ContainerRecord, IngressPort, InstanceState, LocalRecords, PublicPort, ServiceKey, Upstream,
    UrlBinding,
};
use crate::runtime::{Container, ContainerState, EngineHealth};
use crate::{AppAddr, ContainerName, NodeAddr, label};

impl Ingress {
    /// Iterates over the containers of other nodes, followed by the given ones of this node. Skips hidden containers.
    pub(super) fn requests<'a>(
        &'a self,
        node: NodeAddr,
        claims: &'a ClaimIndex,
        local: &'a LocalRecords,
    ) -> impl Iterator<Item = PortRequest<'a>> {
        let published = self.records.containers.iter();
        let others = published.filter(move |((owner, _), _)| *owner != node);
        let others = others.map(|((owner, name), record)| (*owner, name, record));
        let all = others.chain(local.iter().map(move |(name, record)| (node, name, record)));
        all.filter(|(owner, name, _)| !claims.is_hidden(*owner, name))
    }

    /// Returns the records of the running containers that have public ports and an attached address.
    pub(crate) fn describe_containers(
        &self,
        traffic: &Traffic<'_>,
        is_attached: impl Fn(&ContainerName, AppAddr) -> bool,
    ) -> LocalRecords {
        let (node, containers) = (traffic.local_node, traffic.containers.with_public_ports());
        let mut upstream_addresses = self.upstream_addresses(traffic.containers);
        let upstreams = (upstream_addresses
            .keys()
            .filter_map(|name| traffic.containers.get(name)))
        .filter(|it| !has_public_ports(&it.spec));
        let mut containers: Vec<&Container> = containers
            .chain(upstreams)
            .filter(|it| it.state == ContainerState::Running)
            .filter(|it| !traffic.is_hidden(it))
            .collect();
        // A container without a stored time comes after those that have one.
        containers.sort_by_key(|it| (!self.stored.contains_key(&it.name), it.created));
        let mut records = LocalRecords::new();
        for container in containers {
            let addresses = effective_addresses(&container.spec).into_iter();
            let mut addresses: Vec<AppAddr> = addresses.map(|(addr, _)| addr).collect();
            addresses.retain(|addr| is_attached(&container.name, *addr));
            // The address stays while the container has it, because open connections use it.
            let current = self.stored.get(&container.name).map(|it| it.ip);
            let ips = addresses.iter().map(|addr| addr.ip());
            let Some(ip) = ips.min_by_key(|ip| Some(*ip) != current) else {
                continue;
            };
            let service = ServiceKey {
                name: container.spec.port_owner(&container.name),
                networks: addresses.iter().map(|addr| addr.net()).collect(),
                unit: container.spec.port_unit(),
            };
            let times = self.port_times(node, traffic.claims, container, &service, &records);
            let ports = container.spec.ingress.iter().copied().zip(times);
            let record = ContainerRecord {
                published: self.published_record(
                    node,
                    traffic.claims,
                    container,
                    &service,
                    &records,
                ),
                service,
                ip,
                ports: ports.collect(),
                state: instance_state(traffic, container),
                prefers_local: container.spec.ingress_prefers_local,
                urls: url_binding(&container.spec),
                upstream_addresses: upstream_addresses
                    .remove(&container.name)
                    .unwrap_or_default(),
                is_proxy: (container.spec.labels.get(label::PROXY)).is_some_and(|it| it == "true"),
                has_leader_check: container.spec.led_group().is_some(),
            };
            records.insert(container.name.clone(), record);
        }
        records
    }

    /// Returns the containers of this node that the directives of a URL name, with the addresses and ports for the proxy.
    ///
    /// A container keeps these while it runs. So it stays reachable while the URL's own containers, or this node's agent, restart.
    fn upstream_addresses(
        &self,
        containers: &LocalContainers,
    ) -> BTreeMap<ContainerName, BTreeMap<SocketAddrV4, u16>> {
        let records = self.records.containers.values().chain(self.local.values());
        let mut named = BTreeMap::<&str, Vec<&Upstream>>::new();
        for upstream in records.flat_map(|it| &it.urls).flat_map(|it| &it.upstreams) {
            named.entry(&upstream.service).or_default().push(upstream);
        }
        let mut found = BTreeMap::new();
        if named.is_empty()
            && self
                .stored
                .values()
                .all(|it| it.upstream_addresses.is_empty())
        {
            return found;
        }
        for container in containers.values() {
            let Some(service) = container.spec.project_service() else {
                continue;
            };
            let upstreams = named.get(&*service.to_lowercase()).into_iter().flatten();
            let stored = self.stored.get(&container.name);
            let stored = stored.filter(|it| it.service.unit == container.spec.port_unit());
            let earlier = stored
                .into_iter()
                .flat_map(|it| it.upstream_addresses.clone());
            let mut addresses = BTreeMap::new();
            for (address, port) in upstreams.map(|it| (it.address, it.port)).chain(earlier) {
                if addresses.len() < UrlBinding::MAX_UPSTREAMS {
                    addresses.insert(address, port);
                }
            }
            if !addresses.is_empty() {
                found.insert(container.name.clone(), addresses);
            }
        }
        found
    }

    /// Returns the time of each port of a container.
    ///
    /// A container inherits the time of its service, so a rolling update keeps the port. Another service gets a later time than all
    /// known ones. The creation time decides between nodes that cannot communicate.
    fn port_times(
        &self,
        node: NodeAddr,
        claims: &ClaimIndex,
        container: &Container,
        service: &ServiceKey,
        local: &LocalRecords,
    ) -> Vec<u64> {
        let stored = self.stored.get(&container.name);
        let stored = stored.filter(|it| it.service.matches(service));
        let created = container.created.duration_since(SystemTime::UNIX_EPOCH);
        let created = created.unwrap_or_default().as_secs();
        let mut requests = None;
        let mut new_time = |port: PublicPort| {
            let requests =
                requests.get_or_insert_with(|| by_port(self.requests(node, claims, local)));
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

    /// Replaces the records of this node's containers, and their stored copies.
    ///
    /// A container loses its copy when it stops. One that has not run since the start of this process keeps it, for a power cut.
    pub(crate) fn set_local(&mut self, records: LocalRecords, containers: &LocalContainers) {
        let engine_ports = engine_ports(containers);
        self.records.has_changed |= self.engine_ports != engine_ports;
        self.engine_ports = engine_ports;

        let are_known = containers.are_known();
        let has_changed = self.local != records;
        self.stored.retain(|name, _| {
            let has_stopped = self.local.contains_key(name) && !records.contains_key(name);
            !has_stopped && (!are_known || containers.contains_key(name))
        });
        if has_changed {
            self.stored.extend(records.clone());
            self.local = records;
            self.records.has_changed = true;
        }
    }
}

fn instance_state(traffic: &Traffic<'_>, container: &Container) -> InstanceState {
    match traffic.checks.running_health(container) {
        _ if container.health == Some(EngineHealth::Paused) => InstanceState::Failing,
        Some(ContainerHealth::Failing { .. }) => InstanceState::Failing,
        _ if traffic.is_drained(container) => InstanceState::Drained,
        Some(ContainerHealth::Starting { .. }) => InstanceState::Starting,
        None | Some(ContainerHealth::Passing) => InstanceState::Passing,
    }
}
