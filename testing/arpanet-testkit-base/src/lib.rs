#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod conformance;
pub mod corpus;
pub mod prerequisites;
pub mod random_tests;
pub mod simulation;
#[doc(hidden)]
pub mod state_fixtures;
pub mod waiting;
