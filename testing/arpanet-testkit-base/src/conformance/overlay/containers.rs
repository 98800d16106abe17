//! Tests for attaching and detaching containers, and for the routes to them.

use super::PingSource::{Container, Host};
use super::{
    ANSWERED, Harness, UNREACHABLE, app, attach_container, check_ping, configure_peers,
    connect_all, host_ip, ip, launch_all, needs_attach, new_container, node_addr, peer,
    wait_for_ping,
};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, expect_eq, expect_error,
    poll_then_drop,
};
use arpanet_core::ErrorKind::{Conflict, InvalidInput, NotFound, Unsupported};
use arpanet_core::addr::PluginBlock;
use arpanet_core::overlay::{AttachAddr, Attachment, NetNamespace};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    an_attached_address_is_reachable [needs_attach]:
        "Attaches an address to a container. The address works in the container when the call returns. A second call does nothing.",
    a_detached_address_is_unreachable [needs_attach]:
        "Detaches an address from a container. The container's namespace need not exist any more. A second call does nothing.",
    rejects_a_removed_namespace [needs_attach]:
        "NotFound if the namespace no longer exists.",
    rejects_the_namespace_of_the_host [needs_attach, needs_host_namespace]:
        "InvalidInput if the container shares its namespace with the host or another container.",
    rejects_the_address_of_another_container [needs_attach]:
        "Conflict if another container of this node has the address.",
    a_container_can_have_several_addresses [needs_attach]:
        "Returns all attached addresses, including those of an earlier process.",
    continues_after_cancelled_calls [needs_attach]:
        "If a call is cancelled, its change is made completely, not at all, or completed by the same call.",
    routes_only_allowed_ips_to_peers [needs_attach]:
        "Container routes follow only from PeerSpec::allowed_ips and from containers of this node.",
    plugins_reach_system_addresses [needs_attach]:
        "This node's address in a plugin subnet. It reaches the same destinations as a system address.",
    missing_attach_returns_unsupported [needs_missing_attach]:
        "Calls that need a missing feature return Unsupported.",
};

fn needs_host_namespace(harness: &Harness) -> Option<&'static str> {
    let is_missing = harness.host_namespace(0).is_none();
    is_missing.then_some("the harness does not provide the host's namespace")
}

fn needs_missing_attach(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.overlay(0).capabilities().attach;
    is_supported.then_some("the backend supports attaching containers")
}

pub(super) async fn check_attached(
    harness: &Harness,
    at: usize,
    expected: &[&Attachment],
) -> TestResult {
    let mut found = harness.overlay(at).attached().await?;
    let mut expected: Vec<_> = expected
        .iter()
        .map(|one| (one.container.clone(), one.addr))
        .collect();
    found.sort();
    expected.sort();
    expect_eq("attached addresses", found, expected)
}

async fn an_attached_address_is_reachable(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let a = attach_container(harness, 0, "a", "10.1.0.5/16").await?;
    let b = attach_container(harness, 0, "b", "10.1.0.6/16").await?;
    check_ping(harness, Container(0, &a), ip("10.1.0.6"), ANSWERED).await?;
    for container in [&a, &b] {
        harness.overlay(0).attach(container).await?;
    }
    check_ping(harness, Container(0, &b), ip("10.1.0.5"), ANSWERED).await?;
    check_attached(harness, 0, &[&a, &b]).await
}

async fn a_detached_address_is_unreachable(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let a = attach_container(harness, 0, "a", "10.1.0.5/16").await?;
    let b = attach_container(harness, 0, "b", "10.1.0.6/16").await?;
    for _ in 0..2 {
        harness.overlay(0).detach(&b.container, b.addr).await?;
    }
    check_attached(harness, 0, &[&a]).await?;
    wait_for_ping(harness, Container(0, &a), ip("10.1.0.6"), UNREACHABLE).await?;
    // The address is free again. Detaching also works after the namespace was removed.
    let c = attach_container(harness, 0, "c", "10.1.0.6/16").await?;
    wait_for_ping(harness, Container(0, &a), ip("10.1.0.6"), ANSWERED).await?;
    harness.remove_namespace(0, &c.namespace).await;
    for _ in 0..2 {
        harness.overlay(0).detach(&c.container, c.addr).await?;
    }
    check_attached(harness, 0, &[&a]).await
}

async fn rejects_a_removed_namespace(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let addr = AttachAddr::Application(app("10.1.0.5/16")?);
    let a = new_container(harness, 0, "a", addr).await?;
    harness.remove_namespace(0, &a.namespace).await;
    let result = harness.overlay(0).attach(&a).await;
    expect_error("attach", result, NotFound)?;
    check_attached(harness, 0, &[]).await
}

async fn rejects_the_namespace_of_the_host(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let addr = AttachAddr::Application(app("10.1.0.5/16")?);
    if let Some(host) = harness.host_namespace(0) {
        let a = Attachment::new("a".parse()?, host, addr);
        let result = harness.overlay(0).attach(&a).await;
        expect_error("attach", result, InvalidInput)?;
    }
    check_attached(harness, 0, &[]).await
}

