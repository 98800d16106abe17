//! Errors, watches and small helpers. They know nothing of clusters.

pub mod blocking;
pub(crate) mod error;
pub mod frame;
pub(crate) mod multimap;
pub mod random;
pub(crate) mod size_format;
pub mod task;
pub mod time_format;
pub mod unstructured;
pub mod watch;
