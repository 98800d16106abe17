//! Derives the desired claims, addresses and instances from the containers of this host, without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::status::Traffic;
use crate::addr::PluginBlock;
use crate::cluster::containers::effective_addresses;
use crate::cluster::records::record;
use crate::discovery::{Health, Instance};
use crate::health::ContainerHealth;
use crate::overlay::{AttachAddr, Attachment, NetNamespace};
use crate::runtime::{Container, ContainerState, EngineHealth};
use crate::{AppAddr, Claim, ContainerName, ExactName, HostName, InstanceId, NodeAddr};

/// A container with its claims, addresses and instances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DesiredContainer {
    pub(crate) name: ContainerName,
    pub(crate) namespace: NetNamespace,
    pub(crate) state: ContainerState,
    /// Claims by record key.
    pub(crate) claims: BTreeMap<String, Claim>,
    pub(crate) plugin: Option<PluginBlock>,
    pub(crate) instances: BTreeMap<InstanceId, Instance>,
}

impl DesiredContainer {
    /// Iterates over all addresses that the container should have.
    pub(crate) fn attach_addrs(&self) -> impl Iterator<Item = AttachAddr> {
        let claimed = self.claims.values();
        let claimed = claimed.map(|claim| AttachAddr::Application(claim.addr));
        claimed.chain(self.plugin.map(AttachAddr::Plugin))
    }

    /// Iterates over the attachments of these addresses.
    pub(crate) fn attachments(&self) -> impl Iterator<Item = Attachment> {
        self.attach_addrs()
            .map(|addr| Attachment::new(self.name.clone(), self.namespace.clone(), addr))
    }

    /// Adds the instances at an address: one for the service, and up to two for the names of the container.
    fn add_instances(
        &mut self,
        local_node: NodeAddr,
        container: &Container,
        addr: AttachAddr,
        health: InstanceHealth,
    ) {
        let (ip, net) = match addr {
            AttachAddr::Application(addr) => (addr.ip(), addr.net()),
            AttachAddr::Plugin(block) => (local_node.plugin(block), None),
        };
        // The longest container name leaves room for a suffix of four characters.
        let instance = |suffix: &str, service, port| {
            let id = format!("{local_node}:{}:{ip}{suffix}", container.name)
                .parse()
                .ok()?;
            Some(Instance::new(id, service, ip, port, local_node).in_net(net))
        };
        let with_aliases = |suffix, aliases: Vec<ExactName>, health| {
            let placeholder = format!("arpanet-aliases-{local_node}").replace('.', "-");
            let instance = instance(suffix, placeholder.parse().ok()?, 0)?;
            (!aliases.is_empty()).then(|| instance.with_exact_aliases(aliases).health(health))
        };
        let service = container.spec.service.as_ref();
        // An alias that equals the service's name has the service's health. Otherwise it would defeat the health checks.
        let (service_alias, aliases) = names_at(container, ip).partition(|name| {
            service.is_some_and(|service| service.name.as_str() == HostName::from(name).as_str())
        });
        let instances = [
            service
                .filter(|_| !container.is_withheld())
                .and_then(|service| {
                    let instance = instance("", service.name.clone(), service.port)?;
                    Some(
                        instance
                            .tagged(service.tags.iter().cloned())
                            .health(health.service),
                    )
                }),
            with_aliases(":dns", aliases, health.aliases),
            with_aliases(":svc", service_alias, health.service),
        ];
        for instance in instances.into_iter().flatten() {
            self.instances.insert(instance.id.clone(), instance);
        }
    }
}

/// Iterates over the DNS names of a container at one of its addresses.
pub(crate) fn names_at(container: &Container, ip: Ipv4Addr) -> impl Iterator<Item = ExactName> {
    let exact = container.exact_names_by_ip.get(&ip);
    let inexact = container.names_by_ip.get(&ip).filter(|_| exact.is_none());
    let aliases = container.spec.aliases.iter().cloned().map(HostName::from);
    let others = inexact.into_iter().flatten().cloned().chain(aliases);
    let exact = exact.into_iter().flatten().cloned();
    exact.chain(others.map(ExactName::from))
}

