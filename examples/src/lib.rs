#![doc = include_str!("../README.md")]
#![warn(missing_docs)]

pub mod directory;
pub mod paas;
pub mod rolling;

/// Runs the program in the repository's README.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;
