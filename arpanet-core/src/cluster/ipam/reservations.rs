//! Reservation of addresses before their container exists, which Docker's IPAM driver interface needs.
//!
//! A reservation is a claim with a reserved container name. The container that later uses the address claims it with the
//! same logical time, and does not conflict with the reservation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use super::address::address_held_error;
use crate::addr::OVERLAY;
use crate::cluster::node_view::NodeView;
use crate::cluster::{Cluster, NodeInner, record};
use crate::network::NetworkSettings;
use crate::runtime::NetRequest;
use crate::{AppAddr, AppNet, Claim, ContainerName, Error, NodeAddr, Result};

/// The container name in claims for reserved addresses.
const RESERVATION_NAME: &str = "reserved";
/// Time for which the new address of a container waits for the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a claim is a reservation of this node.
pub(crate) fn is_reservation(node: NodeAddr, claim: &Claim) -> bool {
    claim.node == node && claim.container.as_str() == RESERVATION_NAME
}

/// Returns the key of the record that reserves an address.
pub(crate) fn reservation_key(ip: Ipv4Addr) -> String {
    record::claim_key(ip, RESERVATION_NAME)
}

impl NodeView {
    /// Restores the reservations of an earlier process from this node's records.
    pub(crate) fn adopt_reservations(&mut self, local_node: NodeAddr) {
        let reservations: Vec<(AppAddr, u64)> = self
            .records
            .claims_of(local_node)
            .filter(|(_, claim)| is_reservation(local_node, claim))
            .map(|(_, claim)| (claim.addr, claim.logical_time))
            .collect();
        for (addr, logical_time) in reservations {
            self.ipam.reserved.entry(addr).or_insert(logical_time);
        }
    }

    /// Returns the claims of the reservations in a CIDR, by record key.
    pub(crate) fn reservation_claims(
        &self,
        local_node: NodeAddr,
        cidr: ipnet::Ipv4Net,
    ) -> BTreeMap<String, Claim> {
        self.ipam
            .reserved
            .range(AppAddr::bounds(cidr))
            .filter_map(|(addr, _)| self.reservation_claim(local_node, *addr))
            .map(|claim| (record::claim_key(claim.addr.ip(), &claim.container), claim))
            .collect()
    }

    fn reservation_claim(&self, local_node: NodeAddr, addr: AppAddr) -> Option<Claim> {
        let logical_time = *self.ipam.reserved.get(&addr)?;
        let name = RESERVATION_NAME.parse().ok()?;
        Some(Claim::new(addr, local_node, name, logical_time))
    }

    /// Stores the addresses of this host's containers. A restarted node needs them while the runtime is not available.
    pub(crate) fn record_container_addresses(&mut self) {
        if self.containers_known
            && !std::mem::replace(&mut self.containers.are_addresses_recorded, true)
        {
            self.ipam.container_addrs = self
                .containers
                .addresses_in(OVERLAY)
                .map(|(addr, _)| *addr)
                .chain(self.kept_addresses())
                .collect();
        }
    }

    /// Returns the addresses of a network that must not be assigned: claimed and reserved ones, and those of exited containers.
    pub(crate) fn addresses_in_use(&self, net: AppNet) -> BTreeSet<Ipv4Addr> {
        let cidr = net.cidr();
        let mut in_use = self.records.claimed_addresses(cidr);
        in_use.extend(self.recently_assigned());
        let settings = self.settings_of(net).into_iter();
        in_use.extend(settings.flat_map(NetworkSettings::excluded_addresses));
        in_use.extend(
            self.ipam
                .reserved
                .range(AppAddr::bounds(cidr))
                .map(|(addr, _)| addr.ip()),
        );
        if !self.containers_known {
            in_use.extend(
                self.ipam
                    .container_addrs
                    .range(AppAddr::bounds(cidr))
                    .map(|addr| addr.ip()),
            );
        }
        self.add_container_addresses(net, &mut in_use);
        in_use
    }
}

