//! The agent: a process that runs one node, with its lock, its helper processes and systemd.

pub(crate) mod cleanup;
pub(crate) mod descriptor_store;
pub(crate) mod helper;
pub mod lock;
pub(crate) mod run;
pub mod start_protocol;
pub mod systemd;
