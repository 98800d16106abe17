//! Simulates clusters in virtual time. Equal seeds give equal results.

mod attacks;
mod byzantine;
mod chaos;
mod failures;
mod keys;
mod large;
mod relays;
mod replication;
mod roles;
mod world;
