//! The code that only a Cargo feature or the fuzzer needs.

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
#[cfg(feature = "mock")]
pub mod mock;
#[cfg(feature = "schema")]
mod schema;
