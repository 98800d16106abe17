//! Servers and clients that the tests and benchmarks of several crates share. This crate is not published.

#![allow(clippy::unwrap_used, reason = "an error fails the test")]

#[cfg(feature = "browser")]
pub mod browser;
pub mod dns_load;

#[cfg(feature = "registry")]
pub mod registry;
#[cfg(feature = "weave-router")]
pub mod weave_router;
