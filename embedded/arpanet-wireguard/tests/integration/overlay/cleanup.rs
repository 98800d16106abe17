//! Failed and cancelled operations leave no changes on the host.

use std::fs;
use std::net::UdpSocket;
use std::sync::Arc;

use arpanet_core::addr::OVERLAY;
use arpanet_core::overlay::{AttachAddr, NetNamespace};
use arpanet_core::{Error, ErrorKind, Overlay, Result};
use arpanet_netlink::{HostSnapshot, Route};
use arpanet_router::testing::ProbeResult::Reached;
use arpanet_router::testing::{TEST_TIMEOUT, TestContainer, ip, poll_times, probe, wait_for_probe};
use arpanet_testkit::waiting::wait_until;
use arpanet_wireguard::{LaunchedTunnel, TunnelFactory, TunnelKind, TunnelSpec};
use async_trait::async_trait;
use futures_util::future::join_all;

use crate::overlay::hosts::{OverlayHost, PORT, set_tunnel_factory};

async fn router_snapshot(host: &OverlayHost) -> HostSnapshot {
    let router = host.overlay.router_namespace().await.unwrap();
    router.netlink().unwrap().snapshot().await.unwrap()
}

fn assert_unchanged(before: &HostSnapshot, after: &HostSnapshot, what: &str) {
    let differences = before.difference(after);
    assert!(differences.is_empty(), "{what}: {differences:?}");
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn detaching_20_containers_restores_the_host() {
    let [mut host] = OverlayHost::on_switch().await.unwrap();
    host.launch().await;
    let router = router_snapshot(&host).await;
    let before = host.net.snapshot().await.unwrap();
    let mut containers = Vec::new();
    for number in 0..20 {
        let container = TestContainer::new(&format!("c{number}")).await;
        let initial_state = container.net.snapshot().await.unwrap();
        containers.push((
            container,
            format!("10.{}.0.{}/16", number % 3 + 1, number + 1),
            initial_state,
        ));
    }
    for is_restarted in [false, true] {
        let attachments: Vec<_> = containers
            .iter()
            .map(|(container, addr, _)| container.attachment(addr))
            .collect();
        for result in join_all(attachments.iter().map(|one| host.overlay.attach(one))).await {
            result.unwrap();
        }
        for (container, addr, _) in &containers {
            assert_eq!(
                probe(container.namespace(), ip("169.254.1.1")),
                Reached,
                "{addr}"
            );
        }
        assert_eq!(probe(containers[0].0.namespace(), ip("10.1.0.4")), Reached);
        if is_restarted {
            host.crash_and_restart().await;
            host.launch().await;
        }
        assert_eq!(
            host.overlay.attached().await.unwrap().len(),
            containers.len()
        );
        let detached = attachments
            .iter()
            .map(|one| host.overlay.detach(&one.container, one.addr));
        for result in join_all(detached).await {
            result.unwrap();
        }
        assert_unchanged(&router, &router_snapshot(&host).await, "the router");
        assert_unchanged(&before, &host.net.snapshot().await.unwrap(), "the host");
        for (container, addr, initial_state) in &containers {
            assert_unchanged(
                initial_state,
                &container.net.snapshot().await.unwrap(),
                addr,
            );
        }
    }
    host.reset_and_verify().await;
}

/// A conflict that makes a launch fail.
#[derive(Debug, Clone, Copy)]
enum Obstacle {
    Port,
    Pin,
    Link,
    Route,
    Tunnel,
}

/// Fails as if another process had the tunnel's device open.
#[derive(Debug)]
struct FailingTunnelFactory;

#[async_trait]
impl TunnelFactory for FailingTunnelFactory {
    async fn launch(&self, _: TunnelSpec) -> Result<LaunchedTunnel> {
        Err(Error::new(ErrorKind::Conflict, "simulated failure"))
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn failed_launch_leaves_no_changes() {
    for obstacle in [
        Obstacle::Port,
        Obstacle::Pin,
        Obstacle::Link,
        Obstacle::Route,
        Obstacle::Tunnel,
    ] {
        let [mut host] = OverlayHost::on_switch().await.unwrap();
        let conflicting_route = Route::new(OVERLAY).link("eth0").table(1010);
        let mut blocking_socket = None;
        match obstacle {
            Obstacle::Port => {
                blocking_socket = Some(host.run(|| UdpSocket::bind(("0.0.0.0", PORT))).unwrap());
            }
            Obstacle::Pin => fs::write(host.path("router"), "somebody's").unwrap(),
            Obstacle::Link => host.net.add_bridge("arpanet0").await.unwrap(),
            Obstacle::Route => host.net.set_route(&conflicting_route).await.unwrap(),
            Obstacle::Tunnel => set_tunnel_factory(&mut host, Arc::new(FailingTunnelFactory)),
        }
        let before = host.leftover_changes().await;
        let error = host.overlay.launch(&host.membership()).await.unwrap_err();
        let kinds = [ErrorKind::Conflict, ErrorKind::AlreadyExists];
        assert!(kinds.contains(&error.kind()), "{obstacle:?}: {error:?}");
        assert_eq!(host.leftover_changes().await, before, "{obstacle:?}");
        let unavailable = host.overlay.attached().await.unwrap_err();
        assert_eq!(unavailable.kind(), ErrorKind::Unavailable);
        // The launch succeeds after the conflict is removed.
        match obstacle {
            Obstacle::Port => drop(blocking_socket),
            Obstacle::Pin => fs::remove_file(host.path("router")).unwrap(),
            Obstacle::Link => host.net.delete_link("arpanet0").await.unwrap(),
            Obstacle::Route => host.net.delete_route(&conflicting_route).await.unwrap(),
            Obstacle::Tunnel => set_tunnel_factory(&mut host, Arc::new(TunnelKind::Userspace)),
        }
        host.launch().await;
        assert_eq!(probe(host.namespace(), ip("10.255.0.1")), Reached);
        host.reset_and_verify().await;
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn failed_relaunch_keeps_the_previous_state() {
    let [mut host] = OverlayHost::on_switch().await.unwrap();
    host.launch().await;
    let a = host.add_container("a", "10.1.0.5/16").await;
    set_tunnel_factory(&mut host, Arc::new(FailingTunnelFactory));
    host.crash_and_restart().await;
    host.overlay.launch(&host.membership()).await.unwrap_err();
    assert_eq!(probe(a.namespace(), ip("169.254.1.1")), Reached);
    assert_eq!(probe(host.namespace(), ip("10.255.0.1")), Reached);
    set_tunnel_factory(&mut host, Arc::new(TunnelKind::Userspace));
    host.launch().await;
    assert_eq!(host.overlay.attached().await.unwrap().len(), 1);
    host.reset_and_verify().await;
}

// With a second thread, a netlink response can be there at the first poll, so that nothing is cancelled.
#[arpanet_live::needs(root)]
#[tokio::test]
async fn reset_removes_all_changes_of_an_interrupted_launch() {
    let [mut host] = OverlayHost::on_switch().await.unwrap();
    let mut polls = 0;
    loop {
        let membership = host.membership();
        let result = poll_times(host.overlay.launch(&membership), polls).await;
        host.crash_and_restart().await;
        if polls % 2 == 1 {
            host.launch().await;
            assert_eq!(
                probe(host.namespace(), ip("10.255.0.1")),
                Reached,
                "{polls}"
            );
        }
        host.overlay.reset().await.unwrap();
        assert_eq!(
            host.leftover_changes().await,
            Vec::<String>::new(),
            "after {polls} polls"
        );
        if let Some(result) = result {
            result.unwrap();
            break;
        }
        polls += 1;
    }
    assert!(polls > 20, "{polls}");
}

// With a second thread, a netlink response can be there at the first poll, so that nothing is cancelled.
#[arpanet_live::needs(root)]
#[tokio::test]
async fn cancelled_attach_can_be_completed_or_undone() {
    let [mut host] = OverlayHost::on_switch().await.unwrap();
    host.launch().await;
    let before = router_snapshot(&host).await;
    let mut polls = 0;
    loop {
        let container = TestContainer::new("c").await;
        let initial_state = container.net.snapshot().await.unwrap();
        let attachment = container.attachment("10.1.0.5/16");
        let result = poll_times(host.overlay.attach(&attachment), polls).await;
        // The kernel still executes a request that was sent before the cancellation, and it answers later requests
        // afterwards.
        match polls % 3 {
            0 => {
                host.overlay.attach(&attachment).await.unwrap();
                assert_eq!(probe(container.namespace(), ip("169.254.1.1")), Reached);
            }
            1 => {}
            _ => {
                host.crash_and_restart().await;
                host.launch().await;
            }
        }
        host.overlay
            .detach(&attachment.container, attachment.addr)
            .await
            .unwrap();
        let situation = format!("after {polls} polls");
        let final_state = container.net.snapshot().await.unwrap();
        assert_unchanged(&initial_state, &final_state, &situation);
        assert_unchanged(&before, &router_snapshot(&host).await, &situation);
        if let Some(result) = result {
            result.unwrap();
            break;
        }
        polls += 1;
    }
    assert!(polls > 10, "{polls}");
    host.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn deleted_namespace_releases_its_address() {
    let [mut host] = OverlayHost::on_switch().await.unwrap();
    host.launch().await;
    let before = router_snapshot(&host).await;
    let removed_container = TestContainer::new("gone").await;
    let attachment = removed_container.attachment("10.1.0.5/16");
    host.overlay.attach(&attachment).await.unwrap();
    drop(removed_container);
    // The kernel deletes the links of a namespace with some delay.
    let is_detached = async || host.overlay.attached().await.unwrap().is_empty();
    wait_until("the container is detached", TEST_TIMEOUT, is_detached).await;
    assert_unchanged(&before, &router_snapshot(&host).await, "the router");
    let error = host.overlay.attach(&attachment).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    host.overlay
        .detach(&attachment.container, attachment.addr)
        .await
        .unwrap();
    let next_container = host.add_container("next", "10.1.0.5/16").await;
    wait_for_probe(next_container.namespace(), ip("169.254.1.1"), Reached);
    host.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn rejects_shared_network_namespaces() {
    let [mut host] = OverlayHost::on_switch().await.unwrap();
    host.launch().await;
    let (a, b) = (TestContainer::new("a").await, TestContainer::new("b").await);
    host.attach(&a, "10.1.0.5/16").await;
    let router = NetNamespace::Path(host.path("router"));
    for (namespace, what) in [
        (host.namespace_path(), "the host's"),
        (router, "the router's"),
        (a.namespace_path(), "another's"),
    ] {
        let mut attachment = b.attachment("10.1.0.6/16");
        attachment.namespace = namespace;
        let error = host.overlay.attach(&attachment).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{what}: {error}");
    }
    let attached = host.overlay.attached().await.unwrap();
    let expected = AttachAddr::Application("10.1.0.5/16".parse().unwrap());
    assert_eq!(attached, [("a".parse().unwrap(), expected)]);
    host.reset_and_verify().await;
}
