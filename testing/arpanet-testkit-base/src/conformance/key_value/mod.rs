//! The conformance suite for [`KeyValue`].

mod entries;
mod locks;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::contract_test::{ContractTest, TestResult, run_test};
use super::report::SuiteReport;
use arpanet_core::KeyValue;
use arpanet_core::kv::Key;

/// Provides at least three running servers of one cluster for testing a [`KeyValue`] backend. No keys start with
/// `conformance/`.
#[async_trait]
pub trait KeyValueHarness: Send + Sync + 'static {
    /// Returns the number of nodes.
    fn node_count(&self) -> usize;

    /// Returns the backend of a node.
    fn key_value(&self, node: usize) -> Arc<dyn KeyValue>;

    /// Returns the minimum `ttl` of a session.
    fn min_session_ttl(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// Whether the harness supports [`cut`](Self::cut) and [`heal`](Self::heal).
    fn can_cut(&self) -> bool {
        false
    }

    /// Disconnects a node from the underlay.
    async fn cut(&self, node: usize) {
        let _ = node;
    }

    /// Reconnects a node to the underlay.
    async fn heal(&self, node: usize) {
        let _ = node;
    }

    /// Returns the time limit for results without a specified time.
    fn timeout(&self) -> Duration {
        Duration::from_secs(15)
    }
}

type Harness = dyn KeyValueHarness;

/// Tests a [`KeyValue`] backend. `make` creates a harness for each test.
pub async fn key_value<F: Future<Output: KeyValueHarness>>(make: impl Fn() -> F) -> SuiteReport {
    let mut report = SuiteReport::new("key-value");
    for test in SUITE.iter().copied().flatten() {
        let harness: &Harness = &make().await;
        report.backend = harness.key_value(0).name();
        // A test waits several times, also for sessions to expire.
        let limit = (harness.timeout() + harness.min_session_ttl()) * 8;
        report.tests.push(run_test(test, harness, limit).await);
    }
    report
}

const SUITE: &[&[ContractTest<Harness>]] = &[entries::TESTS, locks::TESTS];

fn needs_cuts(harness: &Harness) -> Option<&'static str> {
    (!harness.can_cut()).then_some("the harness cannot disconnect nodes")
}

fn key(name: &str) -> TestResult<Key> {
    Ok(format!("conformance/{name}").parse()?)
}

#[test]
fn every_test_quotes_the_contract() {
    let source = include_str!("../../../../../arpanet-core/src/layers/kv.rs");
    super::contract_test::assert_quoted(source, SUITE);
}
