//! Tests for peers, and for addresses in system subnets.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::PingSource::Host;
use super::{
    ANSWERED, Harness, UNREACHABLE, app, check_ping, connect_all, host_ip, launch_all, needs_cuts,
    node_addr, peer, wait_for_ping, wait_reachable,
};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_error, within,
};
use arpanet_core::ErrorKind::{InvalidInput, NotFound, Timeout};
use arpanet_core::SystemSubnet;
use arpanet_core::overlay::{Announcement, PeerState};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    hosts_reach_each_other:
        "Connects this node to the overlay at 10.255.A.B and returns its announcement for other nodes.",
    connect_does_not_wait_for_the_peer:
        "Returns before the peer is reachable.",
    updates_peers_without_an_interruption:
        "Adds or updates a peer without interrupting existing connections.",
    rejects_invalid_announcements [needs_announcements]:
        "InvalidInput for an invalid announcement.",
    a_removed_peer_is_unreachable:
        "Removes a peer. A second call does nothing.",
    reconnect_ignores_unknown_peers:
        "Ignores unknown peers.",
    waiting_for_a_peer_times_out:
        "Timeout after limit, with the progress of the connection.",
    does_not_wait_for_unknown_peers:
        "NotFound for an unknown peer.",
    reconnects_a_disconnected_peer [needs_cuts]:
        "Retries the connection to a peer at once, because the peer is known to be alive.",
    enables_and_disables_system_addresses:
        "Adds this node's address in a system subnet. A second call does nothing.",
};

fn needs_announcements(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.overlay(0).capabilities().announcements;
    (!is_supported).then_some("the backend does not use announcements")
}

async fn hosts_reach_each_other(harness: &Harness) -> TestResult {
    connect_all(harness).await?;
    for from in 0..harness.memberships().len() {
        for to in 0..harness.memberships().len() {
            let to = host_ip(harness, to);
            check_ping(harness, Host(from), to, ANSWERED).await?;
        }
    }
    for observer in 0..harness.memberships().len() {
        let peers = harness.overlay(observer).peers().await?;
        ensure!(
            peers.len() == harness.memberships().len() - 1
                && peers.iter().all(|peer| peer.state == PeerState::Up),
            "node {observer} reaches all others but lists {peers:?}"
        );
    }
    Ok(())
}

async fn connect_does_not_wait_for_the_peer(harness: &Harness) -> TestResult {
    let announcements = launch_all(harness).await?;
    // The peer is unreachable, but its announcement is valid.
    harness.overlay(1).stop().await?;
    let spec = peer(harness, 1, &announcements[1]);
    let overlay = harness.overlay(0);
    within(Duration::from_secs(2), "connect", overlay.connect(spec)).await??;
    let peers = harness.overlay(0).peers().await?;
    ensure!(
        peers.len() == 1
            && peers[0].node == node_addr(harness, 1)
            && peers[0].state != PeerState::Up,
        "the unreachable peer is listed as {peers:?}"
    );
    Ok(())
}

async fn updates_peers_without_an_interruption(harness: &Harness) -> TestResult {
    let announcements = connect_all(harness).await?;
    for addrs in [&["10.1.0.5/16"][..], &["10.1.0.5/16", "10.2.0.5/16"], &[]] {
        let mut allowed_ips = Vec::new();
        for addr in addrs {
            allowed_ips.push(app(addr)?);
        }
        let spec = peer(harness, 1, &announcements[1]).with_allowed_ips(allowed_ips);
        for _ in 0..2 {
            harness.overlay(0).connect(spec.clone()).await?;
            check_ping(harness, Host(0), host_ip(harness, 1), ANSWERED).await?;
        }
    }
    let peers = harness.overlay(0).peers().await?;
    ensure!(peers.len() == 2, "the listed peers are {peers:?}");
    Ok(())
}

async fn rejects_invalid_announcements(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    for bytes in [&b""[..], b"?", &[0xff; 513]] {
        let spec = peer(harness, 1, &Announcement(Bytes::copy_from_slice(bytes)));
        let result = harness.overlay(0).connect(spec).await;
        expect_error("connect", result, InvalidInput)?;
    }
    let peers = harness.overlay(0).peers().await?;
    ensure!(peers.is_empty(), "the listed peers are {peers:?}");
    Ok(())
}

async fn a_removed_peer_is_unreachable(harness: &Harness) -> TestResult {
    connect_all(harness).await?;
    for _ in 0..2 {
        harness
            .overlay(0)
            .remove_peer(node_addr(harness, 1))
            .await?;
    }
    let peers = harness.overlay(0).peers().await?;
    ensure!(
        peers.len() == 1 && peers[0].node == node_addr(harness, 2),
        "after removing one of two peers, {peers:?} are left"
    );
    wait_for_ping(harness, Host(0), host_ip(harness, 1), UNREACHABLE).await?;
    check_ping(harness, Host(0), host_ip(harness, 2), ANSWERED).await
}

async fn reconnect_ignores_unknown_peers(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    harness.overlay(0).reconnect(node_addr(harness, 1)).await?;
    let peers = harness.overlay(0).peers().await?;
    ensure!(peers.is_empty(), "reconnect created {peers:?}");
    Ok(())
}

async fn waiting_for_a_peer_times_out(harness: &Harness) -> TestResult {
    let announcements = launch_all(harness).await?;
    harness.overlay(1).stop().await?;
    let spec = peer(harness, 1, &announcements[1]);
    harness.overlay(0).connect(spec).await?;
    let limit = Duration::from_secs(1);
    let started_at = Instant::now();
    let result = wait_reachable(harness, 0, 1, limit).await;
    expect_error("wait_reachable", result, Timeout)?;
    let elapsed = started_at.elapsed();
    ensure!(
        (limit..limit * 3).contains(&elapsed),
        "with a limit of {limit:?} it took {elapsed:?}"
    );
    Ok(())
}

async fn does_not_wait_for_unknown_peers(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let limit = harness.timeout() * 2;
    let started_at = Instant::now();
    let result = wait_reachable(harness, 0, 1, limit).await;
    expect_error("wait_reachable", result, NotFound)?;
    let elapsed = started_at.elapsed();
    ensure!(elapsed < limit / 2, "the call waited {elapsed:?}");
    Ok(())
}

async fn reconnects_a_disconnected_peer(harness: &Harness) -> TestResult {
    connect_all(harness).await?;
    harness.cut(1).await;
    let limit = Duration::from_secs(1);
    let result = wait_reachable(harness, 0, 1, limit).await;
    expect_error("wait_reachable", result, Timeout)?;
    harness.heal(1).await;
    harness.overlay(0).reconnect(node_addr(harness, 1)).await?;
    wait_reachable(harness, 0, 1, harness.timeout()).await?;
    check_ping(harness, Host(0), host_ip(harness, 1), ANSWERED).await
}

async fn enables_and_disables_system_addresses(harness: &Harness) -> TestResult {
    connect_all(harness).await?;
    for subnet in [SystemSubnet::Docker, SystemSubnet::Discovery] {
        let to = node_addr(harness, 1).in_subnet(subnet);
        check_ping(harness, Host(0), to, UNREACHABLE).await?;
        for _ in 0..2 {
            harness.overlay(1).enable_address(subnet).await?;
        }
        wait_for_ping(harness, Host(0), to, ANSWERED).await?;
        for _ in 0..2 {
            harness.overlay(1).disable_address(subnet).await?;
        }
        wait_for_ping(harness, Host(0), to, UNREACHABLE).await?;
    }
    Ok(())
}
