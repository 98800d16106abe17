//! Reserves addresses and subnets before their container or network exists.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Plumbing;
use crate::cluster::addresses::AddressPreference;
use crate::cluster::claims::RESERVATION_NAME;
use crate::cluster::node::NodeView;
use crate::network::SubnetHold;
use crate::runtime::NetRequest;
use crate::{AppAddr, AppNet, Result};

/// Time that a new network waits for subnets of another node.
const SUBNET_TIMEOUT: Duration = Duration::from_secs(8);

/// # Addresses and subnets
impl Plumbing<'_> {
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
    pub async fn reserve(self, net: AppNet, ip: Option<Ipv4Addr>) -> Result<AppAddr> {
        let node = self.node();
        let is_chosen = ip.is_none();
        let preferred = || {
            let mut view = node.view();
            let preferred = view.addresses.take_preferred(net);
            Some(view.host_claims().first_unclaimed(net, preferred)?.ip())
        };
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
            view.bindings().check_no_overlap(net)?;
            match &request {
                NetRequest::Addr(addr) if view.local_claims.is_reserved(*addr) => (*addr, false),
                request => {
                    let kept = view
                        .allocator()
                        .address_for_restart(net)
                        .filter(|_| ip.is_none());
                    let addr = kept.map_or_else(|| allocate_reservation(&mut view, request), Ok);
                    // The reconciler reports a refusal.
                    let addr = addr.inspect_err(|_| node.wake_reconciler.notify_one())?;
                    view.host_claims().reserve(addr, is_chosen);
                    view.addresses.finish_assignment([addr.ip()]);
                    (addr, true)
                }
            }
        };
        node.view().claims.mark_address_changed(addr.ip());
        let mut report = self.reconciler().reconcile().await;
        let saved = match node.save_current_ipam_state() {
            Ok(()) => node.membership.flush().await,
            saved => saved,
        };
        let error = report.reservation_errors.remove(&addr).or(saved.err());
        let error = error.or_else(|| node.view().host_claims().reservation_conflict(addr));
        match error {
            None => Ok(addr),
            Some(error) => {
                node.wake_reconciler.notify_one();
                if is_new {
                    // The reconciler retries after a failure.
                    let _ = self.release_address(addr).await;
                }
                Err(error)
            }
        }
    }

    /// Same as [`reserve`](Self::reserve), for a container of the network with this name and subnet. The network can be a removed one.
    ///
    /// The container will not reach containers of other networks with the same subnet.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if containers of this host use such a network, and those of [`reserve`](Self::reserve).
    pub async fn reserve_in(
        self,
        name: &str,
        net: AppNet,
        ip: Option<Ipv4Addr>,
    ) -> Result<AppAddr> {
        let _binding = self.node().view().bindings().bind(net, name)?;
        self.reserve(net, ip).await
    }

    /// Releases a reserved address. A second call does nothing.
    ///
    /// A container that uses the address keeps it.
    ///
    /// # Errors
    /// Those of [`Discovery::retract`](crate::Discovery::retract). The node retries in the background.
    pub async fn release(self, addr: AppAddr) -> Result<()> {
        let node = self.node();
        let _guard = node.address_change_lock.lock().await;
        // The link of a container that has ended is gone, although its runtime has not reported that yet.
        let attached = node.overlay.attached().await.unwrap_or_default();
        if attached.iter().all(|(_, it)| it.ip(node.addr) != addr.ip()) {
            node.view().local_claims.restarts.note_release(addr);
        }
        self.release_address(addr).await
    }

    async fn release_address(self, addr: AppAddr) -> Result<()> {
        self.node().view().host_claims().release(addr);
        let mut report = self.reconciler().reconcile().await;
        report
            .other_errors
            .extend(self.node().save_current_ipam_state().err());
        if !report.is_ok() {
            self.node().wake_reconciler.notify_one();
        }
        report.other_errors.into_iter().next().map_or(Ok(()), Err)
    }

    /// Returns the reserved addresses, including those that a container uses.
    #[must_use]
    pub fn reserved_addresses(self) -> Vec<AppAddr> {
        self.node()
            .view()
            .local_claims
            .reserved_addresses()
            .collect()
    }

    /// Makes the next [`reserve`](Self::reserve) without an address take the first of these in its network that no container has.
    ///
    /// The addresses can belong to the ranges of other nodes, so they must be former addresses of a container of this node, which all nodes
    /// avoid. A second call replaces the preference.
    #[must_use]
    pub fn prefer_addresses(self, addrs: Vec<AppAddr>) -> AddressPreference {
        self.node().view().addresses.prefer(addrs)
    }

    /// Whether a container of any node holds this address as a flat (/8) address.
    #[must_use]
    pub fn is_flat_address(self, ip: Ipv4Addr) -> bool {
        self.node()
            .view()
            .claims
            .holder(ip)
            .is_some_and(|claim| claim.net().is_none())
    }

    /// Chooses a subnet of the [pool](crate::cluster::ClusterBuilder::subnet_pool) that no network or host uses, and that no other node
    /// chooses. Keep the result until the network is added. A second call returns another subnet.
    ///
    /// This needs other nodes only when this node has used its stock of subnets, and then waits for at most 8 s.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`](crate::ErrorKind::Exhausted) if all subnets are in use. [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable) if the remaining ones belong to an unreachable
    /// node, or this node is not in a cluster.
    pub async fn choose_subnet(self) -> Result<SubnetHold> {
        let node = self.node();
        let mut reconcile_count = node.reconcile_count.subscribe();
        let deadline = Instant::now() + SUBNET_TIMEOUT;
        loop {
            {
                let mut view = node.view();
                if let Some(subnet) = view.allocator().take_subnet()? {
                    return Ok(subnet);
                }
                let (error, can_wait) = view.allocator().no_free_subnet_error();
                if !can_wait || Instant::now() >= deadline {
                    return Err(error);
                }
                if view.allocator().demand_subnet(deadline) {
                    node.wake_reconciler.notify_one();
                }
            }
            // After the deadline, the next round returns the error.
            let _ = timeout_at(deadline, reconcile_count.changed()).await;
        }
    }

    /// Keeps this node from choosing or granting a subnet, until the result is dropped.
    pub fn hold_subnet(self, net: AppNet) -> SubnetHold {
        self.node().view().allocator().hold_subnet(net)
    }

    /// Returns a /16 that overlaps no network in use, and none in `taken`.
    ///
    /// Another node can return the same one at the same time. [`choose_subnet`](Self::choose_subnet) prevents that.
    ///
    /// # Errors
    /// [`Exhausted`](crate::ErrorKind::Exhausted) if there is none.
    pub fn find_free_network(self, taken: &[AppNet]) -> Result<AppNet> {
        self.node().view().allocator().find_free_network(taken)
    }

    /// Checks that a network does not overlap a different one that has a name or a container.
    ///
    /// # Errors
    /// [`Conflict`](crate::ErrorKind::Conflict) with the other network.
    pub fn check_no_overlap(self, net: AppNet) -> Result<()> {
        self.node().view().bindings().check_no_overlap(net)
    }
}

/// Returns the requested address, or a free one of the requested network.
fn allocate_reservation(view: &mut NodeView, request: &NetRequest) -> Result<AppAddr> {
    if let NetRequest::Addr(addr) = request
        && view.host_claims().check_reservable(*addr)?
    {
        return Ok(*addr);
    }
    view.allocator()
        .assign_address(&RESERVATION_NAME.parse()?, request, &BTreeSet::new())
}
