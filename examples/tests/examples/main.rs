//! Tests of the example programs.

#![allow(clippy::unwrap_used)]

mod conformance;
mod guides;
mod paas;
