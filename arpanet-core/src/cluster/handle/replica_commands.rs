//! The commands for containers that belong to the cluster endpoint.

use std::fmt;

use async_trait::async_trait;

use crate::{ContainerName, Result};

/// A command for one container of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaCommand {
    /// See [`Runtime::start`](crate::Runtime::start).
    Start,
    /// See [`Runtime::stop`](crate::Runtime::stop).
    Stop,
    /// See [`Runtime::remove`](crate::Runtime::remove).
    Remove,
}

/// The executor of commands for the replicas of services. A repair would undo a command that only the runtime has received.
#[async_trait]
pub trait ReplicaCommands: fmt::Debug + Send + Sync + 'static {
    /// Stores a command in the desired state of the container's service, and executes it. It continues if the future is dropped.
    ///
    /// Returns `None`, and does nothing, unless the container is a replica. Otherwise, returns the exit code after a stop, and else 0.
    ///
    /// # Errors
    /// Those of the engine, and of the disks that could store the command.
    async fn execute(&self, name: &ContainerName, command: ReplicaCommand) -> Result<Option<i32>>;
}
