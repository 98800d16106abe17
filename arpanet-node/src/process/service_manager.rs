//! The interface between a node and the init system of its host.

use std::fmt;

/// The init system that runs the agent and the Docker engine.
pub(crate) trait ServiceManager: fmt::Debug + Sync {
    /// Whether the engine starts only after the node is ready.
    fn starts_engine_after_node(&self) -> bool;

    /// Whether the engine has started. Blocks.
    fn has_started_engine(&self) -> bool;

    /// Lets the engine start containers, before the node is ready.
    fn allow_containers(&self);

    fn report_stopping(&self);
}
