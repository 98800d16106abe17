//! Tests with real engines, and with scripted ones.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod api;
mod conformance;
mod driver;
mod engines;
mod image_failures;
mod images;
mod live;
mod other_engines;
mod pull;
mod sidecar;