impl Cluster {
    /// Reserves an address for a future container: the given one, or any free one of the network.
    ///
    /// No other node can use the address until [`release`](Self::release). A container of this node that requests it takes
    /// it over. If only one container has just ended in the network, its address is preferred, because it can be restarting.
    /// If this node has reserved the address already, nothing changes.
    ///
    /// # Errors
    /// - [`Conflict`](crate::ErrorKind::Conflict) if another node has the address, or the network overlaps another one
    /// - [`Exhausted`](crate::ErrorKind::Exhausted) if the network has no free address
    /// - errors of discovery and of the store
    ///
    /// After an error, nothing is reserved.
    pub async fn reserve(&self, net: AppNet, ip: Option<Ipv4Addr>) -> Result<AppAddr> {
        let node = &self.node;
        let is_chosen = ip.is_none();
        let preferred = || Some(node.view().take_preferred_address(net)?.ip());
        let ip = ip.or_else(preferred);
        let request = match ip {
            None => NetRequest::Net(net),
            Some(ip) => NetRequest::Addr(net.addr(ip)?),
        };
        let _guard = match ip {
            None => node.lock_with_free_address(net).await?,
            Some(_) => node.address_change_lock.lock().await,
        };
        let (addr, is_new) = {
            let mut view = node.view();
            view.check_no_overlap(net)?;
            match &request {
                NetRequest::Addr(addr) if view.ipam.reserved.contains_key(addr) => (*addr, false),
                request => {
                    let kept = view
                        .address_for_restart(node.addr, net)
                        .filter(|_| ip.is_none());
                    let addr =
                        kept.map_or_else(|| view.allocate_reservation(node.addr, request), Ok);
                    // The reconciler reports a refusal.
                    let addr = addr.inspect_err(|_| node.wake_reconciler.notify_one())?;
                    let logical_time = view.reservation_time(node.addr, addr);
                    view.ipam.reserved.insert(addr, logical_time);
                    view.restarts.note_reservation(addr, is_chosen);
                    view.finish_assignment([addr.ip()]);
                    (addr, true)
                }
            }
        };
        node.view().records.changes.claims.insert(addr.ip());
        let mut report = node.reconcile().await;
        let saved = match node.save_current_ipam_state() {
            Ok(()) => node.membership.flush().await,
            saved => saved,
        };
        let error = report.reservation_errors.remove(&addr).or(saved.err());
        let error = error.or_else(|| node.view().reservation_conflict(node.addr, addr));
        match error {
            None => Ok(addr),
            Some(error) => {
                node.wake_reconciler.notify_one();
                if is_new {
                    // The reconciler retries after a failure.
                    let _ = node.release_address(addr).await;
                }
                Err(error)
            }
        }
    }

    /// Releases a reserved address. A second call does nothing.
    ///
    /// A container that uses the address keeps it.
    ///
    /// # Errors
    /// Those of [`Discovery::retract`](crate::Discovery::retract). The node retries in the background.
    pub async fn release(&self, addr: AppAddr) -> Result<()> {
        let node = &self.node;
        let _guard = node.address_change_lock.lock().await;
        // The link of a container that has ended is gone, although its runtime has not reported that yet.
        let attached = node.overlay.attached().await.unwrap_or_default();
        if attached.iter().all(|(_, it)| it.ip(node.addr) != addr.ip()) {
            node.view().restarts.note_release(addr);
        }
        node.release_address(addr).await
    }

    /// Returns a /16 that overlaps no network in use, and none in `taken`.
    ///
    /// Another node can return the same one at the same time. [`choose_subnet`](Self::choose_subnet) prevents that.
    ///
    /// # Errors
    /// [`Exhausted`](crate::ErrorKind::Exhausted) if there is none.
    pub fn find_free_network(&self, taken: &[AppNet]) -> Result<AppNet> {
        self.node.view().find_free_network(taken)
    }

