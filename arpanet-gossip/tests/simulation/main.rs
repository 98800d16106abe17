//! Simulates clusters in virtual time. Equal seeds give equal results.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod attacks;
mod byzantine;
mod chaos;
mod failures;
mod keys;
mod large;
#[path = "../nodes/mod.rs"]
mod nodes;
mod replication;
mod roles;
mod world;
