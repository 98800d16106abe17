//! Spawns Tokio tasks with less machine code.
//!
//! Tokio's code for a task is compiled again for each type of future. All boxed futures with the same output share one copy.

use futures_util::FutureExt;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// Like [`tokio::spawn`], with one more allocation.
///
/// # Panics
/// Outside of a Tokio runtime.
pub fn spawn_boxed<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Adds a method to [`JoinSet`].
pub trait JoinSetExt<T> {
    /// Like [`JoinSet::spawn`], with one more allocation.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> JoinSetExt<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(task.boxed())
    }
}