/// The health of the instances of a container.
#[derive(Clone, Copy)]
struct InstanceHealth {
    service: Health,
    /// DNS prefers the other containers with a name to a critical one, and still returns a container whose name is its own.
    /// A starting container counts as passing, because the members of a store must find each other to become healthy.
    aliases: Health,
}

impl InstanceHealth {
    fn of(traffic: &Traffic<'_>, container: &Container) -> Self {
        if traffic.is_drained(container) || container.health == Some(EngineHealth::Paused) {
            return Self {
                service: Health::Critical,
                aliases: Health::Critical,
            };
        }
        let service = match traffic.checks.running_health(container) {
            None | Some(ContainerHealth::Passing) => Health::Passing,
            Some(ContainerHealth::Starting { .. }) => Health::Starting,
            Some(ContainerHealth::Failing { .. }) => Health::Critical,
        };
        let aliases = match service {
            Health::Critical => Health::Critical,
            _ => Health::Passing,
        };
        Self { service, aliases }
    }
}

/// Whether `instance` belongs to a container at this address, according to its id. A handover can have renamed the container.
pub(crate) fn is_instance_of(
    local_node: NodeAddr,
    container: &ContainerName,
    ip: Ipv4Addr,
    instance: &Instance,
) -> bool {
    instance.ip == ip
        && container_of(local_node, instance)
            .is_some_and(|name| name.replica() == container.replica())
}

/// Returns the container of this node to which an instance belongs, according to its id.
pub(crate) fn container_of(local_node: NodeAddr, instance: &Instance) -> Option<ContainerName> {
    let mut parts = instance.id.as_str().split(':');
    let (node, name, ip) = (parts.next()?, parts.next()?, parts.next()?);
    let is_own = node == local_node.to_string() && ip == instance.ip.to_string();
    name.parse().ok().filter(|_| is_own)
}

impl Traffic<'_> {
    /// Returns the desired state of the named containers that have not exited.
    ///
    /// [`HostClaims::update_claims`](crate::cluster::claims::HostClaims::update_claims) must have been called for them.
    pub(crate) fn desired_containers(
        &self,
        names: &BTreeSet<ContainerName>,
    ) -> Vec<DesiredContainer> {
        let local_node = self.local_node;
        names
            .iter()
            .filter_map(|name| self.containers.get(name))
            .filter(|container| !matches!(container.state, ContainerState::Exited { .. }))
            .filter_map(|container| {
                let mut desired = DesiredContainer {
                    name: container.name.clone(),
                    namespace: container.namespace.clone()?,
                    state: container.state,
                    claims: BTreeMap::new(),
                    plugin: container.spec.plugin,
                    instances: BTreeMap::new(),
                };
                let health = InstanceHealth::of(self, container);
                let is_hidden = self.is_hidden(container);
                for (addr, _) in effective_addresses(&container.spec) {
                    let key = record::claim_key(addr.ip(), &container.name);
                    let logical_time = self.local_claims.time_of(&container.name, addr)?;
                    let mut claim =
                        Claim::new(addr, local_node, container.name.clone(), logical_time);
                    // A former address can be that of a leader, whose writers must not reach a standby.
                    let is_member = container.spec.led_group().is_some();
                    if !container.is_withheld() && !is_hidden && !is_member {
                        let former = self.local_claims.restarts.former_addresses(container);
                        let former = former.filter(|it| it.net() == addr.net() && *it != addr);
                        claim.former_addresses = former.map(AppAddr::ip).collect();
                    }
                    desired.claims.insert(key, claim);
                    desired.add_instances(
                        local_node,
                        container,
                        AttachAddr::Application(addr),
                        health,
                    );
                }
                if let Some(block) = container.spec.plugin {
                    desired.add_instances(local_node, container, AttachAddr::Plugin(block), health);
                }
                if is_hidden {
                    desired.instances.clear();
                }
                Some(desired)
            })
            .collect()
    }
}
