//! Starts independent subsystems at the same time. Most of them wait for the engine, a process or other nodes.

use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_macros::async_impl;
use futures_util::future::join_all;

/// Sequences of subsystems. Each sequence starts in its order, and does not wait for the others.
#[derive(Debug)]
pub(super) struct Concurrent(pub(super) Vec<Vec<Arc<dyn Subsystem>>>);

#[async_impl]
impl Subsystem for Concurrent {
    fn name(&self) -> &'static str {
        "the node's servers"
    }

    /// After a failure, the other sequences still complete, so that a stop finds no start under way.
    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        let starts = Vec::from_iter(self.0.iter().map(|all| start_in_order(all, context)));
        join_all(starts).await.into_iter().collect()
    }

    async fn stop(&self) -> Result<()> {
        let mut result = Ok(());
        for subsystem in self.0.concat().into_iter().rev() {
            result = result.and(subsystem.stop().await);
        }
        result
    }
}

async fn start_in_order(all: &[Arc<dyn Subsystem>], context: &SubsystemContext) -> Result<()> {
    for subsystem in all {
        let result = subsystem.start(context).await;
        result.map_err(|error| error.context(subsystem.name()))?;
    }
    Ok(())
}
