//! Definition and execution of the tests.

use std::fmt::Debug;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::time::Instant;

use super::report::{TestOutcome, TestReport};
use crate::corpus::panic_message;
use arpanet_core::{Error, ErrorKind, Result};

/// A test for one requirement of a trait.
pub(super) struct ContractTest<R: ?Sized + 'static> {
    pub(super) name: &'static str,
    /// A quotation from the trait's documentation.
    pub(super) requirement: &'static str,
    pub(super) prerequisites: &'static [Prerequisite<R>],
    pub(super) run: for<'a> fn(&'a R) -> LocalBoxFuture<'a, TestResult>,
}

/// Returns a reason to skip a test if it does not apply to this backend or harness.
type Prerequisite<R> = fn(&R) -> Option<&'static str>;

/// Creates a list of tests from entries of the form `function [prerequisites]: "requirement",`. The prerequisites are
/// optional.
macro_rules! contract_tests {
    ($($function:ident $([$($prerequisite:ident),+])?: $requirement:literal,)+) => {
        &[$(ContractTest {
            name: stringify!($function),
            requirement: $requirement,
            prerequisites: &[$($($prerequisite),+)?],
            run: |harness| Box::pin($function(harness)),
        }),+]
    };
}

/// Fails the test with a message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err($crate::conformance::contract_test::Violation::new(format!($($message)+)));
        }
    };
}

pub(super) use {contract_tests, ensure};

pub(super) type TestResult<T = ()> = Result<T, Violation>;

/// A violation of the requirement.
#[derive(Debug)]
pub(super) struct Violation(String);

impl Violation {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}

impl From<Error> for Violation {
    fn from(error: Error) -> Self {
        let operation = error.operation_name().unwrap_or("a call");
        let (kind, message) = (error.kind(), error.message_with_causes());
        Self(format!("{operation} failed ({kind}): {message}"))
    }
}

/// Expects that the value described by `what` equals another one.
pub(super) fn expect_eq<T: PartialEq<U> + Debug, U: Debug>(
    what: &str,
    found: T,
    expected: U,
) -> TestResult {
    ensure!(
        found == expected,
        "{what}: {found:?} instead of {expected:?}"
    );
    Ok(())
}

/// Expects that a call fails with this kind of error.
pub(super) fn expect_error<T>(call: &str, result: Result<T>, kind: ErrorKind) -> TestResult<Error> {
    let message = match result {
        Ok(_) => format!("{call} succeeded"),
        Err(error) if error.kind() == kind => return Ok(error),
        Err(error) => format!(
            "{call} returned {} instead of {kind}: {error}",
            error.kind()
        ),
    };
    Err(Violation(message))
}

/// Expects that the call described by `what` ends within `limit`.
pub(super) async fn within<F: Future>(
    limit: Duration,
    what: &str,
    call: F,
) -> TestResult<F::Output> {
    let result = tokio::time::timeout(limit, call).await;
    result.map_err(|_| Violation(format!("{what} did not end within {limit:?}")))
}

/// Repeats a test until it passes, or returns the last failure after `limit`.
pub(super) async fn retry_until(
    limit: Duration,
    mut test: impl AsyncFnMut() -> TestResult,
) -> TestResult {
    const PAUSE: Duration = Duration::from_millis(10);
    let end = Instant::now() + limit;
    loop {
        match test().await {
            Ok(()) => return Ok(()),
            Err(Violation(message)) if Instant::now() >= end => {
                return Err(Violation(format!("after {limit:?}: {message}")));
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Polls a call at most this many times and drops it. Returns its result if it completed.
pub(super) async fn poll_then_drop<F: Future>(call: F, mut polls: usize) -> Option<F::Output> {
    let mut call = pin!(call);
    poll_fn(|context| {
        if polls == 0 {
            return Poll::Ready(None);
        }
        polls -= 1;
        call.as_mut().poll(context).map(Some)
    })
    .await
}

/// Numbers of polls after which calls are dropped.
pub(super) const POLLS_BEFORE_DROP: std::ops::Range<usize> = 0..6;

/// Runs a test with a harness of its own. Panics and timeouts count as failures.
pub(super) async fn run_test<R: ?Sized>(
    test: &ContractTest<R>,
    harness: &R,
    limit: Duration,
) -> TestReport {
    let skip_reason = test
        .prerequisites
        .iter()
        .find_map(|missing| missing(harness));
    let outcome = if let Some(reason) = skip_reason {
        TestOutcome::Skipped(reason)
    } else {
        let run = AssertUnwindSafe((test.run)(harness)).catch_unwind();
        match within(limit, "the test", run).await {
            Ok(Ok(Ok(()))) => TestOutcome::Passed,
            Ok(Ok(Err(violation))) | Err(violation) => TestOutcome::Failed(violation.0),
            Ok(Err(panic)) => TestOutcome::Failed(format!("panic: {}", panic_message(&*panic))),
        }
    };
    TestReport {
        name: test.name,
        requirement: test.requirement,
        outcome,
    }
}

/// Checks that each test quotes the documentation in `source`, and that names are unique.
#[cfg(test)]
pub(super) fn assert_quoted<R: ?Sized>(source: &str, suite: &[&[ContractTest<R>]]) {
    let docs = source
        .lines()
        .filter_map(|line| line.trim().strip_prefix("///"))
        .flat_map(str::split_whitespace)
        .collect::<Vec<_>>()
        .join(" ");
    let docs = without_markup(&docs);
    let mut names = std::collections::BTreeSet::new();
    for test in suite.iter().copied().flatten() {
        let (name, quote) = (test.name, test.requirement);
        assert!(names.insert(name), "two tests have the name {name}");
        assert!(docs.contains(quote), "{name}: {quote:?} is not documented");
    }
}

/// Removes the markup of links and code.
#[cfg(test)]
fn without_markup(docs: &str) -> String {
    let mut plain = String::new();
    let mut rest = docs;
    while let Some((before, link)) = rest.split_once("](") {
        plain.push_str(before);
        rest = link.split_once(')').map_or("", |(_, after)| after);
    }
    plain.push_str(rest);
    plain.replace(['[', ']', '`'], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drops_a_call_after_each_poll() {
        for polls in 0..4 {
            let mut reached = 0;
            let call = async {
                for _ in 0..2 {
                    reached += 1;
                    tokio::task::yield_now().await;
                }
                reached += 1;
            };
            let ended = poll_then_drop(call, polls).await.is_some();
            assert_eq!((reached, ended), (polls.min(3), polls == 3));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reports_hangs_and_panics_as_failures() {
        async fn hangs(_: &()) -> TestResult {
            std::future::pending().await
        }
        async fn panics(_: &()) -> TestResult {
            panic!("on purpose")
        }
        let tests: &[ContractTest<()>] = contract_tests! { hangs: "", panics: "", };
        for (test, message) in tests.iter().zip(["did not end", "on purpose"]) {
            let report = run_test(test, &(), Duration::from_secs(1)).await;
            assert!(
                matches!(report.outcome(), TestOutcome::Failed(reason) if reason.contains(message))
            );
        }
    }
}
