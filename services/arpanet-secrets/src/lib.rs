//! The secrets that a cluster keeps for itself, such as the keys of its certificates. This crate is internal to arpanet2.
//!
//! Records are no place for secrets, because Consul and read-only APIs show them. So nodes exchange these values directly, over
//! connections that authenticate both ends. Each node stores all of them in files that only root reads.
//!
//! No leader orders the changes. The latest write of a key wins, also after a partition.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod exchange;
mod files;
mod secrets;
mod table;

pub use self::secrets::{LiveNodes, Secrets};
