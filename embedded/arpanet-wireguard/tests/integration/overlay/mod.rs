//! Tests of the overlay between simulated hosts in network namespaces. They require root.

#![cfg(target_os = "linux")]

mod cleanup;
mod conformance;
mod endpoints;
mod host_network;
mod hosts;
mod isolation;
mod kernel_tunnel;
mod kernel_vm;
mod mtu;
mod tunnel_calls;
mod underlay;

use arpanet_core::Overlay;
use arpanet_core::overlay::PeerState;
use arpanet_router::testing::ProbeResult::{Reached, Rejected};
use arpanet_router::testing::{ip, probe, wait_for_probe};

use crate::overlay::hosts::{OverlayHost, connect, connect_containers, tunnel_endpoint};

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn only_members_of_a_network_reach_each_other() {
    let [mut one, mut two] = OverlayHost::on_switch().await.unwrap();
    one.launch().await;
    two.launch().await;
    let a1 = one.add_container("a1", "10.1.0.5/16").await;
    let _a2 = one.add_container("a2", "10.2.0.5/16").await;
    let b1 = two.add_container("b1", "10.1.0.9/16").await;
    let flat = two.add_container("flat", "10.3.0.1/8").await;
    let allowed = ["10.3.0.1/8".parse().unwrap()];
    one.overlay.allow_flat(&allowed).await.unwrap();
    two.overlay.allow_flat(&allowed).await.unwrap();
    connect(&one, &two).await;

    let reached = [
        (one.namespace(), "10.255.0.2"),
        (two.namespace(), "10.255.0.1"),
        (one.namespace(), "10.255.0.1"),
        (a1.namespace(), "10.1.0.9"),
        (b1.namespace(), "10.1.0.5"),
        (a1.namespace(), "169.254.1.1"),
        (flat.namespace(), "10.255.0.1"),
        (flat.namespace(), "10.255.0.2"),
        (one.namespace(), "10.3.0.1"),
    ];
    for (from, to) in reached {
        assert_eq!(probe(from, ip(to)), Reached, "{to}");
    }
    let refused = [
        (a1.namespace(), "10.2.0.5"),
        (a1.namespace(), "10.2.0.77"),
        (a1.namespace(), "10.255.0.1"),
        (a1.namespace(), "10.255.0.2"),
        (a1.namespace(), "10.254.0.1"),
        (a1.namespace(), "10.254.0.2"),
        (a1.namespace(), "10.253.0.1"),
        (a1.namespace(), "10.253.0.2"),
        (a1.namespace(), "10.3.0.1"),
        (b1.namespace(), "10.2.0.5"),
        (b1.namespace(), "10.255.0.1"),
        (flat.namespace(), "10.1.0.5"),
        (flat.namespace(), "10.1.0.9"),
        (one.namespace(), "10.1.0.5"),
        (one.namespace(), "10.1.0.9"),
        (one.namespace(), "10.254.0.2"),
    ];
    for (from, to) in refused {
        assert_eq!(probe(from, ip(to)), Rejected, "{to}");
    }
    let peers = one.overlay.peers().await.unwrap();
    assert_eq!(peers.len(), 1);
    assert_eq!(peers[0].state, PeerState::Up);
    assert_eq!(peers[0].endpoint, Some(tunnel_endpoint(&two)));
    assert!(peers[0].round_trip.is_some());

    two.enable_address(arpanet_core::SystemSubnet::Docker).await;
    wait_for_probe(one.namespace(), ip("10.254.0.2"), Reached);
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn finds_attached_containers_after_a_crash() {
    let [mut one, mut two] = OverlayHost::on_switch().await.unwrap();
    let [a1, b1] = connect_containers(&mut one, &mut two).await;
    assert_eq!(probe(a1.namespace(), ip("10.1.0.9")), Reached);
    let before = one.overlay.attached().await.unwrap();
    one.crash_and_restart().await;
    one.launch().await;
    assert_eq!(one.overlay.attached().await.unwrap(), before);
    connect(&one, &two).await;
    wait_for_probe(a1.namespace(), ip("10.1.0.9"), Reached);
    wait_for_probe(b1.namespace(), ip("10.1.0.5"), Reached);
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_two_nodes_announce_stays_with_the_first() {
    let [mut one, mut two, three] = OverlayHost::on_switch().await.unwrap();
    let [a1, _b1] = connect_containers(&mut one, &mut two).await;
    for holder in [&two, &one] {
        let impostor = three.announced_peer(holder.launch().await);
        let error = one.overlay.connect(impostor).await.unwrap_err().to_string();
        assert!(
            error.contains(&format!("key of node {}", holder.node)),
            "{error}"
        );
        one.overlay.remove_peer(three.node).await.unwrap();
        assert_eq!(probe(a1.namespace(), ip("10.1.0.9")), Reached);
    }
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}
