//! Hands the name of a replica over from one container to the next, without a failed request. Deploys, moves and failover all end here.
//!
//! The [`driver`] lists the [`members`] of a service, and applies one [step](crate::decisions::steps) after another. The node of a
//! container waits for its [`readiness`], and does its [`retirement`]. [`upkeep`] continues what a client or another node has left, and
//! [`ending`] lets a client stop or remove a replica in between. A [`withdrawal`] precedes each other stop or restart of a server.

mod conversations;
pub(crate) mod driver;
pub(crate) mod ending;
pub(crate) mod groups;
pub(crate) mod launch;
pub(crate) mod listing;
pub(crate) mod members;
pub(crate) mod monitor;
pub(crate) mod readiness;
pub(crate) mod retirement;
pub(crate) mod rolling_restart;
pub(crate) mod sidecars;
pub(crate) mod sockets;
pub(crate) mod succession;
pub(super) mod upkeep;
pub(crate) mod withdrawal;
