//! Reservation of addresses before their container exists, which Docker's IPAM driver interface needs.
//!
//! A reservation is a claim with a reserved container name. The container that later uses the address claims it with the
//! same logical time, and does not conflict with the reservation.

use super::local::HostClaims;
use super::precedence::{address_held_error, is_reservation};
use crate::{AppAddr, AppNet, Claim, Error, Result};

impl HostClaims<'_> {
    /// Restores the reservations of an earlier process, and the last addresses of its containers, from this node's records.
    pub(crate) fn adopt_records(&mut self) {
        for claim in self.claims.claims_of(self.local_node) {
            if is_reservation(self.local_node, claim) {
                let reserved = self.local_claims.reserved.entry(claim.addr);
                reserved.or_insert(claim.logical_time);
            } else {
                self.local_claims.restarts.adopt_claim(claim);
            }
        }
    }

    /// Returns whether a claim of this node has the address already. Fails if another node holds it.
    ///
    /// An engine requests the address again when it restarts a container. The claim of the previous run can still exist.
    pub(crate) fn check_reservable(&mut self, addr: AppAddr) -> Result<bool> {
        let holder = self.claims.holder(addr.ip());
        if holder.is_some_and(|holder| (holder.node, holder.addr) == (self.local_node, addr)) {
            return Ok(true);
        }
        match self
            .claims
            .remote_holder(self.local_node, addr.ip())
            .cloned()
        {
            Some(holder) => Err(self.refuse_reservation(&holder)),
            None => Ok(false),
        }
    }

    /// Reserves an address. `is_chosen` is false if the caller has requested this one.
    pub(crate) fn reserve(&mut self, addr: AppAddr, is_chosen: bool) {
        let logical_time = self.reservation_time(addr);
        self.local_claims.reserved.insert(addr, logical_time);
        self.local_claims.restarts.note_reservation(addr, is_chosen);
    }

    pub(crate) fn release(&mut self, addr: AppAddr) {
        self.local_claims.reserved.remove(&addr);
        self.claims.mark_address_changed(addr.ip());
    }

    /// Returns the logical time of the running container that has the address, or a new one.
    fn reservation_time(&mut self, addr: AppAddr) -> u64 {
        self.local_claims.clock.advance(self.claims);
        let running = self.local_claims.claim_times.get(&addr).copied();
        running.unwrap_or_else(|| self.new_claim_time(addr.ip()))
    }

    pub(crate) fn reservation_conflict(&mut self, addr: AppAddr) -> Option<Error> {
        let claim = self.local_claims.reservation_claim(self.local_node, addr)?;
        let holder = self
            .claims
            .remote_holder(self.local_node, addr.ip())?
            .clone();
        let has_lost = holder.cmp_precedence(&claim).is_lt();
        has_lost.then(|| self.refuse_reservation(&holder))
    }

    fn refuse_reservation(&mut self, holder: &Claim) -> Error {
        self.local_claims.refused.insert(holder.addr.ip());
        address_held_error(holder).with_hint(format!(
            "stop {} on node {} first, or choose another address",
            holder.container, holder.node
        ))
    }

    /// Returns the first of these addresses that is in the network, and that no container has or is about to get.
    pub(crate) fn first_unclaimed(
        &self,
        net: AppNet,
        addrs: impl IntoIterator<Item = AppAddr>,
    ) -> Option<AppAddr> {
        addrs.into_iter().find(|addr| {
            addr.net() == Some(net)
                && self.claims.claims_in(addr.ip().into()).next().is_none()
                && self
                    .containers
                    .addresses_in(addr.ip().into())
                    .all(|(_, names)| {
                        let mut users = names.iter().filter_map(|name| self.containers.get(name));
                        users.all(|it| it.name.is_in_replacement() && it.namespace.is_none())
                    })
                && !self.local_claims.reserved.contains_key(addr)
        })
    }
}
