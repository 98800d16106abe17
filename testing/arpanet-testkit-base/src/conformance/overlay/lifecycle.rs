//! Tests for launching, stopping, resetting and crashes.

use std::time::Duration;

use super::PingSource::Host;
use super::{
    ANSWERED, Harness, UNREACHABLE, app, attach_container, check_ping, configure_peers,
    connect_all, host_ip, launch_all, needs_attach, needs_crashes, node_addr, peer, wait_for_ping,
};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, ensure, expect_eq, expect_error,
    poll_then_drop,
};
use arpanet_core::ErrorKind::Unavailable;
use arpanet_core::overlay::{Announcement, AttachAddr, Attachment, NetNamespace};
use arpanet_core::{Overlay, SystemSubnet};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    features_are_constant:
        "The result never changes for a backend.",
    preflight_changes_nothing:
        "Detects problems that would make launch fail or disrupt the host. Changes nothing.",
    calls_fail_before_the_launch:
        "Calls before launch and after stop return Unavailable",
    stop_and_reset_succeed_before_the_launch:
        "except launch, stop, reset and capabilities.",
    calls_fail_after_stop:
        "Calls before launch and after stop return Unavailable",
    announcements_are_short:
        "It is at most 512 bytes long and not secret.",
    a_second_launch_changes_nothing:
        "A second call with the same membership repairs deviations, also after a crash, and returns the current announcement.",
    repairs_the_overlay_after_a_crash [needs_crashes]:
        "A second call with the same membership repairs deviations, also after a crash",
    launches_after_a_cancelled_launch:
        "If a call is cancelled, its change is made completely, not at all, or completed by the same call.",
    launches_again_after_a_stop:
        "Disconnects from the overlay. Some state can remain on the host to speed up the next launch.",
    reset_removes_all_changes:
        "Disconnects from the overlay and removes all changes to the host, including those of earlier processes.",
};

async fn features_are_constant(harness: &Harness) -> TestResult {
    let overlay = harness.overlay(0);
    let before = (overlay.name(), overlay.capabilities());
    launch_all(harness).await?;
    let after = (overlay.name(), overlay.capabilities());
    expect_eq("name and features", after, before)
}

async fn preflight_changes_nothing(harness: &Harness) -> TestResult {
    let before = harness.host_state(0).await;
    for _ in 0..2 {
        harness.overlay(0).preflight(node_addr(harness, 0)).await?;
    }
    check_unavailable(harness, &*harness.overlay(0)).await?;
    expect_eq("state of the host", harness.host_state(0).await, before)
}

/// Checks that all calls fail because the overlay is not launched.
async fn check_unavailable(harness: &Harness, overlay: &dyn Overlay) -> TestResult {
    let other = peer(harness, 1, &Announcement::default());
    expect_error("connect", overlay.connect(other).await, Unavailable)?;
    let result = overlay.remove_peer(node_addr(harness, 1)).await;
    expect_error("remove_peer", result, Unavailable)?;
    let result = overlay.enable_address(SystemSubnet::Docker).await;
    expect_error("enable_address", result, Unavailable)?;
    let result = overlay.disable_address(SystemSubnet::Docker).await;
    expect_error("disable_address", result, Unavailable)?;
    expect_error("peers", overlay.peers().await, Unavailable)?;
    let limit = Duration::from_millis(100);
    let reached = overlay.wait_reachable(node_addr(harness, 1), limit).await;
    expect_error("wait_reachable", reached, Unavailable)?;
    if overlay.capabilities().attach {
        let addr = AttachAddr::Application(app("10.1.0.5/16")?);
        let container = "w1".parse()?;
        let namespace = NetNamespace::Path("/proc/self/ns/none".into());
        let attachment = Attachment::new("w1".parse()?, namespace, addr);
        expect_error("attach", overlay.attach(&attachment).await, Unavailable)?;
        let result = overlay.detach(&container, addr).await;
        expect_error("detach", result, Unavailable)?;
        expect_error("attached", overlay.attached().await, Unavailable)?;
    }
    Ok(())
}

async fn calls_fail_before_the_launch(harness: &Harness) -> TestResult {
    check_unavailable(harness, &*harness.overlay(0)).await
}

