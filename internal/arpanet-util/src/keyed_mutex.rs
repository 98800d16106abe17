//! Serializes async operations, and completes them when their callers are cancelled.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinError;

/// A mutex for each key. Unused ones are dropped.
#[derive(Debug, Default)]
pub struct KeyedMutex(Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl KeyedMutex {
    /// Waits for the mutex of this key.
    pub async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut mutexes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            mutexes.retain(|_, mutex| mutex.strong_count() > 0);
            let existing = mutexes.get(key).and_then(Weak::upgrade);
            existing.unwrap_or_else(|| {
                let mutex = Arc::default();
                mutexes.insert(key.to_owned(), Arc::downgrade(&mutex));
                mutex
            })
        };
        mutex.lock_owned().await
    }

    /// Runs an operation after all earlier ones with the same key.
    ///
    /// If the caller is cancelled while it waits for the mutex, the operation does not start. If it is cancelled later, the
    /// operation continues, and the next one waits for its end.
    ///
    /// # Errors
    /// The error of the operation, or a [`JoinError`] if it panics.
    pub async fn run_exclusive<T: Send + 'static, E: From<JoinError> + Send + 'static>(
        &self,
        key: &str,
        operation: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, E> {
        let guard = self.lock(key).await;
        run_to_completion(async move {
            let result = operation.await;
            drop(guard);
            result
        })
        .await
    }
}

/// Runs an operation that continues when the caller is cancelled.
///
/// # Errors
/// The error of the operation, or a [`JoinError`] if it panics.
pub async fn run_to_completion<T: Send + 'static, E: From<JoinError> + Send + 'static>(
    operation: impl Future<Output = Result<T, E>> + Send + 'static,
) -> Result<T, E> {
    // All operations with the same result share Tokio's code for the task.
    let operation: Pin<Box<dyn Future<Output = Result<T, E>> + Send>> = Box::pin(operation);
    tokio::spawn(operation).await?
}

#[cfg(test)]
mod tests {
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn completes_a_cancelled_operation_before_the_next_one() {
        let mutex = Arc::new(KeyedMutex::default());
        let (started, may_finish) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let finished = Arc::new(Mutex::new(Vec::new()));

        let first = {
            let (started, may_finish) = (Arc::clone(&started), Arc::clone(&may_finish));
            let finished = Arc::clone(&finished);
            async move {
                started.notify_one();
                may_finish.notified().await;
                finished.lock().unwrap().push("first");
                Ok::<_, JoinError>(())
            }
        };
        let caller = {
            let mutex = Arc::clone(&mutex);
            tokio::spawn(async move { mutex.run_exclusive("w1", first).await })
        };
        started.notified().await;
        caller.abort();
        drop(mutex.lock("another").await);

        let second = {
            let finished = Arc::clone(&finished);
            async move {
                finished.lock().unwrap().push("second");
                Ok::<_, JoinError>(())
            }
        };
        may_finish.notify_one();
        mutex.run_exclusive("w1", second).await.unwrap();
        assert_eq!(*finished.lock().unwrap(), ["first", "second"]);
    }
}
