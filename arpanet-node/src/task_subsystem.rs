//! Subsystems that consist only of tasks.

use std::fmt;
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_macros::async_impl;
use async_trait::async_trait;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// A [`Subsystem`] that stops when its tasks are aborted.
#[async_trait]
pub(crate) trait TaskSubsystem: fmt::Debug + Send + Sync + 'static {
    /// See [`Subsystem::name`].
    fn name(&self) -> &'static str;

    /// Adds the background work to `tasks`, which is empty.
    async fn start(&self, context: &SubsystemContext, tasks: &mut JoinSet<()>) -> Result<()>;
}

/// Returns a subsystem that owns the tasks. A second start replaces them.
pub(crate) fn with_tasks(subsystem: Arc<impl TaskSubsystem>) -> Arc<dyn Subsystem> {
    Arc::new(TaskOwner(subsystem, Mutex::default()))
}

#[derive(Debug)]
struct TaskOwner(Arc<dyn TaskSubsystem>, Mutex<JoinSet<()>>);

#[async_impl]
impl Subsystem for TaskOwner {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        let mut tasks = self.1.lock().await;
        tasks.shutdown().await;
        self.0.start(context, &mut tasks).await
    }

    async fn stop(&self) -> Result<()> {
        self.1.lock().await.shutdown().await;
        Ok(())
    }
}
