//! The state of address management.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::fixed::FixedAddresses;
use super::published::PublishedRanges;
use super::subnets::SubnetStock;
use crate::admission::address_set::AddressSet;
use crate::admission::{IpamState, OwnedRanges};
use crate::cluster::claims::{ClaimIndex, LocalClaims};
use crate::cluster::containers::LocalContainers;
use crate::cluster::membership::Members;
use crate::cluster::networks::Networks;
use crate::cluster::records::RecordIndex;
use crate::network::SubnetPool;
use crate::{AppAddr, AppNet, NodeAddr};

/// Time that an assigned address is reserved for a container that is being created.
const ASSIGNMENT_TTL: Duration = Duration::from_secs(30);

/// A network in which this node needs an address and has none.
#[derive(Debug)]
pub(super) struct AddressDemand {
    pub(super) created: Instant,
    /// When a container last needed an address.
    pub(super) last_needed: Instant,
    /// When this node last requested addresses.
    pub(super) last_request: Option<Instant>,
    /// Members that had no free address.
    pub(super) declined_by: BTreeSet<NodeAddr>,
    /// Whether the last request was sent to start a reclaim. An empty grant then does not count as a refusal.
    pub(super) awaits_reclaim: bool,
}

/// The addresses that this node owns, assigns and requests.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    pub(super) ranges: OwnedRanges,
    /// The ranges on disk, which may be published.
    stored_ranges: OwnedRanges,
    /// The ranges that came from a backup, until they have been compared with those of all members.
    pub(super) restored_ranges: Option<OwnedRanges>,
    pub(crate) published: PublishedRanges,
    pub(super) subnets: SubnetStock,
    pub(crate) fixed: FixedAddresses,
    pub(super) demands: BTreeMap<AppNet, AddressDemand>,
    /// Addresses assigned to containers that are being created.
    pub(super) recently_assigned: BTreeMap<Ipv4Addr, Instant>,
    /// When this node last searched for addresses without an owner.
    pub(super) last_search: Option<Instant>,
    /// Addresses without an owner by /16, and when they were first found.
    pub(super) unowned: BTreeMap<AppNet, (Instant, AddressSet)>,
    /// Since when a restored node knows the ranges of all members.
    pub(super) complete_since: Option<Instant>,
    /// Whether the next reconciliation must update the ranges.
    pub(super) needs_update: bool,
    /// Whether members have changed, so that all networks have to be checked again.
    pub(super) have_members_changed: bool,
    /// Networks in which this node may need a share in advance.
    pub(super) unchecked_nets: BTreeSet<AppNet>,
    /// /16s that may have addresses without an owner.
    pub(super) unchecked_blocks: BTreeSet<AppNet>,
    /// Why the ranges could not be stored or published.
    pub(crate) last_error: Option<String>,
    /// The addresses that the next reservations get.
    preferred: Weak<parking_lot::Mutex<Vec<AppAddr>>>,
}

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

impl Addresses {
    pub(crate) fn restore(&mut self, stored: &IpamState, pool: SubnetPool) {
        self.ranges = stored.ranges.clone();
        self.stored_ranges = stored.ranges.clone();
        self.restored_ranges = stored.restored_ranges.clone();
        self.fixed.stored = stored.fixed_addresses.clone();
        self.subnets.pool = pool;
    }

    pub(crate) fn is_stored_in(&self, stored: &IpamState) -> bool {
        self.ranges == stored.ranges
            && self.restored_ranges == stored.restored_ranges
            && self.fixed.stored == stored.fixed_addresses
    }

    pub(crate) fn store_in(&self, stored: &mut IpamState) {
        stored.ranges = self.ranges.clone();
        stored.restored_ranges = self.restored_ranges.clone();
        stored.fixed_addresses = self.fixed.stored.clone();
    }

    /// Makes the next update check all networks again.
    pub(crate) const fn note_member_change(&mut self) {
        self.have_members_changed = true;
        self.needs_update = true;
    }

    /// Whether another update is needed soon, even if nothing changes.
    pub(crate) const fn needs_update(&self) -> bool {
        self.needs_update
    }

    /// Returns the ranges on disk, which may be published.
    pub(crate) const fn stored_ranges(&self) -> &OwnedRanges {
        &self.stored_ranges
    }

    pub(crate) fn has_unstored_ranges(&self) -> bool {
        self.stored_ranges != self.ranges
    }

    pub(crate) fn mark_ranges_stored(&mut self) {
        self.stored_ranges = self.ranges.clone();
    }

    /// Whether a change of the ranges is still being stored.
    pub(crate) fn is_storing_ranges(&self) -> bool {
        self.has_unstored_ranges() && self.last_error.is_none()
    }

    /// Notes that a container needs an address of a network. Returns since when that is so.
    pub(crate) fn add_demand(&mut self, net: AppNet) -> Instant {
        let now = Instant::now();
        self.needs_update = true;
        let demand = self.demands.entry(net).or_insert_with(|| AddressDemand {
            created: now,
            last_needed: now,
            last_request: None,
            declined_by: BTreeSet::new(),
            awaits_reclaim: false,
        });
        demand.last_needed = now;
        demand.created
    }

    /// Returns since when this node needs an address of a network, unless it no longer requests one.
    pub(crate) fn demanded_since(&self, net: AppNet) -> Option<Instant> {
        Some(self.demands.get(&net)?.created)
    }

    /// Ends the reservation of addresses whose containers now exist, or were not created.
    pub(crate) fn finish_assignment(&mut self, ips: impl IntoIterator<Item = Ipv4Addr>) {
        for ip in ips {
            self.recently_assigned.remove(&ip);
        }
    }

    /// Returns the addresses that are reserved for containers being created.
    pub(super) fn recently_assigned(&self) -> impl Iterator<Item = Ipv4Addr> {
        let assigned = self.recently_assigned.iter();
        let recent = assigned.filter(|(_, since)| since.elapsed() < ASSIGNMENT_TTL);
        recent.map(|(ip, _)| *ip)
    }

    /// Replaces the addresses that the next reservations get.
    pub(crate) fn prefer(&mut self, addrs: Vec<AppAddr>) -> AddressPreference {
        let addrs = Arc::new(parking_lot::Mutex::new(addrs));
        self.preferred = Arc::downgrade(&addrs);
        AddressPreference(addrs)
    }

    /// Removes the preferred addresses of a network, and returns them.
    pub(crate) fn take_preferred(&self, net: AppNet) -> Vec<AppAddr> {
        let Some(preferred) = self.preferred.upgrade() else {
            return Vec::new();
        };
        preferred
            .lock()
            .extract_if(.., |it| it.net() == Some(net))
            .collect()
    }
}

/// Assigns addresses and subnets, and exchanges ranges with other nodes.
pub(crate) struct Allocator<'a> {
    pub(crate) local_node: NodeAddr,
    pub(crate) addresses: &'a mut Addresses,
    pub(crate) records: &'a RecordIndex,
    pub(crate) members: &'a Members,
    pub(crate) containers: &'a LocalContainers,
    pub(crate) claims: &'a ClaimIndex,
    pub(crate) local_claims: &'a LocalClaims,
    pub(crate) networks: &'a Networks,
}
