//! The files of a node.

pub mod created_files;
pub mod files;
pub mod json_files;
pub mod migration;
pub(crate) mod operator;
pub(crate) mod peers;
pub(crate) mod records;
