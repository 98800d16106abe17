#![doc = include_str!("../README.md")]
#![warn(missing_docs)]

pub mod directory;
pub mod paas;

/// Runs the program in the repository's README.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;