async fn stop_and_reset_succeed_before_the_launch(harness: &Harness) -> TestResult {
    for _ in 0..2 {
        harness.overlay(0).stop().await?;
        harness.overlay(0).reset().await?;
    }
    connect_all(harness).await.map(drop)
}

async fn calls_fail_after_stop(harness: &Harness) -> TestResult {
    connect_all(harness).await?;
    for _ in 0..2 {
        harness.overlay(0).stop().await?;
        check_unavailable(harness, &*harness.overlay(0)).await?;
    }
    harness.overlay(1).reset().await?;
    check_unavailable(harness, &*harness.overlay(1)).await
}

async fn announcements_are_short(harness: &Harness) -> TestResult {
    for announcement in launch_all(harness).await? {
        let length = announcement.0.len();
        ensure!(length <= 512, "an announcement has {length} bytes");
    }
    Ok(())
}

async fn a_second_launch_changes_nothing(harness: &Harness) -> TestResult {
    let announcements = connect_all(harness).await?;
    let overlay = harness.overlay(0);
    let peers = overlay.peers().await?.len();
    let repeated = overlay.launch(&harness.memberships()[0]).await?;
    expect_eq("second announcement", &repeated, &announcements[0])?;
    expect_eq("number of peers", overlay.peers().await?.len(), peers)?;
    check_ping(harness, Host(1), host_ip(harness, 0), ANSWERED).await
}

async fn repairs_the_overlay_after_a_crash(harness: &Harness) -> TestResult {
    let mut announcements = connect_all(harness).await?;
    let attach = needs_attach(harness).is_none();
    if attach {
        attach_container(harness, 0, "w1", "10.1.0.5/16").await?;
    }
    harness.crash(0).await;
    announcements[0] = harness.overlay(0).launch(&harness.memberships()[0]).await?;
    configure_peers(harness, &announcements, &[]).await?;
    wait_for_ping(harness, Host(1), host_ip(harness, 0), ANSWERED).await?;
    if attach {
        let found = harness.overlay(0).attached().await?;
        expect_eq("addresses of the earlier process", found.len(), 1)?;
        let (container, addr) = &found[0];
        harness.overlay(0).detach(container, *addr).await?;
        let found = harness.overlay(0).attached().await?;
        ensure!(found.is_empty(), "{found:?} could not be detached");
    }
    Ok(())
}

async fn launches_after_a_cancelled_launch(harness: &Harness) -> TestResult {
    for polls in POLLS_BEFORE_DROP {
        let overlay = harness.overlay(0);
        poll_then_drop(overlay.launch(&harness.memberships()[0]), polls).await;
        connect_all(harness).await?;
        poll_then_drop(overlay.stop(), polls).await;
        overlay.stop().await?;
        poll_then_drop(overlay.reset(), polls).await;
        overlay.reset().await?;
        check_unavailable(harness, &*overlay).await?;
    }
    Ok(())
}

async fn launches_again_after_a_stop(harness: &Harness) -> TestResult {
    let mut announcements = connect_all(harness).await?;
    for _ in 0..2 {
        harness.overlay(0).stop().await?;
    }
    wait_for_ping(harness, Host(1), host_ip(harness, 0), UNREACHABLE).await?;
    check_ping(harness, Host(1), host_ip(harness, 2), ANSWERED).await?;
    announcements[0] = harness.overlay(0).launch(&harness.memberships()[0]).await?;
    configure_peers(harness, &announcements, &[]).await?;
    wait_for_ping(harness, Host(1), host_ip(harness, 0), ANSWERED).await
}

async fn reset_removes_all_changes(harness: &Harness) -> TestResult {
    let before = harness.host_state(0).await;
    connect_all(harness).await?;
    harness
        .overlay(0)
        .enable_address(SystemSubnet::Docker)
        .await?;
    let attach = needs_attach(harness).is_none();
    if attach {
        attach_container(harness, 0, "w1", "10.1.0.5/16").await?;
    }
    if harness.can_crash() {
        harness.crash(0).await;
    }
    for _ in 0..2 {
        harness.overlay(0).reset().await?;
    }
    let after = harness.host_state(0).await;
    expect_eq("state of the host", after, before)?;
    harness.overlay(0).launch(&harness.memberships()[0]).await?;
    if attach {
        let found = harness.overlay(0).attached().await?;
        ensure!(found.is_empty(), "{found:?} were still attached");
    }
    Ok(())
}
