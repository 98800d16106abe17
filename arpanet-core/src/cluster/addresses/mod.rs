//! Management of container addresses (IPAM).
//!
//! Each node assigns addresses from [`ranges`] of its own, which it requests from other nodes. [`Addresses`] has the state, and
//! [`Allocator`] changes it.

mod assignment;
mod fixed;
mod published;
mod ranges;
mod reclaim;
mod state;
mod subnets;
mod transfers;

pub(crate) use self::assignment::{GRANT_TIMEOUT, MAX_GRANT_WAIT};
pub use self::state::AddressPreference;
pub(crate) use self::state::{Addresses, Allocator};

#[cfg(test)]
mod tests;
