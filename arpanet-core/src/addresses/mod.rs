//! The address plan, and the names, networks and ports that are built on it.
//!
//! In this crate, only `conventions.rs` knows the names and labels of the cluster endpoint and of Compose.

pub mod addr;
pub mod claim;
pub mod conventions;
pub mod ingress;
pub mod name;
pub mod network;
pub(crate) mod overlap;
pub(crate) mod port;
