//! Sends requests at a constant rate, and records their results.

use std::sync::{Mutex, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::failure::Outcome;

const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// The results of the requests so far, with the times of their ends.
#[derive(Debug, Default)]
pub(super) struct Load(Mutex<Vec<(Instant, Outcome<String>)>>);

impl Load {
    /// Repeats a request during an action, and waits for the last ones. Each has its own thread, so a slow one does not delay the next.
    pub(super) fn during<T>(
        &self,
        request: impl Fn() -> Outcome<String> + Sync,
        action: impl FnOnce() -> T,
    ) -> T {
        let record = &|| {
            let result = request();
            let mut results = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            results.push((Instant::now(), result));
        };
        thread::scope(|scope| {
            let (_running, stopped) = mpsc::channel::<()>();
            scope.spawn(move || {
                let mut next = Instant::now();
                let wait = |next: Instant| stopped.recv_timeout(next - Instant::now());
                while wait(next) == Err(mpsc::RecvTimeoutError::Timeout) {
                    scope.spawn(record);
                    next += REQUEST_INTERVAL;
                }
            });
            action()
        })
    }

    pub(super) fn results(&self) -> Vec<(Instant, Outcome<String>)> {
        let results = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        results.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::failure::Failure;

    #[test]
    fn a_hanging_request_does_not_stop_the_load_and_is_counted() {
        let (load, started) = (Load::default(), AtomicUsize::new(0));
        let wait = || {
            while load.results().len() < 3 {
                thread::yield_now();
            }
        };
        let request = || match started.fetch_add(1, Ordering::Relaxed) {
            0 => {
                wait();
                Err(Failure::new("timeout"))
            }
            _ => Ok(String::new()),
        };
        load.during(request, wait);
        let results = load.results();
        assert_eq!(results.len(), started.into_inner());
        assert_eq!(results.iter().filter(|it| it.1.is_err()).count(), 1);
    }
}
