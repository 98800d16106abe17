//! Gives a successor an address of its predecessors. Docker's request for an address does not name its container.

use std::sync::Arc;

use crate::cluster::Cluster;
use crate::cluster::node_view::NodeView;
use crate::runtime::{Container, ContainerState};
use crate::{AppAddr, AppNet};

/// The addresses that the next reservations get. Dropping it withdraws those that are left.
#[derive(Debug)]
pub struct AddressPreference(Arc<parking_lot::Mutex<Vec<AppAddr>>>);

impl AddressPreference {
    /// Whether each of its networks has had a reservation.
    #[must_use]
    pub fn is_used(&self) -> bool {
        self.0.lock().is_empty()
    }
}

impl Cluster {
    /// Makes the next [`reserve`](Self::reserve) without an address take the first of these in its network that no container has.
    ///
    /// The addresses can belong to the ranges of other nodes, so they must be former addresses of a container of this node, which all nodes
    /// avoid. A second call replaces the preference.
    #[must_use]
    pub fn prefer_addresses(&self, addrs: Vec<AppAddr>) -> AddressPreference {
        let addrs = Arc::new(parking_lot::Mutex::new(addrs));
        self.node.view().preferred_addresses = Arc::downgrade(&addrs);
        AddressPreference(addrs)
    }
}

impl NodeView {
    pub(super) fn take_preferred_address(&self, net: AppNet) -> Option<AppAddr> {
        let preferred = self.preferred_addresses.upgrade()?;
        let mut preferred = preferred.lock();
        let in_net = Vec::from_iter(preferred.extract_if(.., |it| it.net() == Some(net)));
        self.first_unclaimed(net, in_net)
    }

    /// Returns the first of these addresses that is in the network, and that no container has or is about to get.
    pub(crate) fn first_unclaimed(
        &self,
        net: AppNet,
        addrs: impl IntoIterator<Item = AppAddr>,
    ) -> Option<AppAddr> {
        addrs.into_iter().find(|addr| {
            addr.net() == Some(net)
                && self.records.claims_in(addr.ip().into()).next().is_none()
                && self
                    .containers
                    .addresses_in(addr.ip().into())
                    .all(|(_, names)| {
                        let mut users = names.iter().filter_map(|name| self.containers.get(name));
                        users.all(|it| it.suffix().is_some() && it.namespace.is_none())
                    })
                && !self.ipam.reserved.contains_key(addr)
        })
    }

    /// Iterates over the former addresses of this host's containers. As in Docker, a container that has merely exited keeps none.
    pub(super) fn kept_addresses(&self) -> impl Iterator<Item = AppAddr> {
        let keeps = |it: &&Container| {
            !matches!(it.state, ContainerState::Exited { .. }) || it.suffix().is_some()
        };
        let containers = self.containers.values().filter(keeps);
        containers.flat_map(|container| self.former_addresses(container))
    }
}
