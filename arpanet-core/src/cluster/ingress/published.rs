//! Decides which service has each published port of a home node, and what the local node forwards. Without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::SystemTime;

use ipnet::Ipv4Net;

use super::state::Ingress;
use super::table::{PortEntry, PortRequest, PortTable};
use crate::cluster::claims::ClaimIndex;
use crate::cluster::containers::{LocalContainers, home_ports};
use crate::cluster::membership::Members;
use crate::ingress::{
    HostBinding, IngressInstance, IngressPlan, IngressPort, LocalRecords, PortHolder, PublicPort,
    PublishedRecord, ServiceKey,
};
use crate::runtime::Container;
use crate::{ContainerName, NodeAddr};

/// A published port with the service that has it.
#[derive(Debug)]
pub(super) struct PublishedEntry {
    pub(super) entry: PortEntry,
    host_ip: Option<IpAddr>,
    /// The instances whose engines bind the port.
    bound: BTreeSet<(NodeAddr, ContainerName)>,
}

/// Ports with the names and the units of their services.
pub(super) type EnginePorts = BTreeSet<(PublicPort, String)>;

/// The ports by their home nodes.
pub(super) type PublishedTable = BTreeMap<(NodeAddr, PublicPort), PublishedEntry>;

pub(super) fn build_published<'a>(
    requests: impl Iterator<Item = PortRequest<'a>>,
) -> PublishedTable {
    let mut ports = BTreeMap::<_, Vec<_>>::new();
    for request in requests {
        let Some(PublishedRecord { ports: all, time }) = &request.2.published else {
            continue;
        };
        for port in &all.ports {
            // The engine has given the port to a bound container, whatever the records claim.
            let time = (!all.bound.contains(&port.public())).then_some(*time);
            let rivals = ports.entry((all.home, port.public())).or_default();
            rivals.push((time, *port, request));
        }
    }
    let entries = ports.into_iter().filter_map(|((home, port), all)| {
        let ranked = all.iter();
        let ranked = ranked.map(|it| (it.0.unwrap_or_default(), it.1.container_port(), it.2));
        let entry = PortEntry::new(port, Some(home), ranked.collect())?;
        let instances = all
            .iter()
            .filter(|it| it.2.2.service.matches(&entry.service));
        let bound = instances.clone().filter(|it| it.0.is_none());
        let published = PublishedEntry {
            bound: bound.map(|it| (it.2.0, it.2.1.clone())).collect(),
            // During a change, the narrowest address applies.
            host_ip: instances.map(|it| it.1.host_ip()).max()?,
            entry,
        };
        Some(((home, port), published))
    });
    entries.collect()
}

impl PublishedEntry {
    /// Whether its engine serves the port alone. In a deploy that adds ingress for the port, the successor is only an instance of that.
    fn is_left_to_engine(&self, table: &PortTable) -> bool {
        let is_bound =
            |own: &IngressInstance| self.bound.contains(&(own.node, own.container.clone()));
        let mut entries = self.ingress(table).into_iter().chain([&self.entry]);
        entries.all(|entry| entry.status.instances.iter().all(is_bound))
    }

    /// Returns the ingress that its service has for the same port.
    fn ingress<'a>(&self, table: &'a PortTable) -> Option<&'a PortEntry> {
        table
            .get(&self.entry.status.port)
            .filter(|it| it.service.matches(&self.entry.service))
    }
}

impl Ingress {
    /// Returns the published ports of a container, with a time that follows the rules of ingress.
    pub(super) fn published_record(
        &self,
        node: NodeAddr,
        claims: &ClaimIndex,
        container: &Container,
        service: &ServiceKey,
        local: &LocalRecords,
    ) -> Option<PublishedRecord> {
        let ports = home_ports(&container.spec)?;
        let stored = self.stored.get(&container.name);
        let stored = stored.and_then(|it| it.published.clone());
        if let Some(stored) = stored.filter(|it| it.ports == ports) {
            return Some(stored);
        }
        let own = BTreeSet::from_iter(ports.ports.iter().map(|it| it.public()));
        let created = container.created.duration_since(SystemTime::UNIX_EPOCH);
        let (mut later, mut inherited) = (created.unwrap_or_default().as_secs(), None::<u64>);
        for (_, _, other) in self.requests(node, claims, local) {
            if let Some(PublishedRecord { ports: all, time }) = &other.published
                && all.home == ports.home
                && all.ports.iter().any(|it| own.contains(&it.public()))
            {
                later = later.max(time.saturating_add(1));
                if other.service.matches(service) {
                    inherited = Some(inherited.map_or(*time, |it| it.min(*time)));
                }
            }
        }
        let time = inherited.unwrap_or(later);
        Some(PublishedRecord { ports, time })
    }

    /// Adds the published ports to the plan of ingress.
    pub(super) fn plan_published(&self, node: NodeAddr, members: &Members, plan: &mut IngressPlan) {
        for record in self.local.values() {
            let Some(PublishedRecord { ports: all, .. }) = &record.published else {
                continue;
            };
            for port in &all.ports {
                let entry = self.published.get(&(all.home, port.public()));
                if entry.is_some_and(|it| !it.is_left_to_engine(&self.table)) {
                    let ports = plan.local_instances.entry(record.ip).or_default();
                    ports.insert(IngressPort::from(*port));
                }
            }
        }
        let is_connected = |node| members.is_connected(node);
        for ((home, port), published) in &self.published {
            if *home != node || published.is_left_to_engine(&self.table) {
                continue;
            }
            let mut host_ip = published.host_ip;
            // While a deploy adds or removes the ingress of a port, the serving version can be the one without it.
            let serves = |ingress: &PortEntry| {
                ingress.has_passing_instance() || !published.entry.has_passing_instance()
            };
            if published.ingress(&self.table).is_some_and(serves) {
                // Ingress selects the instances, and its label of the node still applies.
                if !plan.addresses.contains(&Ipv4Net::default()) {
                    continue;
                }
                host_ip.take_if(|ip| ip.is_loopback());
            } else {
                let targets = published.entry.targets(node, is_connected);
                plan.ports.insert(*port, targets);
            }
            // The engine can restart a stopped instance at any time. Other services must find the port taken.
            let service = &published.entry.service;
            let own = (
                *port,
                service.unit.as_ref().unwrap_or(&service.name).clone(),
            );
            let holder = match &self.engine_ports {
                _ if !published.bound.is_empty() => PortHolder::Engine,
                Some(bound) if !bound.contains(&own) => PortHolder::Overlay,
                _ => PortHolder::Nobody,
            };
            let binding = HostBinding::new(host_ip, holder);
            plan.published.insert(*port, binding);
        }
    }
}

/// Returns the ports that the engine binds for this node's containers, also for those that are stopped.
pub(super) fn engine_ports(containers: &LocalContainers) -> Option<EnginePorts> {
    let mut ports = EnginePorts::new();
    for Container { spec, name, .. } in containers.with_public_ports() {
        let bound = home_ports(spec).into_iter().flat_map(|it| it.bound);
        let names = Vec::from_iter(spec.port_unit().into_iter().chain([spec.port_owner(name)]));
        ports.extend(bound.flat_map(|port| names.iter().map(move |name| (port, name.clone()))));
    }
    containers.are_known().then_some(ports)
}
