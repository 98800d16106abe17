//! Tests of tunnels and of the overlay between simulated hosts.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod attacker;
mod overlay;
mod tunnel;
mod tunnel_pair;
