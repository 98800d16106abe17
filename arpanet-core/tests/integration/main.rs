//! The cluster logic with mocked layers, and in simulated clusters.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod layers;
mod mocked;
mod simulated;
