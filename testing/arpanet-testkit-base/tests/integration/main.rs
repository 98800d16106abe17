//! Tests of the simulated backends and of the conformance suites.

#![allow(clippy::unwrap_used)]

mod conformance;
mod world;
