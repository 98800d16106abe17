//! Finds the containers of this host whose address another container holds, without I/O.

use std::collections::BTreeSet;

use super::local::HostClaims;
use crate::cluster::containers::{active_namespace, effective_addresses};
use crate::cluster::event::ClusterEvent;
use crate::runtime::Container;
use crate::{AppAddr, Claim, ContainerName};

impl HostClaims<'_> {
    /// Returns the claim that takes precedence over a claim of this node. The reservation of its address does not compete.
    pub(crate) fn superseding_claim(&self, claim: &Claim) -> Option<Claim> {
        let (local_node, ip) = (claim.node, claim.addr.ip());
        let reservations = self
            .local_claims
            .reservation_claims(local_node, ip.into())
            .into_values();
        let remote = self.claims.remote_holder(local_node, ip).cloned();
        if remote.is_some() && self.claims.is_hidden(local_node, &claim.container) {
            return remote;
        }
        (remote.into_iter())
            .chain(self.container_claims(ip))
            .chain(reservations.filter(|reservation| reservation.addr != claim.addr))
            .filter(|rival| rival.cmp_precedence(claim).is_lt())
            .min_by(Claim::cmp_precedence)
    }

    /// Returns the claims that hold addresses of a container, which can be stopped.
    pub(crate) fn lost_addresses(&self, container: &Container) -> Vec<Claim> {
        let local_node = self.local_node;
        let winner = |(addr, _): (AppAddr, _)| {
            let name = &container.name;
            // The next start of a stopped container loses against all claims.
            let time = match active_namespace(container) {
                Some(_) => self.local_claims.time_of(name, addr)?,
                None => u64::MAX,
            };
            let winner =
                self.superseding_claim(&Claim::new(addr, local_node, name.clone(), time))?;
            ((winner.node, &winner.container) != (local_node, name)).then_some(winner)
        };
        let addrs = effective_addresses(&container.spec).into_iter();
        addrs.filter_map(winner).collect()
    }

    /// Returns an event for each stopped container whose address could not be reserved.
    ///
    /// An engine does not name the container for which it requests an address. After a reboot, it lists its containers only later.
    pub(crate) fn take_refusal_events(&mut self) -> Vec<ClusterEvent> {
        let mut events = Vec::new();
        for ip in std::mem::take(&mut self.local_claims.refused) {
            let Some(new_owner) = self
                .claims
                .remote_holder(self.local_node, ip)
                .map(|holder| holder.node)
            else {
                continue;
            };
            let is_stopped = |name: &&ContainerName| {
                let container = self.containers.get(*name);
                container.and_then(active_namespace).is_none()
            };
            let users: Vec<(&AppAddr, &BTreeSet<ContainerName>)> =
                self.containers.addresses_in(ip.into()).collect();
            if users.is_empty() {
                self.local_claims.refused.insert(ip);
            }
            for (addr, names) in users {
                let stopped = names.iter().filter(is_stopped);
                events.extend(stopped.map(|name| ClusterEvent::AddressLost {
                    container: name.clone(),
                    addr: *addr,
                    new_owner,
                }));
            }
        }
        events
    }
}
