//! Runs arpanet-testkit's conformance tests of overlays.

use arpanet_router::testing::TestHarness;
use arpanet_testkit::conformance;

use crate::overlay::hosts::OverlayHost;

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn passes_the_overlay_conformance_suite() {
    let new_harness =
        async || TestHarness::new(OverlayHost::on_switch::<3>().await.unwrap().into());
    let report = conformance::overlay(new_harness).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|check| check.name()).collect();
    assert_eq!(skipped, ["missing_attach_returns_unsupported"]);
}
