//! Which container has which address. A node publishes a *claim* for each address of its containers, and the earliest claim wins.
//!
//! [`ClaimIndex`] has the claims of all nodes. [`LocalClaims`] has those of this host, and [`HostClaims`] changes them.
//!
//! A returning node can still have the claims of containers that ended with a reboot. If another container now uses the address, such a claim is ignored until its node confirms it,
//! for up to 3 s. So the replacement is not interrupted.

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