async fn rejects_the_address_of_another_container(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let a = attach_container(harness, 0, "a", "10.1.0.5/16").await?;
    let b = new_container(harness, 0, "b", a.addr).await?;
    let result = harness.overlay(0).attach(&b).await;
    expect_error("attach", result, Conflict)?;
    check_attached(harness, 0, &[&a]).await?;
    // The first container keeps the address.
    let c = attach_container(harness, 0, "c", "10.1.0.6/16").await?;
    check_ping(harness, Container(0, &c), ip("10.1.0.5"), ANSWERED).await
}

async fn a_container_can_have_several_addresses(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let one = attach_container(harness, 0, "proxy", "10.1.0.5/16").await?;
    let mut other = one.clone();
    other.addr = AttachAddr::Application(app("10.2.0.5/16")?);
    harness.overlay(0).attach(&other).await?;
    check_attached(harness, 0, &[&one, &other]).await?;
    attach_container(harness, 0, "a", "10.1.0.6/16").await?;
    attach_container(harness, 0, "b", "10.2.0.6/16").await?;
    check_ping(harness, Container(0, &one), ip("10.1.0.6"), ANSWERED).await?;
    check_ping(harness, Container(0, &one), ip("10.2.0.6"), ANSWERED).await?;
    harness.overlay(0).detach(&one.container, one.addr).await?;
    wait_for_ping(harness, Container(0, &one), ip("10.1.0.6"), UNREACHABLE).await?;
    check_ping(harness, Container(0, &one), ip("10.2.0.6"), ANSWERED).await
}

async fn continues_after_cancelled_calls(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let other = attach_container(harness, 0, "other", "10.1.0.6/16").await?;
    let addr = AttachAddr::Application(app("10.1.0.5/16")?);
    let overlay = harness.overlay(0);
    for polls in POLLS_BEFORE_DROP {
        let a = new_container(harness, 0, "a", addr).await?;
        poll_then_drop(overlay.attach(&a), polls).await;
        overlay.attach(&a).await?;
        check_ping(harness, Container(0, &other), ip("10.1.0.5"), ANSWERED).await?;
        check_attached(harness, 0, &[&a, &other]).await?;
        poll_then_drop(overlay.detach(&a.container, a.addr), polls).await;
        overlay.detach(&a.container, a.addr).await?;
        check_attached(harness, 0, &[&other]).await?;
        // The cancelled call leaves nothing that prevents the next one.
        poll_then_drop(overlay.attach(&a), polls).await;
        overlay.detach(&a.container, a.addr).await?;
        check_attached(harness, 0, &[&other]).await?;
        harness.remove_namespace(0, &a.namespace).await;
    }
    Ok(())
}

async fn routes_only_allowed_ips_to_peers(harness: &Harness) -> TestResult {
    let announcements = connect_all(harness).await?;
    let a = attach_container(harness, 0, "a", "10.1.0.5/16").await?;
    let b = attach_container(harness, 1, "b", "10.1.0.6/16").await?;
    check_ping(harness, Container(0, &a), ip("10.1.0.6"), UNREACHABLE).await?;
    let allowed_ips = [(0, app("10.1.0.5/16")?), (1, app("10.1.0.6/16")?)];
    configure_peers(harness, &announcements, &allowed_ips).await?;
    wait_for_ping(harness, Container(0, &a), ip("10.1.0.6"), ANSWERED).await?;
    wait_for_ping(harness, Container(1, &b), ip("10.1.0.5"), ANSWERED).await?;
    // Another node has the address now, so the first one receives no packets.
    let spec = peer(harness, 1, &announcements[1]);
    harness.overlay(0).connect(spec).await?;
    let spec = peer(harness, 2, &announcements[2]).with_allowed_ips(vec![app("10.1.0.6/16")?]);
    harness.overlay(0).connect(spec).await?;
    wait_for_ping(harness, Container(0, &a), ip("10.1.0.6"), UNREACHABLE).await?;
    configure_peers(harness, &announcements, &allowed_ips).await?;
    wait_for_ping(harness, Container(0, &a), ip("10.1.0.6"), ANSWERED).await
}

async fn plugins_reach_system_addresses(harness: &Harness) -> TestResult {
    connect_all(harness).await?;
    let overlay = harness.overlay(0);
    let block = PluginBlock::new(241).expect("10.241 is a plugin subnet");
    let plugin = new_container(harness, 0, "plugin", AttachAddr::Plugin(block)).await?;
    for _ in 0..2 {
        overlay.attach(&plugin).await?;
    }
    check_attached(harness, 0, &[&plugin]).await?;
    let here = node_addr(harness, 0).plugin(block);
    wait_for_ping(harness, Host(1), here, ANSWERED).await?;
    let other_host = host_ip(harness, 1);
    wait_for_ping(harness, Container(0, &plugin), other_host, ANSWERED).await?;
    for _ in 0..2 {
        overlay.detach(&plugin.container, plugin.addr).await?;
    }
    check_attached(harness, 0, &[]).await
}

async fn missing_attach_returns_unsupported(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let overlay = harness.overlay(0);
    let addr = AttachAddr::Application(app("10.1.0.5/16")?);
    let namespace = NetNamespace::Path("/proc/self/ns/net".into());
    let a = Attachment::new("a".parse()?, namespace, addr);
    expect_error("attach", overlay.attach(&a).await, Unsupported)?;
    let result = overlay.detach(&a.container, addr).await;
    expect_error("detach", result, Unsupported)?;
    expect_error("attached", overlay.attached().await, Unsupported).map(drop)
}
