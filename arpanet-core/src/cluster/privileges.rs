//! Containers that can reach more than their own networks.

use std::net::Ipv4Addr;

use super::Cluster;
use super::ipam::effective_addresses;
use crate::overlay::AttachAddr;
use crate::runtime::Container;

/// Whether an address reaches every host and Docker API of the cluster.
///
/// These are addresses in plugin subnets and flat (/8) addresses. A container with one can get root access to all hosts.
pub(super) fn is_privileged(addr: AttachAddr) -> bool {
    match addr {
        AttachAddr::Application(addr) => addr.net().is_none(),
        AttachAddr::Plugin(_) => true,
    }
}

impl Cluster {
    /// Whether a container of any node holds this address as a flat (/8) address.
    #[must_use]
    pub fn is_flat_address(&self, ip: Ipv4Addr) -> bool {
        self.node
            .view()
            .records
            .holder(ip)
            .is_some_and(|claim| claim.net().is_none())
    }

    /// Returns the addresses by which a container can reach every host and Docker API of the cluster.
    ///
    /// These are addresses in plugin subnets and flat (/8) addresses. The container does not have to run.
    #[must_use]
    pub fn privileged_addresses(&self, container: &Container) -> Vec<Ipv4Addr> {
        let spec = &container.spec;
        let application = effective_addresses(spec).into_iter();
        let application = application.map(|(addr, _)| AttachAddr::Application(addr));
        application
            .chain(spec.plugin.map(AttachAddr::Plugin))
            .filter(|addr| is_privileged(*addr))
            .map(|addr| addr.ip(self.node.addr))
            .collect()
    }
}
