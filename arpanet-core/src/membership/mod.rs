//! Which nodes belong to a cluster, how they join it, and what each of them stores.

pub mod admission;
pub(crate) mod node_labels;
pub mod roster;
