//! Management of container addresses (IPAM).
//!
//! Each node assigns addresses from ranges of its own, which it requests from other nodes. Start with [`ranges`].

mod address;
mod allocator;
mod networks;
mod overrides;
mod ranges;
mod reservations;

pub(super) use self::allocator::AllocatorState;
pub use self::networks::NamedNetwork;
pub(super) use self::networks::requested_net;
pub(super) use self::overrides::{ADDRESSES_LABEL, AddressOverrides, effective_addresses};
pub(super) use self::reservations::{is_reservation, is_reservation_key};
