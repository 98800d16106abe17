//! Repeats queries until they have the expected result. A failure shows the last one.

use std::cell::RefCell;
use std::fmt::{self, Debug};
use std::time::{Duration, Instant};

use arpanet_testkit::waiting::{block_until, pause_polling};

use crate::test_lab::ProcessOutput;

/// The default time limit of [`wait_for`], for machines that run several tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Repeats a query until its result is as expected, and returns the elapsed time. Fails after [`TIMEOUT`].
#[track_caller]
pub(crate) fn wait_for<T: Debug>(
    description: &str,
    mut query: impl FnMut() -> T,
    is_expected: impl Fn(&T) -> bool,
) -> Duration {
    repeat_query(description, TIMEOUT, &mut query, &is_expected)
}

/// Repeats a query until it returns this value.
#[track_caller]
pub(crate) fn wait_for_eq<T: Debug + PartialEq<E>, E: Debug>(
    expected: E,
    mut query: impl FnMut() -> T,
) {
    repeat_until_eq(expected, &mut query);
}

#[track_caller]
fn repeat_until_eq<T: Debug + PartialEq<E>, E: Debug>(expected: E, query: &mut dyn FnMut() -> T) {
    let description = format!("expected {expected:?}");
    repeat_query(&description, TIMEOUT, query, &|now| *now == expected);
}

/// Repeats a query until its result contains this text.
#[track_caller]
pub(crate) fn wait_for_text(part: &str, mut query: impl FnMut() -> String) {
    repeat_until_text(part, &mut query);
}

#[track_caller]
fn repeat_until_text(part: &str, query: &mut dyn FnMut() -> String) {
    repeat_query(part, TIMEOUT, query, &|text| text.contains(part));
}

/// Repeats a command until it succeeds.
#[track_caller]
pub(crate) fn wait_for_success(mut command: impl FnMut() -> ProcessOutput) {
    repeat_query("success", TIMEOUT, &mut command, &ProcessOutput::is_success);
}

/// Like [`wait_for_success`], and returns the standard output of the successful run.
#[track_caller]
pub(crate) fn wait_for_output(mut command: impl FnMut() -> ProcessOutput) -> String {
    let mut last = String::new();
    wait_for_success(|| {
        let output = command();
        last.clone_from(&output.out);
        output
    });
    last
}

/// Like [`wait_for`], with another time limit.
#[track_caller]
pub(crate) fn wait_for_within<T: Debug>(
    description: &str,
    timeout: Duration,
    mut query: impl FnMut() -> T,
    is_expected: impl Fn(&T) -> bool,
) -> Duration {
    repeat_query(description, timeout, &mut query, &is_expected)
}

/// Compiled once for each type of result, instead of once for each caller.
#[track_caller]
fn repeat_query<T: Debug>(
    description: &str,
    timeout: Duration,
    query: &mut dyn FnMut() -> T,
    is_expected: &dyn Fn(&T) -> bool,
) -> Duration {
    let last = RefCell::new(String::new());
    let failure = fmt::from_fn(|f| write!(f, "{description}: {}", last.borrow()));
    block_until(&failure, timeout, &mut || {
        let result = query();
        last.replace(format!("{result:?}"));
        is_expected(&result)
    })
}

/// Repeats a check for this time.
pub(crate) fn check_for(duration: Duration, mut check: impl FnMut()) {
    let started = Instant::now();
    while started.elapsed() < duration {
        check();
        pause_polling(started.elapsed());
    }
}
