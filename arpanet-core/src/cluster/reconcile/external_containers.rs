//! Assigns addresses to external containers, which other clients of the engine have created.
//!
//! Assigned addresses are stored in a label of the container, so they exist as long as the container does.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use crate::cluster::ipam::{AddressOverrides, effective_addresses};
use crate::cluster::node_view::NodeView;
use crate::cluster::{Cluster, NodeInner};
use crate::runtime::{Container, ContainerState, NetRequest};
use crate::{AppNet, ContainerName, Error, ErrorKind, Result, label};

/// Whether the container can be attached now.
fn is_attachable(container: &Container) -> bool {
    container.namespace.is_some() && !matches!(container.state, ContainerState::Exited { .. })
}

impl NodeView {
    /// Returns the requested networks in which the container has no address.
    fn unassigned_nets(&self, container: &Container) -> Result<Vec<AppNet>> {
        let overrides = AddressOverrides::from_spec(&container.spec);
        let assigned: Vec<Option<AppNet>> = effective_addresses(&container.spec)
            .into_iter()
            .map(|(addr, _)| addr.net())
            .collect();
        let mut nets = Vec::new();
        for request in &container.spec.nets {
            if let NetRequest::Net(net) = self.resolve_net(request)?
                && !overrides.excludes(net)
                && !assigned.contains(&Some(net))
                && !nets.contains(&net)
            {
                nets.push(net);
            }
        }
        Ok(nets)
    }

    /// Returns the containers that need an address or have an invalid request.
    fn containers_without_address(&mut self) -> BTreeSet<ContainerName> {
        let mut names = take(&mut self.containers.maybe_unassigned);
        if take(&mut self.records.changes.network_names) {
            names.extend(self.containers.keys().cloned());
        }
        names.retain(|name| {
            self.containers.get(name).is_some_and(|container| {
                is_attachable(container)
                    && !self
                        .unassigned_nets(container)
                        .is_ok_and(|nets| nets.is_empty())
            })
        });
        self.containers.maybe_unassigned.clone_from(&names);
        let problems = &mut self.containers.assignment_problems;
        problems.retain(|name, _| names.contains(name));
        names
    }

    /// Iterates over the invalid labels of this host's containers.
    pub(crate) fn label_problems(&self) -> impl Iterator<Item = (&ContainerName, &String)> {
        self.containers
            .with_problems()
            .filter(|container| is_attachable(container))
            .flat_map(|container| {
                let problems = container.problems.iter();
                problems.map(|problem| (&container.name, problem))
            })
    }
}

impl Cluster {
    /// Describes why a container of this node lacks an address that its labels request, such as a network that does not exist.
    #[must_use]
    pub fn address_problems(&self, container: &Container) -> Vec<String> {
        let view = self.node.view();
        let exists = |name: &str| view.records.networks.find(name).is_some();
        let nets = container.spec.labels.get(label::NET);
        let names = nets.into_iter().flat_map(|nets| nets.split(','));
        let ambiguous = names.map(str::trim).filter_map(|name| {
            let lower = name.to_ascii_lowercase();
            (lower != name && exists(name) && exists(&lower)).then(|| {
                format!(
                    "{}={name} selects the network {lower}, because it ignores letter case (use the subnet of {name})",
                    label::NET
                )
            })
        });
        let failed = view.containers.assignment_problems.get(&container.name);
        ambiguous.chain(failed.cloned()).collect()
    }
}

impl NodeInner {
    /// Assigns addresses to external containers that request a network.
    ///
    /// Returns the failures by container, and whether a container still waits for an address. The caller reports failures
    /// and retries them when something changes.
    pub(crate) async fn assign_requested_addresses(
        &self,
    ) -> (BTreeMap<ContainerName, Error>, bool) {
        let containers = self.view().containers_without_address();
        let mut errors = BTreeMap::new();
        if containers.is_empty() {
            return (errors, false);
        }
        // The holder of the lock may wait for the result of this reconciliation. The next one assigns the addresses.
        let Ok(_guard) = self.address_change_lock.try_lock() else {
            return (errors, true);
        };
        let mut is_waiting = false;
        for name in containers {
            match self.assign_requested_addresses_of(&name).await {
                // The container was removed in the meantime.
                Err(error) if error.kind() == ErrorKind::NotFound && self.is_gone(&name).await => {}
                Ok(is_assigned) => is_waiting |= !is_assigned,
                Err(error) => errors.extend([(name, error)]),
            }
        }
        let problems = errors.iter().map(|(name, error)| {
            let hint = error.hint().map(|hint| format!(" ({hint})"));
            let problem = format!("has no address: {error}{}", hint.unwrap_or_default());
            (name.clone(), problem)
        });
        self.view().containers.assignment_problems = problems.collect();
        (errors, is_waiting)
    }

    async fn is_gone(&self, name: &ContainerName) -> bool {
        let Ok(runtime) = self.runtime() else {
            return true;
        };
        let result = runtime.inspect(name).await;
        result.is_err_and(|error| error.kind() == ErrorKind::NotFound)
    }

    async fn assign_requested_addresses_of(&self, name: &ContainerName) -> Result<bool> {
        let runtime = self.runtime()?;
        // The known state can be older than the container's label.
        let container = runtime.inspect(name).await?;
        let nets = self.view().unassigned_nets(&container)?;
        let _bindings = self.bind_requested(&container.spec.nets)?;
        for net in &nets {
            self.view().check_no_overlap(*net)?;
            if let Some(demand) = self.pending_demand(*net) {
                return demand.map(|()| false);
            }
        }
        let mut new_ips = Vec::new();
        let overrides = {
            let mut view = self.view();
            let mut overrides = AddressOverrides::from_spec(&container.spec);

            for net in nets {
                let former = view.first_unclaimed(net, container.former_addresses());
                let request = former.map_or(NetRequest::Net(net), NetRequest::Addr);
                let addr = view.assign_address(self.addr, name, &request, &[].into())?;

                new_ips.push(addr.ip());
                overrides = overrides.with_address(addr, view.records.next_logical_time());
            }
            overrides
        };
        self.store_overrides(container, &overrides).await?;
        self.view().finish_assignment(new_ips);
        Ok(true)
    }
}
