//! Tests the overlay between hosts in network namespaces. Each host has a simulated weave router, or a real one if
//! `ARPANET_WEAVER` is the path of its program.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod conformance;
mod faults;
mod hosts;
mod real;
mod recordings;
mod underlay;
mod weave_quirks;
