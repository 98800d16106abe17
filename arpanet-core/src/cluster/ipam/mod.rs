//! Management of container addresses (IPAM).
//!
//! Each node assigns addresses from ranges of its own, which it requests from other nodes. Start with [`ranges`].

mod address;
mod allocator;
mod claim_clock;
mod conflicts;
mod fixed_addresses;
mod local_claims;
mod overrides;
mod preferences;
mod ranges;
mod reservations;
mod restarts;
mod restored_ranges;
mod returning_claims;
mod subnets;

pub(super) use self::allocator::AllocatorState;
pub(super) use self::fixed_addresses::{FIXED_PREFIX, FixedAddresses};
pub(super) use self::local_claims::{ClaimState, LOGICAL_TIME_LABEL, active_namespace};
pub(super) use self::overrides::{ADDRESSES_LABEL, AddressOverrides, effective_addresses};
pub use self::preferences::AddressPreference;
pub(super) use self::reservations::{is_reservation, reservation_key};
pub(super) use self::restarts::Restarts;
pub(super) use self::subnets::SubnetStock;
