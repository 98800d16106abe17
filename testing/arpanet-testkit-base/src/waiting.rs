//! Waits for conditions by polling.

use std::fmt::Display;
use std::time::Duration;

const MIN_ASYNC_PAUSE: Duration = Duration::from_millis(5);
const MAX_ASYNC_PAUSE: Duration = Duration::from_millis(20);
const MAX_BLOCKING_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE_AFTER_SLOW_QUERY: Duration = Duration::from_secs(1);

/// Repeats a check until it returns a value. Uses tokio's clock, which can be paused.
///
/// # Panics
/// If the check has no value after `timeout`. A check that hangs is not interrupted.
pub async fn wait_for<T>(
    what: &str,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> Option<T>,
) -> T {
    let started = tokio::time::Instant::now();
    loop {
        if let Some(value) = check().await {
            return value;
        }
        pause(what, started, timeout).await;
    }
}

/// Like [`wait_for`], for a condition without a value.
///
/// # Panics
/// If the condition is false after `timeout`.
pub async fn wait_until(what: &str, timeout: Duration, mut condition: impl AsyncFnMut() -> bool) {
    wait_for(what, timeout, async || condition().await.then_some(())).await;
}

/// Like [`wait_until`], for a condition that is not async. Only this future can be `Send` if the condition borrows.
///
/// # Panics
/// If the condition is false after `timeout`.
pub async fn poll_until(what: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
    let started = tokio::time::Instant::now();
    while !condition() {
        pause(what, started, timeout).await;
    }
}

async fn pause(what: &str, started: tokio::time::Instant, timeout: Duration) {
    let elapsed = started.elapsed();
    assert_in_time(&what, elapsed, timeout);
    tokio::time::sleep((elapsed / 4).clamp(MIN_ASYNC_PAUSE, MAX_ASYNC_PAUSE)).await;
}

/// Blocks the thread until a condition is true, and returns the elapsed time.
///
/// `what` is formatted only after the timeout, so it can describe the state at that time.
///
/// # Panics
/// If the condition is false after `timeout`.
#[track_caller]
pub fn block_until(
    what: &dyn Display,
    timeout: Duration,
    condition: &mut dyn FnMut() -> bool,
) -> Duration {
    let started = std::time::Instant::now();
    loop {
        let query_started = std::time::Instant::now();
        if condition() {
            return started.elapsed();
        }
        let elapsed = started.elapsed();
        assert_in_time(what, elapsed, timeout);
        // A query that starts processes takes the processor from the awaited work, so a slow one gets a longer pause.
        let longest_pause =
            (query_started.elapsed() * 2).clamp(MAX_BLOCKING_PAUSE, MAX_PAUSE_AFTER_SLOW_QUERY);
        std::thread::sleep((elapsed / 4).min(longest_pause));
    }
}

/// Sleeps between two queries of a wait that has taken this long. Queries that start processes would otherwise slow down the awaited work.
pub fn pause_polling(elapsed: Duration) {
    std::thread::sleep((elapsed / 4).min(MAX_BLOCKING_PAUSE));
}

#[track_caller]
fn assert_in_time(what: &dyn Display, elapsed: Duration, timeout: Duration) {
    if elapsed >= timeout {
        // Formatting can panic, which would abort the process if it happened inside of `panic!`.
        let what = what.to_string();
        panic!("timed out after {timeout:?}: {what}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn returns_the_first_value() {
        let mut values = [None, None, Some(3), Some(4)].into_iter();
        let next = async || values.next().flatten();
        assert_eq!(wait_for("a value", Duration::from_secs(1), next).await, 3);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out after 1s: the end")]
    async fn fails_after_the_timeout() {
        wait_until("the end", Duration::from_secs(1), async || false).await;
    }

    #[test]
    #[should_panic(expected = "timed out after 1ms: the end")]
    fn blocks_only_until_the_timeout() {
        block_until(&"the end", Duration::from_millis(1), &mut || false);
    }
}
