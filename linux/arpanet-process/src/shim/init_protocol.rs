//! The protocol between a shim and the init process of its container: one JSON message per line.

use serde::{Deserialize, Serialize};

use crate::wire::ShimError;

/// Command of the shim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum InitCommand {
    /// Starts the container's command.
    Start,
    /// Sends SIGTERM to the command.
    Terminate,
}

/// Event of the init process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum InitEvent {
    /// The mounts exist, and the command can be started.
    Ready,
    /// The mounts or other parts of the container cannot be created.
    SetupFailed(ShimError),
    /// The command was started.
    Started,
    /// The command cannot be started. The exit code is the one that a shell would return.
    StartFailed { code: i32, message: String },
    /// The command and all its child processes have exited.
    Exited { code: i32 },
}
