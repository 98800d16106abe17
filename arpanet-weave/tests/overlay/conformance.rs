//! Runs the conformance suite of arpanet-core's `Overlay`.

use arpanet_router::testing::TestHarness;
use arpanet_testkit::conformance;

use crate::hosts::{WeaveHost, real_hosts};

async fn assert_conformance(hosts: impl AsyncFn() -> [WeaveHost; 3]) {
    let new_harness = || async { TestHarness::new(hosts().await.into()) };
    let report = conformance::overlay(new_harness).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|check| check.name()).collect();
    let expected = [
        "rejects_invalid_announcements",
        "missing_attach_returns_unsupported",
    ];
    assert_eq!(skipped, expected);
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn passes_the_conformance_suite() {
    assert_conformance(async || WeaveHost::on_switch().await.unwrap()).await;
}

#[arpanet_live::needs(weave)]
#[tokio::test(flavor = "multi_thread")]
async fn passes_the_conformance_suite_with_real_weave() {
    assert_conformance(real_hosts).await;
}
