//! Runs the task of the [driver](crate::driver), on the caller's Tokio runtime or on a thread of its own.
//!
//! Most wake-ups of an idle node are for probes. Tokio needs two for each of its timers, and two for each datagram that another thread passes to it.
//! A thread without other tasks needs one, and does not wait for a busy runtime.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use arpanet_core::task::spawn_boxed;
use arpanet_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep, sleep_until};

/// The place where a task runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Executor {
    /// The caller's runtime, which can have virtual time.
    Runtime,
    Thread,
}

/// The only timer of a task.
#[derive(Debug)]
pub(crate) enum Timer {
    Runtime(Pin<Box<Sleep>>),
    /// The time until which the thread parks.
    Thread(Arc<Mutex<Option<Instant>>>),
}

impl Timer {
    /// Waits until a deadline. A cancelled wait can cause one needless poll of the task.
    pub(crate) async fn wait_until(&mut self, deadline: Instant) {
        match self {
            Self::Runtime(sleep) => {
                // Each reset costs system calls.
                if sleep.deadline() != deadline {
                    sleep.as_mut().reset(deadline);
                }
                sleep.await;
            }
            Self::Thread(wake_at) => {
                let poll = |_: &mut Context<'_>| {
                    if Instant::now() >= deadline {
                        return Poll::Ready(());
                    }
                    *wake_at.lock() = Some(deadline);
                    Poll::Pending
                };
                std::future::poll_fn(poll).await;
            }
        }
    }
}

impl Executor {
    /// Starts the task that `create` returns. Must be called within a Tokio runtime, which the task can use.
    pub(crate) fn spawn<F>(self, create: impl FnOnce(Timer) -> F) -> Result<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if self == Self::Runtime {
            let timer = Timer::Runtime(Box::pin(sleep_until(Instant::now())));
            spawn_boxed(create(timer));
            return Ok(());
        }
        let (wake_at, runtime) = (Arc::default(), Handle::current());
        let task = create(Timer::Thread(Arc::clone(&wake_at)));
        let thread = thread::Builder::new().name("arpanet-gossip".to_owned());
        let spawned = thread.spawn(move || {
            let _context = runtime.enter();
            block_on(task, &wake_at);
        });
        spawned.map(drop).map_err(|source| {
            Error::new(ErrorKind::Exhausted, "can't create a thread for gossip").with_source(source)
        })
    }
}

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn block_on(task: impl Future<Output = ()>, wake_at: &Mutex<Option<Instant>>) {
    let waker = Waker::from(Arc::new(Unparker(thread::current())));
    let (mut task, mut context) = (pin!(task), Context::from_waker(&waker));
    while task.as_mut().poll(&mut context).is_pending() {
        let deadline = wake_at.lock().take();
        match deadline {
            Some(deadline) => thread::park_timeout(deadline - Instant::now()),
            None => thread::park(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_thread_follows_its_timer_and_its_wakers_while_the_runtime_is_blocked() {
        let ((report, reports), (wake, woken)) = (mpsc::channel(), oneshot::channel());
        let deadline = Instant::now() + Duration::from_millis(10);
        let task = move |mut timer: Timer| async move {
            timer.wait_until(deadline).await;
            report.send(Instant::now() >= deadline).unwrap();
            tokio::select! {
                () = timer.wait_until(deadline + Duration::from_hours(1)) => {}
                value = woken => report.send(value.unwrap()).unwrap(),
            }
        };
        Executor::Thread.spawn(task).unwrap();
        // This blocks the only thread of the runtime.
        let next = || reports.recv_timeout(Duration::from_secs(60));
        assert_eq!(next(), Ok(true));
        wake.send(true).unwrap();
        assert_eq!(next(), Ok(true));
        assert_eq!(next(), Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
