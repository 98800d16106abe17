//! The agent: a process that runs one node, and the entry point of its helper processes.

pub(crate) mod helper;
pub(crate) mod run;
