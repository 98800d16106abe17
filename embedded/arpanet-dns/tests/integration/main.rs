//! Tests of the DNS server on loopback.

#![allow(clippy::unwrap_used)]

mod fairness;
mod forward_zone;
mod names;
mod network_order;
mod pause;
mod sizes;
mod test_server;
mod upstream;
