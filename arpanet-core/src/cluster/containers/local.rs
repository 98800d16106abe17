//! The containers of this host, with indexes and a list of changes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};

use ipnet::Ipv4Net;

use super::overrides::effective_addresses;
use super::spec::{active_namespace, has_public_ports};
use crate::runtime::Container;
use crate::support::multimap::remove_from;
use crate::watch::Change;
use crate::{AppAddr, ContainerName};

/// The containers of this host. Dereferences to them by name.
#[derive(Debug, Default, derive_more::Deref)]
pub(crate) struct LocalContainers {
    #[deref]
    by_name: BTreeMap<ContainerName, Container>,
    by_address: BTreeMap<AppAddr, BTreeSet<ContainerName>>,
    with_problems: BTreeSet<ContainerName>,
    with_public_ports: BTreeSet<ContainerName>,
    with_leader_check: BTreeSet<ContainerName>,
    /// Whether the runtime has listed the containers once.
    are_known: bool,
    /// Whether the runtime is currently unavailable.
    is_stale: bool,
    /// The ids of drained containers, by name.
    drained: BTreeMap<ContainerName, String>,
    /// Containers that were added, changed or removed since the last reconciliation.
    changed: BTreeSet<ContainerName>,
    /// Containers that may lack an address in a requested network.
    maybe_unassigned: BTreeSet<ContainerName>,
    /// The reason why the last assignment of addresses has failed, by container.
    pub(crate) assignment_problems: BTreeMap<ContainerName, String>,
    /// Whether the stored state has the current addresses.
    are_addresses_recorded: bool,
}

impl LocalContainers {
    pub(crate) fn apply_change(&mut self, change: Change<ContainerName, Container>) {
        match change {
            Change::Stale => self.is_stale = true,
            Change::Fresh => self.is_stale = false,
            Change::Snapshot(containers) => self.replace_all(containers),
            Change::Upsert(name, container) => self.insert(name, container),
            Change::Removed(name) => drop(self.remove(&name)),
        }
    }

    /// Must be called after all pending changes of the runtime have been applied.
    pub(crate) const fn mark_known(&mut self) {
        self.are_known |= !self.is_stale;
    }

    /// Whether the runtime has listed the containers once.
    ///
    /// Until then, the attachments and claims of an earlier process stay in place. Containers can run while their engine is
    /// not available.
    pub(crate) const fn are_known(&self) -> bool {
        self.are_known
    }

    pub(crate) fn insert(&mut self, name: ContainerName, container: Container) {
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
        if container.spec.led_group().is_some() {
            self.with_leader_check.insert(name.clone());
        }
        self.maybe_unassigned.insert(name.clone());
        self.by_name.insert(name, container);
    }

    pub(crate) fn remove(&mut self, name: &ContainerName) -> Option<Container> {
        self.changed.insert(name.clone());
        self.are_addresses_recorded = false;
        self.with_problems.remove(name);
        self.with_public_ports.remove(name);
        self.with_leader_check.remove(name);
        let container = self.by_name.remove(name)?;
        for (addr, _) in effective_addresses(&container.spec) {
            remove_from(&mut self.by_address, &addr, name);
        }
        Some(container)
    }

    fn replace_all(&mut self, containers: BTreeMap<ContainerName, Container>) {
        for name in self.by_name.keys().cloned().collect::<Vec<_>>() {
            self.remove(&name);
        }
        for (name, container) in containers {
            self.insert(name, container);
        }
    }

    /// Iterates over the addresses in a CIDR and their containers, including exited ones.
    pub(crate) fn addresses_in(
        &self,
        cidr: Ipv4Net,
    ) -> impl Iterator<Item = (&AppAddr, &BTreeSet<ContainerName>)> {
        self.by_address.range(AppAddr::bounds(cidr))
    }

    pub(crate) fn with_public_ports(&self) -> impl Iterator<Item = &Container> {
        (self.with_public_ports.iter()).filter_map(|name| self.get(name))
    }

    pub(crate) fn with_leader_check(&self) -> impl Iterator<Item = &Container> {
        (self.with_leader_check.iter()).filter_map(|name| self.get(name))
    }

    /// Iterates over the invalid labels of the containers that can be attached.
    pub(crate) fn label_problems(&self) -> impl Iterator<Item = (&ContainerName, &String)> {
        let containers = self.with_problems.iter().filter_map(|name| self.get(name));
        let active = containers.filter(|container| active_namespace(container).is_some());
        active.flat_map(|container| {
            container
                .problems
                .iter()
                .map(|problem| (&container.name, problem))
        })
    }

    /// Makes the next reconciliation check a container.
    pub(crate) fn mark_changed(&mut self, name: ContainerName) {
        self.changed.insert(name);
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<ContainerName> {
        take(&mut self.changed)
    }

    /// Whether the containers are known, and have changed since the last call.
    pub(crate) fn take_address_change(&mut self) -> bool {
        self.are_known && !replace(&mut self.are_addresses_recorded, true)
    }

    /// Whether a container has given up its name since the last reconciliation, and its successor is about to take it.
    pub(crate) fn is_in_handover(&self) -> bool {
        let freed = self.changed.iter().filter(|name| !self.contains_key(*name));
        let predecessors = self.changed.iter().filter(|name| name.is_predecessor());
        predecessors.map(ContainerName::replica).any(|replica| {
            freed.clone().any(|name| name.as_str() == replica)
                && self
                    .keys()
                    .any(|name| name.is_successor() && name.replica() == replica)
        })
    }

    /// Drains the container with this name and id, or ends the drain without an id.
    pub(crate) fn set_drained(&mut self, name: &ContainerName, id: Option<String>) {
        self.drained
            .retain(|other, _| other != name && self.by_name.contains_key(other));
        self.drained.extend(id.map(|id| (name.clone(), id)));
        self.mark_changed(name.clone());
    }

    /// Whether a call has drained this container.
    pub(crate) fn is_drained(&self, container: &Container) -> bool {
        self.drained.get(&container.name) == Some(&container.id)
    }

    /// Whether a call has drained the container that has this name now.
    pub(crate) fn is_name_drained(&self, name: &str) -> bool {
        let mut drained = self.drained.keys().filter(|it| it.as_str() == name);
        drained.any(|name| self.get(name).is_some_and(|it| self.is_drained(it)))
    }

    /// Returns the containers that can be attached, and for which `lacks_address` is true.
    ///
    /// Unless `checks_all` is set, only the changed containers and the previous result are checked.
    pub(crate) fn find_unassigned(
        &mut self,
        checks_all: bool,
        lacks_address: impl Fn(&Container) -> bool,
    ) -> BTreeSet<ContainerName> {
        let mut names = take(&mut self.maybe_unassigned);
        if checks_all {
            names.extend(self.keys().cloned());
        }
        names.retain(|name| {
            self.get(name)
                .is_some_and(|it| active_namespace(it).is_some() && lacks_address(it))
        });
        self.maybe_unassigned.clone_from(&names);
        self.assignment_problems
            .retain(|name, _| names.contains(name));
        names
    }
}
