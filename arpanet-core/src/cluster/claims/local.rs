//! The state of this host's claims.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use tokio::time::Instant;

use super::clock::ClaimClock;
use super::index::ClaimIndex;
use super::precedence::RESERVATION_NAME;
use super::restarts::Restarts;
use crate::addr::OVERLAY;
use crate::admission::IpamState;
use crate::cluster::containers::{LocalContainers, active_namespace};
use crate::cluster::records::record;
use crate::overlay::NetNamespace;
use crate::runtime::Container;
use crate::{AppAddr, Claim, ContainerName, NodeAddr};

/// A container from its start to its stop.
#[derive(Debug)]
pub(super) struct ContainerRun {
    pub(super) id: String,
    pub(super) namespace: NetNamespace,
    pub(super) claim_times: BTreeMap<AppAddr, u64>,
}

impl ContainerRun {
    pub(super) fn is_of(&self, container: &Container) -> bool {
        self.id == container.id && active_namespace(container) == Some(&self.namespace)
    }
}

/// The claims and reservations of this host.
#[derive(Debug, Default)]
pub(crate) struct LocalClaims {
    /// See [`IpamState::reserved`].
    pub(super) reserved: BTreeMap<AppAddr, u64>,
    /// See [`IpamState::claim_times`].
    pub(super) claim_times: BTreeMap<AppAddr, u64>,
    /// See [`IpamState::container_addrs`].
    pub(crate) container_addrs: BTreeSet<AppAddr>,
    pub(crate) clock: ClaimClock,
    pub(crate) restarts: Restarts,
    /// Addresses that could not be reserved, because another node holds them. An event is due for their containers.
    pub(super) refused: BTreeSet<Ipv4Addr>,
    /// Addresses whose claim is about to be renewed, and since when it has won.
    pub(super) winning_since: BTreeMap<AppAddr, Instant>,
    pub(super) runs: BTreeMap<ContainerName, ContainerRun>,
    pub(super) unnamed_runs: VecDeque<ContainerRun>,
    /// Attachments of an earlier process, until the containers are known. Each has its logical time, unless that is lost.
    pub(super) adopted: BTreeMap<AppAddr, (ContainerName, Option<u64>)>,
}

impl LocalClaims {
    pub(crate) fn restore(&mut self, stored: &IpamState) {
        self.reserved = stored.reserved.clone();
        self.claim_times = stored.claim_times.clone();
        self.container_addrs = stored.container_addrs.clone();
    }

    pub(crate) fn is_stored_in(&self, stored: &IpamState) -> bool {
        self.reserved == stored.reserved
            && self.claim_times == stored.claim_times
            && self.container_addrs == stored.container_addrs
    }

    pub(crate) fn store_in(&self, stored: &mut IpamState) {
        stored.reserved = self.reserved.clone();
        stored.claim_times = self.claim_times.clone();
        stored.container_addrs = self.container_addrs.clone();
    }

    /// Whether a reconciliation is needed soon, even if nothing changes.
    pub(crate) fn is_waiting(&self) -> bool {
        self.clock.is_waiting() || !self.winning_since.is_empty()
    }

    pub(super) fn addresses_of(
        &self,
        names: &BTreeSet<ContainerName>,
    ) -> impl Iterator<Item = AppAddr> {
        let runs = names.iter().filter_map(|name| self.runs.get(name));
        runs.flat_map(|run| run.claim_times.keys().copied())
    }

    /// Returns the logical time of a container's claim.
    pub(crate) fn time_of(&self, name: &ContainerName, addr: AppAddr) -> Option<u64> {
        self.runs.get(name)?.claim_times.get(&addr).copied()
    }

    /// Returns the logical time of an attachment of an earlier process.
    pub(super) fn adopted_time(&self, addr: AppAddr) -> Option<u64> {
        self.adopted.get(&addr)?.1
    }

    /// Notes the addresses of all containers. A restarted node needs them while the runtime is not available.
    pub(crate) fn record_container_addresses(&mut self, containers: &LocalContainers) {
        let current = containers.addresses_in(OVERLAY).map(|(addr, _)| *addr);
        self.container_addrs = current
            .chain(self.restarts.kept_addresses(containers))
            .collect();
    }

    pub(crate) fn reserved_addresses(&self) -> impl Iterator<Item = AppAddr> {
        self.reserved.keys().copied()
    }

    pub(crate) fn is_reserved(&self, addr: AppAddr) -> bool {
        self.reserved.contains_key(&addr)
    }

    /// Iterates over the addresses in a CIDR that are in use without a known container.
    ///
    /// These are the reserved addresses, and the stored ones until the runtime has listed the containers.
    pub(crate) fn addresses_without_container(
        &self,
        cidr: Ipv4Net,
        containers: &LocalContainers,
    ) -> impl Iterator<Item = AppAddr> {
        let reserved = self
            .reserved
            .range(AppAddr::bounds(cidr))
            .map(|(addr, _)| addr);
        let stored = self.container_addrs.range(AppAddr::bounds(cidr));
        reserved
            .chain(stored.filter(|_| !containers.are_known()))
            .copied()
    }

    /// Returns the claims of the reservations in a CIDR, by record key.
    pub(crate) fn reservation_claims(
        &self,
        local_node: NodeAddr,
        cidr: ipnet::Ipv4Net,
    ) -> BTreeMap<String, Claim> {
        self.reserved
            .range(AppAddr::bounds(cidr))
            .filter_map(|(addr, _)| self.reservation_claim(local_node, *addr))
            .map(|claim| (record::claim_key(claim.addr.ip(), &claim.container), claim))
            .collect()
    }

    pub(super) fn reservation_claim(&self, local_node: NodeAddr, addr: AppAddr) -> Option<Claim> {
        let logical_time = *self.reserved.get(&addr)?;
        let name = RESERVATION_NAME.parse().ok()?;
        Some(Claim::new(addr, local_node, name, logical_time))
    }
}

/// Changes the claims of this host.
pub(crate) struct HostClaims<'a> {
    pub(crate) local_node: NodeAddr,
    pub(crate) local_claims: &'a mut LocalClaims,
    pub(crate) claims: &'a mut ClaimIndex,
    pub(crate) containers: &'a LocalContainers,
}
