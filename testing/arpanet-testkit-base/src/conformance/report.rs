//! Results of a suite.

use std::fmt;

/// The result of a test.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum TestOutcome {
    /// The backend meets the requirement.
    Passed,
    /// The backend or harness does not support the test, with the missing feature.
    Skipped(&'static str),
    /// The backend violates the requirement, with the observed behaviour.
    Failed(String),
}

/// A test and its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestReport {
    pub(super) name: &'static str,
    pub(super) requirement: &'static str,
    pub(super) outcome: TestOutcome,
}

impl TestReport {
    /// Returns the test's name, unique in its suite.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the tested requirement.
    #[must_use]
    pub const fn requirement(&self) -> &'static str {
        self.requirement
    }

    /// Returns the result.
    #[must_use]
    pub const fn outcome(&self) -> &TestOutcome {
        &self.outcome
    }
}

/// The results of a suite. `Display` lists failed and skipped tests.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "a report must be evaluated"]
pub struct SuiteReport {
    suite: &'static str,
    pub(super) backend: &'static str,
    pub(super) tests: Vec<TestReport>,
}

impl SuiteReport {
    pub(super) const fn new(suite: &'static str) -> Self {
        Self {
            suite,
            backend: "unknown",
            tests: Vec::new(),
        }
    }

    /// Returns all tests in the order of their execution.
    #[must_use]
    pub fn tests(&self) -> &[TestReport] {
        &self.tests
    }

    /// Iterates over the failed tests.
    pub fn failed(&self) -> impl Iterator<Item = &TestReport> {
        self.tests
            .iter()
            .filter(|test| matches!(test.outcome, TestOutcome::Failed(_)))
    }

    /// Iterates over the skipped tests.
    pub fn skipped(&self) -> impl Iterator<Item = &TestReport> {
        self.tests
            .iter()
            .filter(|test| matches!(test.outcome, TestOutcome::Skipped(_)))
    }

    /// Asserts that no test failed.
    ///
    /// # Panics
    /// If a test failed, with the whole report.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.failed().next().is_none(), "{self}");
    }
}

impl fmt::Display for SuiteReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (failed, skipped) = (self.failed().count(), self.skipped().count());
        writeln!(
            f,
            "{} on {}: {} passed, {failed} failed, {skipped} skipped",
            self.suite,
            self.backend,
            self.tests.len() - failed - skipped
        )?;
        for test in &self.tests {
            match &test.outcome {
                TestOutcome::Passed => {}
                TestOutcome::Skipped(reason) => writeln!(f, "  skipped {}: {reason}", test.name)?,
                TestOutcome::Failed(violation) => writeln!(
                    f,
                    "  failed  {}: \"{}\"\n          {violation}",
                    test.name, test.requirement
                )?,
            }
        }
        Ok(())
    }
}
