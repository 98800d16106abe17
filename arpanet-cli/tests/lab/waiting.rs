//! Waits for conditions.

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

use crate::test_lab::ProcessOutput;

/// The default time limit of [`wait_for`], for machines that run several tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Repeats a query until its result is as expected, and returns the elapsed time. Fails after [`TIMEOUT`].
#[track_caller]
pub(crate) fn wait_for<T: Debug>(
    description: &str,
    query: impl FnMut() -> T,
    is_expected: impl Fn(&T) -> bool,
) -> Duration {
    wait_for_within(description, TIMEOUT, query, is_expected)
}

/// Repeats a query until it returns this value.
#[track_caller]
pub(crate) fn wait_for_eq<T: Debug + PartialEq<E>, E: Debug>(
    expected: E,
    query: impl FnMut() -> T,
) {
    wait_for(&format!("expected {expected:?}"), query, |now| {
        *now == expected
    });
}

/// Repeats a query until its result contains this text.
#[track_caller]
pub(crate) fn wait_for_text(part: &str, query: impl FnMut() -> String) {
    wait_for(part, query, |text| text.contains(part));
}

/// Repeats a command until it succeeds.
#[track_caller]
pub(crate) fn wait_for_success(command: impl FnMut() -> ProcessOutput) {
    wait_for("success", command, ProcessOutput::is_success);
}

/// Like [`wait_for`], with another time limit.
#[track_caller]
pub(crate) fn wait_for_within<T: Debug>(
    description: &str,
    timeout: Duration,
    mut query: impl FnMut() -> T,
    is_expected: impl Fn(&T) -> bool,
) -> Duration {
    let started = Instant::now();
    loop {
        let result = query();
        let elapsed = started.elapsed();
        if is_expected(&result) {
            return elapsed;
        }
        assert!(
            elapsed < timeout,
            "{description}: {result:?} after {timeout:?}"
        );
        pause_polling(elapsed);
    }
}

/// Repeats a check for this time.
pub(crate) fn check_for(duration: Duration, mut check: impl FnMut()) {
    let started = Instant::now();
    while started.elapsed() < duration {
        check();
        pause_polling(started.elapsed());
    }
}

/// Sleeps between two queries of a wait that has taken this long. Their processes would otherwise slow down the awaited work.
pub(crate) fn pause_polling(elapsed: Duration) {
    thread::sleep((elapsed / 4).min(MAX_POLL_INTERVAL));
}
