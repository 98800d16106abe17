//! The applications of the cluster, on a node without a Docker engine.

use arpanet_core::Result;
use arpanet_core::cluster::SubsystemContext;
use arpanet_core::task::JoinSetExt;
use arpanet_macros::async_impl;
use tokio::task::JoinSet;

use crate::task_subsystem::TaskSubsystem;

/// Runs [`arpanet_endpoint::observe_applications`].
#[derive(Debug)]
pub(crate) struct ApplicationObserver;

#[async_impl]
impl TaskSubsystem for ApplicationObserver {
    fn name(&self) -> &'static str {
        "the list of applications"
    }

    async fn start(&self, context: &SubsystemContext, tasks: &mut JoinSet<()>) -> Result<()> {
        let has_records = context.discovery.capabilities().records;
        if let Some(cluster) = context.cluster.upgrade().filter(|_| has_records) {
            tasks.spawn_boxed(async move {
                if let Err(error) = arpanet_endpoint::observe_applications(cluster).await {
                    tracing::warn!(%error, "could not follow the applications of the cluster");
                }
            });
        }
        Ok(())
    }
}
