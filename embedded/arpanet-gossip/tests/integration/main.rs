//! Tests of clusters on loopback, and of simulated ones.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod admission;
mod conformance;
mod discovery;
mod loopback;
mod nodes;
mod simulation;
