//! The handle of a node, and how it is built.

mod applications;
mod builder;
mod cluster;
mod replica_commands;
mod subsystem;

pub(crate) use self::applications::LazyApplications;
pub use self::builder::ClusterBuilder;
pub use self::cluster::{Cluster, WeakCluster};
pub use self::replica_commands::{ReplicaCommand, ReplicaCommands};
#[cfg(feature = "mock")]
pub use self::subsystem::MockSubsystem;
pub use self::subsystem::{Subsystem, SubsystemContext};
