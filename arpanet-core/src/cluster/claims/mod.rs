//! Which container has which address. A node publishes a *claim* for each address of its containers, and the earliest claim wins.
//!
//! [`ClaimIndex`] has the claims of all nodes. [`LocalClaims`] has those of this host, and [`HostClaims`] changes them.

mod clock;
mod conflicts;
mod index;
mod local;
mod precedence;
mod reservations;
mod restarts;
mod returning;
mod runs;

pub(crate) use self::index::ClaimIndex;
pub(crate) use self::local::{HostClaims, LocalClaims};
pub(crate) use self::precedence::{
    RESERVATION_NAME, address_held_error, is_reservation, reservation_key,
};
pub(crate) use self::returning::ReturningClaims;

#[cfg(test)]
mod tests;
