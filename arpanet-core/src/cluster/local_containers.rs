//! The containers of this host, with indexes and a list of changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use ipnet::Ipv4Net;

use super::ingress::has_public_ports;
use super::ipam::effective_addresses;
use super::multimap::remove_from;
use crate::replacement::Suffix;
use crate::runtime::Container;
use crate::{AppAddr, ContainerName};

/// Dereferences to the containers by name.
#[derive(Debug, Default)]
pub(super) struct LocalContainers {
    by_name: BTreeMap<ContainerName, Container>,
    by_address: BTreeMap<AppAddr, BTreeSet<ContainerName>>,
    with_problems: BTreeSet<ContainerName>,
    with_public_ports: BTreeSet<ContainerName>,
    /// Containers that were added, changed or removed since the last reconciliation.
    pub(super) changed: BTreeSet<ContainerName>,
    /// Containers that may lack an address in a requested network.
    pub(super) maybe_unassigned: BTreeSet<ContainerName>,
    /// The reason why the last assignment of addresses has failed, by container.
    pub(super) assignment_problems: BTreeMap<ContainerName, String>,
    /// Whether the IPAM state has the current addresses.
    pub(super) are_addresses_recorded: bool,
}

impl Deref for LocalContainers {
    type Target = BTreeMap<ContainerName, Container>;

    fn deref(&self) -> &Self::Target {
        &self.by_name
    }
}

impl LocalContainers {
    pub(super) fn insert(&mut self, name: ContainerName, container: Container) {
        self.remove(&name);
        for (addr, _) in effective_addresses(&container.spec) {
            self.by_address
                .entry(addr)
                .or_default()
                .insert(name.clone());
        }
        if !container.problems.is_empty() {
            self.with_problems.insert(name.clone());
        }
        if has_public_ports(&container.spec) {
            self.with_public_ports.insert(name.clone());
        }
        self.maybe_unassigned.insert(name.clone());
        self.by_name.insert(name, container);
    }

    pub(super) fn remove(&mut self, name: &ContainerName) -> Option<Container> {
        self.changed.insert(name.clone());
        self.are_addresses_recorded = false;
        self.with_problems.remove(name);
        self.with_public_ports.remove(name);
        let container = self.by_name.remove(name)?;
        for (addr, _) in effective_addresses(&container.spec) {
            remove_from(&mut self.by_address, &addr, name);
        }
        Some(container)
    }

    pub(super) fn replace_all(&mut self, containers: BTreeMap<ContainerName, Container>) {
        for name in self.by_name.keys().cloned().collect::<Vec<_>>() {
            self.remove(&name);
        }
        for (name, container) in containers {
            self.insert(name, container);
        }
    }

    /// Iterates over the addresses in a CIDR and their containers, including exited ones.
    pub(super) fn addresses_in(
        &self,
        cidr: Ipv4Net,
    ) -> impl Iterator<Item = (&AppAddr, &BTreeSet<ContainerName>)> {
        self.by_address.range(AppAddr::bounds(cidr))
    }

    pub(super) fn with_problems(&self) -> impl Iterator<Item = &Container> {
        self.with_problems.iter().filter_map(|name| self.get(name))
    }

    pub(super) fn with_public_ports(&self) -> impl Iterator<Item = &Container> {
        (self.with_public_ports.iter()).filter_map(|name| self.get(name))
    }

    /// Whether a container has given up its name since the last reconciliation, and its successor is about to take it.
    pub(super) fn is_in_handover(&self) -> bool {
        let has_successor = |name: &str| {
            let mut all = self.keys().map(|other| Suffix::split(other.as_str()));
            all.any(|split| split == (name, Some(Suffix::Next)))
        };
        let freed = self.changed.iter().filter(|name| !self.contains_key(*name));
        let mut changed = self.changed.iter().map(|name| Suffix::split(name.as_str()));
        changed.any(|(name, suffix)| {
            suffix == Some(Suffix::Old)
                && freed.clone().any(|other| other.as_str() == name)
                && has_successor(name)
        })
    }
}
