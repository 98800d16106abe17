//! The applications of the cluster, on a node without a Docker engine.

use arpanet_core::Result;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::task::JoinSetExt;
use arpanet_macros::async_impl;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// Runs [`arpanet_endpoint::observe_applications`].
#[derive(Debug, Default)]
pub(crate) struct ApplicationObserver(Mutex<JoinSet<()>>);

#[async_impl]
impl Subsystem for ApplicationObserver {
    fn name(&self) -> &'static str {
        "the list of applications"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        let mut task = self.0.lock().await;
        task.shutdown().await;
        let has_records = context.discovery.capabilities().records;
        if let Some(cluster) = context.cluster.upgrade().filter(|_| has_records) {
            task.spawn_boxed(async move {
                if let Err(error) = arpanet_endpoint::observe_applications(cluster).await {
                    tracing::warn!(%error, "could not follow the applications of the cluster");
                }
            });
        }
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        self.0.lock().await.shutdown().await;
        Ok(())
    }
}
