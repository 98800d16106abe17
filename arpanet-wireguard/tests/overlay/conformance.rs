//! Runs arpanet-testkit's conformance tests of overlays.

use arpanet_router::testing::{TestHarness, new_namespace};
use arpanet_testkit::conformance;

use crate::hosts::OverlayHost;

#[tokio::test(flavor = "multi_thread")]
async fn passes_the_overlay_conformance_suite() {
    if new_namespace().is_none() {
        return;
    }
    let new_harness =
        async || TestHarness::new(OverlayHost::on_switch::<3>().await.unwrap().into());
    let report = conformance::overlay(new_harness).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|check| check.name()).collect();
    assert_eq!(skipped, ["missing_attach_returns_unsupported"]);
}
