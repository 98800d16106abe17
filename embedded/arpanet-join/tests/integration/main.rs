//! Tests of joining over TCP on loopback.

#![allow(clippy::unwrap_used)]

mod hostile;
mod join;
mod test_seed;
mod token;
