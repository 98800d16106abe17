//! Runs the conformance suite of arpanet-core's `Overlay`.

use arpanet_router::testing::{TestHarness, new_namespace};
use arpanet_testkit::conformance;

use crate::hosts::{WeaveHost, real_hosts, real_router};

async fn assert_conformance<F: Future<Output = Option<[WeaveHost; 3]>>>(hosts: fn() -> F) {
    let new_harness = || async { TestHarness::new(hosts().await.unwrap().into()) };
    let report = conformance::overlay(new_harness).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|check| check.name()).collect();
    let expected = [
        "rejects_invalid_announcements",
        "missing_attach_returns_unsupported",
    ];
    assert_eq!(skipped, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_the_conformance_suite() {
    if new_namespace().is_some() {
        assert_conformance(WeaveHost::on_switch).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_the_conformance_suite_with_real_weave() {
    if real_router().is_some() {
        assert_conformance(real_hosts).await;
    }
}
