//! What a PaaS calls to run services on a cluster, and the results that it gets.

pub mod application;
pub mod backup;
pub mod cluster_api;
pub mod constraint;
pub mod deployment;
mod exit;
pub mod job;
pub mod leadership;
pub(crate) mod node_status;
pub(crate) mod release;
pub mod relocation;
pub(crate) mod revision;
