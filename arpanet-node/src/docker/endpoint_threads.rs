//! The threads of the cluster endpoint.
//!
//! A large deploy makes hundreds of tasks ready at once. On the node's own threads, gossip would wait behind them, and other nodes
//! would declare this one down.

use arpanet_core::{Error, ErrorKind, Result};
use futures_util::FutureExt;
use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

const THREADS: usize = 2;

/// A Tokio runtime that asynchronous code can drop.
///
/// It must outlive a stop of the endpoint, because the endpoint's calls of the cluster logic can leave tasks on it.
#[derive(Debug, Default)]
pub(super) struct EndpointThreads(Option<Runtime>);

impl EndpointThreads {
    /// Runs a future, and all tasks that it spawns, on these threads. The first call starts them, in the caller's network namespace.
    ///
    /// Dropping the returned future cancels `task`.
    pub(super) async fn run<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let failed = || Error::new(ErrorKind::Internal, "could not run the cluster endpoint");
        let runtime = match &mut self.0 {
            Some(runtime) => runtime,
            slot => {
                let mut builder = Builder::new_multi_thread();
                builder.worker_threads(THREADS).enable_all();
                let runtime = builder.thread_name("arpanet-docker").build();
                slot.insert(runtime.map_err(|source| failed().with_source(source))?)
            }
        };
        let result = AbortOnDropHandle::new(runtime.spawn(task.boxed())).await;
        result.map_err(|source| failed().with_source(source))?
    }
}

impl Drop for EndpointThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_blocked_task_of_the_endpoint_delays_no_task_of_the_node() {
        let (mut threads, (sender, receiver)) = (EndpointThreads::default(), mpsc::channel());
        let blocked = threads.run(async move { Ok(receiver.recv().unwrap()) });
        // This test has one thread.
        let (result, ()) = tokio::join!(blocked, async {
            tokio::task::yield_now().await;
            sender.send(7).unwrap();
        });
        assert_eq!(result.unwrap(), 7);
    }
}