    /// Checks that a network does not overlap a different one that has a name or a container.
    ///
    /// # Errors
    /// [`Conflict`](crate::ErrorKind::Conflict) with the other network.
    pub fn check_no_overlap(&self, net: AppNet) -> Result<()> {
        self.node.view().check_no_overlap(net)
    }

    /// Returns a claim of another node to an address in this network.
    pub(crate) fn remote_claim_in(&self, net: AppNet) -> Option<Claim> {
        let view = self.node.view();
        let mut claims = view.records.claims_in(net.cidr());
        claims.find(|claim| claim.node != self.node.addr).cloned()
    }

    /// Returns the reserved addresses, including those that a container uses.
    #[must_use]
    pub fn reserved_addresses(&self) -> Vec<AppAddr> {
        self.node.view().ipam.reserved.keys().copied().collect()
    }
}

impl NodeView {
    fn allocate_reservation(
        &mut self,
        local_node: NodeAddr,
        request: &NetRequest,
    ) -> Result<AppAddr> {
        if let NetRequest::Addr(addr) = request {
            // An engine requests the address again when it restarts a container. The claim of the previous run can still exist.
            let holder = self.records.holder(addr.ip());
            if holder.is_some_and(|holder| (holder.node, holder.addr) == (local_node, *addr)) {
                return Ok(*addr);
            }
            if let Some(holder) = self.remote_holder(local_node, addr.ip()).cloned() {
                return Err(self.refuse_reservation(&holder));
            }
        }
        let name: ContainerName = RESERVATION_NAME.parse()?;

        self.assign_address(local_node, &name, request, &BTreeSet::new())
    }

    /// Returns the logical time of the running container that has the address, or a new one.
    fn reservation_time(&mut self, local_node: NodeAddr, addr: AppAddr) -> u64 {
        self.advance_claim_clock();
        let running = self.ipam.claim_times.get(&addr).copied();
        running.unwrap_or_else(|| self.new_claim_time(local_node, addr.ip()))
    }

    fn reservation_conflict(&mut self, local_node: NodeAddr, addr: AppAddr) -> Option<Error> {
        let claim = self.reservation_claim(local_node, addr)?;
        let holder = self.remote_holder(local_node, addr.ip())?.clone();
        let has_lost = holder.cmp_precedence(&claim).is_lt();
        has_lost.then(|| self.refuse_reservation(&holder))
    }

    fn refuse_reservation(&mut self, holder: &Claim) -> Error {
        self.claims.refused.insert(holder.addr.ip());
        address_held_error(holder).with_hint(format!(
            "stop {} on node {} first, or choose another address",
            holder.container, holder.node
        ))
    }
}

impl NodeInner {
    /// Stores the current IPAM state in the background.
    pub(crate) fn save_current_ipam_state(&self) -> Result<()> {
        // During startup, nothing is stored yet. The next reconciliation stores the state.
        self.membership.save_ipam_state(&self.view().ipam).map(drop)
    }

    /// Stores addresses before a container gets them. Otherwise, a node that restarts without its runtime could reserve them again.
    pub(crate) async fn store_container_addresses(&self, addrs: impl Iterator<Item = AppAddr>) {
        self.view().ipam.container_addrs.extend(addrs);
        // A full or blocked disk must not keep a container from its network. The reconciler reports it.
        if self.save_current_ipam_state().is_ok() {
            let _ = tokio::time::timeout(STORE_TIMEOUT, self.membership.flush()).await;
        }
    }

    async fn release_address(&self, addr: AppAddr) -> Result<()> {
        self.view().ipam.reserved.remove(&addr);
        self.view().records.changes.claims.insert(addr.ip());
        let mut report = self.reconcile().await;
        report
            .other_errors
            .extend(self.save_current_ipam_state().err());
        if !report.is_ok() {
            self.wake_reconciler.notify_one();
        }
        report.other_errors.into_iter().next().map_or(Ok(()), Err)
    }
}
