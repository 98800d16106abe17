//! Runs blocking file operations outside of Tokio's worker threads.
//!
//! A call such as `fsync(2)` in an async task blocks all other tasks of its worker thread. If this delays gossip for
//! seconds, other nodes declare the node down.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::Result;

/// Runs `work` on a blocking thread and returns its result.
///
/// If the future is dropped, work that has started continues to its end.
///
/// # Errors
/// The errors of `work`. [`Internal`](crate::ErrorKind::Internal) if `work` panics or the Tokio runtime shuts down.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    // All closures with the same result share Tokio's code for the task.
    let work: Box<dyn FnOnce() -> Result<T> + Send> = Box::new(work);
    tokio::task::spawn_blocking(work).await?
}

/// Runs blocking operations one at a time, in the order of the calls. Clones share the same queue.
///
/// If all writes to a file use the same executor, the file has the content of the last write, even if callers are
/// cancelled.
#[derive(Debug, Clone, Default)]
pub struct SerialExecutor(Arc<tokio::sync::Mutex<()>>);

impl SerialExecutor {
    /// Runs `work` after the work of all earlier calls.
    ///
    /// If the future is dropped before the work starts, the work is cancelled.
    ///
    /// # Errors
    /// The errors of [`run_blocking`].
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let guard = self.acquire().await;
        run_blocking(move || {
            let result = work();
            drop(guard);
            result
        })
        .await
    }

    async fn acquire(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.0).lock_owned().await
    }
}

type StoreFn<T> = dyn Fn(&T) -> Result<()> + Send + Sync;

/// A value in memory with a copy on disk. Changes are written to disk first.
///
/// Readers get the last stored value without waiting for a write.
#[derive(derive_more::Debug)]
pub struct PersistedValue<T> {
    value: Arc<Mutex<Arc<T>>>,
    #[debug(skip)]
    store: Arc<StoreFn<T>>,
    executor: SerialExecutor,
}

impl<T: Clone + PartialEq + Send + Sync + 'static> PersistedValue<T> {
    /// Creates a value that is already on disk. `store` replaces the copy on disk atomically; it can block.
    pub fn new(value: T, store: impl Fn(&T) -> Result<()> + Send + Sync + 'static) -> Self {
        Self {
            value: Arc::new(Mutex::new(Arc::new(value))),
            store: Arc::new(store),
            executor: SerialExecutor::default(),
        }
    }

    /// Returns the last stored value.
    #[must_use]
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.value.lock())
    }

    /// Changes the value on disk and then in memory, and returns the result of `change`. A change without effect is not
    /// written.
    ///
    /// Calls run one at a time. If the future is dropped, the change is either completed or not made at all.
    ///
    /// # Errors
    /// The errors of `store`. The value then remains unchanged.
    pub async fn change<R>(&self, change: impl FnOnce(&mut T) -> R) -> Result<R> {
        let guard = self.executor.acquire().await;
        let before = self.get();
        let mut after = T::clone(&before);
        let result = change(&mut after);
        if after == *before {
            return Ok(result);
        }
        let (value, store) = (Arc::clone(&self.value), Arc::clone(&self.store));
        run_blocking(move || {
            store(&after)?;
            *value.lock() = Arc::new(after);
            drop(guard);
            Ok(())
        })
        .await?;
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::{Error, ErrorKind};

    /// Returns work that blocks until the sender is used.
    fn blocked_work<T: Send + 'static>(
        result: T,
    ) -> (mpsc::Sender<()>, impl FnOnce() -> Result<T>) {
        let (finish, may_finish) = mpsc::channel();
        let work = move || {
            may_finish.recv().unwrap();
            Ok(result)
        };
        (finish, work)
    }

    #[tokio::test]
    async fn runs_blocking_work_beside_other_tasks_and_reports_panics() {
        let (finish, work) = blocked_work(7);
        let blocked = tokio::spawn(run_blocking(work));
        // This task needs the only worker thread.
        tokio::spawn(async {}).await.unwrap();
        finish.send(()).unwrap();
        assert_eq!(blocked.await.unwrap().unwrap(), 7);
        let error = run_blocking(|| -> Result<()> { panic!("on purpose") }).await;
        assert_eq!(error.unwrap_err().kind(), ErrorKind::Internal);
    }

    #[tokio::test]
    async fn completes_an_abandoned_write_before_the_next_one() {
        let executor = SerialExecutor::default();
        let written = Arc::new(Mutex::new(Vec::new()));
        let (finish, work) = blocked_work(());
        let log = Arc::clone(&written);
        let first = executor.run(move || {
            work()?;
            log.lock().push("first");
            Ok(())
        });
        // Starts the first operation and cancels its caller.
        assert!(futures_util::poll!(Box::pin(first)).is_pending());
        let log = Arc::clone(&written);
        let mut second = Box::pin(executor.run(move || {
            log.lock().push("second");
            Ok(())
        }));
        assert!(futures_util::poll!(&mut second).is_pending());
        finish.send(()).unwrap();
        second.await.unwrap();
        assert_eq!(*written.lock(), ["first", "second"]);
    }

    #[tokio::test]
    async fn updates_the_disk_before_memory_without_blocking_readers() {
        let (finish, may_finish) = mpsc::channel::<Result<()>>();
        let may_finish = Mutex::new(may_finish);
        let disk = Arc::new(Mutex::new(0));
        let copy = Arc::clone(&disk);
        let value = PersistedValue::new(0, move |value| {
            may_finish.lock().recv().unwrap()?;
            *copy.lock() = *value;
            Ok(())
        });
        // A change without effect is not written.
        value.change(|_| ()).await.unwrap();

        let mut change = Box::pin(value.change(|value| *value = 1));
        assert!(futures_util::poll!(&mut change).is_pending());
        assert_eq!(*value.get(), 0);
        // The next change includes the one with the cancelled caller.
        drop(change);
        finish.send(Ok(())).unwrap();
        finish.send(Ok(())).unwrap();
        assert_eq!(
            value
                .change(|value| std::mem::replace(value, 2))
                .await
                .unwrap(),
            1
        );
        assert_eq!((*value.get(), *disk.lock()), (2, 2));

        let full = Error::new(ErrorKind::Exhausted, "the disk is full");
        finish.send(Err(full)).unwrap();
        let error = value.change(|value| *value = 3).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Exhausted);
        assert_eq!((*value.get(), *disk.lock()), (2, 2));
    }
}
