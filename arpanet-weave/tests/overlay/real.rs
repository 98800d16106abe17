//! Tests with a real weave router, if `ARPANET_WEAVER` is the path of its program.

use arpanet_core::{ErrorKind, Overlay};
use arpanet_router::testing::ProbeResult::Reached;
use arpanet_router::testing::{TEST_TIMEOUT, probe, wait_for_probe};

use crate::hosts::{connect, real_hosts};

#[arpanet_live::needs(weave)]
#[tokio::test(flavor = "multi_thread")]
async fn real_weave_carries_packets_after_restarts() {
    let [mut one, two] = real_hosts().await;
    connect(&one, &two).await;
    assert_eq!(probe(one.namespace(), two.node.overlay()), Reached);
    let router = one.backend.router();
    one.crash_and_restart().await;
    one.launch().await;
    assert_eq!(
        one.backend.router(),
        router,
        "the router must not be restarted"
    );
    wait_for_probe(two.namespace(), one.node.overlay(), Reached);
    one.overlay.connect(two.peer()).await.unwrap();
    one.backend.crash_router();
    wait_for_probe(two.namespace(), one.node.overlay(), Reached);
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(weave)]
#[tokio::test(flavor = "multi_thread")]
async fn real_weave_reports_a_wrong_password() {
    let [one, mut two] = real_hosts().await;
    two.key = 8;
    one.launch().await;
    two.launch().await;
    one.overlay.connect(two.peer()).await.unwrap();
    let error = one.unreachable_error(two.node, TEST_TIMEOUT).await;
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}
