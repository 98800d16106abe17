#![doc = include_str!("../README.md")]

#[cfg(feature = "deployments")]
#[doc(hidden)]
pub mod engine;
pub mod simulation;

#[doc(hidden)]
pub use arpanet_testkit_base::state_fixtures;
#[doc(inline)]
pub use arpanet_testkit_base::{conformance, corpus, prerequisites, random_tests, waiting};
