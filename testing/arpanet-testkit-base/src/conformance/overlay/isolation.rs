//! Tests for the isolation of application networks, and for flat addresses.

use super::PingSource::Container;
use super::{
    ANSWERED, Harness, PingResult, UNREACHABLE, app, attach_container, check_ping, configure_peers,
    connect_all, host_ip, ip, needs_isolation, node_addr, wait_for_ping,
};
use crate::conformance::contract_test::{ContractTest, TestResult, contract_tests};
use arpanet_core::{NodeAddr, SystemSubnet};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    networks_span_all_nodes [needs_isolation]:
        "Whether application networks are isolated: their containers cannot reach other networks, system subnets or hosts.",
    networks_are_isolated [needs_isolation]:
        "Whether application networks are isolated: their containers cannot reach other networks, system subnets or hosts.",
    allowed_flat_addresses_reach_system_subnets [needs_isolation]:
        "Replaces the set of flat container addresses in the cluster. Each node must allow traffic from them.",
};

async fn networks_span_all_nodes(harness: &Harness) -> TestResult {
    let announcements = connect_all(harness).await?;
    let mut containers = Vec::new();
    let mut allowed_ips = Vec::new();
    for (node, name, addr) in [
        (0, "a", "10.1.0.5/16"),
        (1, "b", "10.1.0.6/16"),
        (2, "c", "10.1.7.7/16"),
    ] {
        containers.push(attach_container(harness, node, name, addr).await?);
        allowed_ips.push((node, app(addr)?));
    }
    configure_peers(harness, &announcements, &allowed_ips).await?;
    for (node, container) in containers.iter().enumerate() {
        let from = Container(node, container);
        for (_, to) in &allowed_ips {
            wait_for_ping(harness, from, to.ip(), ANSWERED).await?;
        }
    }
    Ok(())
}

async fn networks_are_isolated(harness: &Harness) -> TestResult {
    let announcements = connect_all(harness).await?;
    let inside = attach_container(harness, 0, "inside", "10.1.0.5/16").await?;
    let neighbour = attach_container(harness, 1, "neighbour", "10.1.0.6/16").await?;
    attach_container(harness, 0, "near", "10.2.0.5/16").await?;
    attach_container(harness, 1, "far", "10.2.0.6/16").await?;
    let allowed_ips = [
        (0, app("10.1.0.5/16")?),
        (1, app("10.1.0.6/16")?),
        (0, app("10.2.0.5/16")?),
        (1, app("10.2.0.6/16")?),
    ];
    configure_peers(harness, &announcements, &allowed_ips).await?;
    let from = Container(0, &inside);
    wait_for_ping(harness, from, ip("10.1.0.6"), ANSWERED).await?;
    let mut forbidden = vec![ip("10.2.0.5"), ip("10.2.0.6"), ip("10.3.0.1")];
    for node in 0..harness.memberships().len() {
        let owner: NodeAddr = node_addr(harness, node);
        for subnet in [SystemSubnet::Docker, SystemSubnet::Discovery] {
            harness.overlay(node).enable_address(subnet).await?;
            forbidden.push(owner.in_subnet(subnet));
        }
        forbidden.push(owner.overlay());
    }
    for to in forbidden {
        for (node, container) in [(0, &inside), (1, &neighbour)] {
            let from = Container(node, container);
            check_ping(harness, from, to, &[PingResult::Rejected]).await?;
        }
    }
    Ok(())
}

async fn allowed_flat_addresses_reach_system_subnets(harness: &Harness) -> TestResult {
    let announcements = connect_all(harness).await?;
    let flat = app("10.9.0.9/8")?;
    let proxy = attach_container(harness, 0, "proxy", "10.9.0.9/8").await?;
    configure_peers(harness, &announcements, &[(0, flat)]).await?;
    harness
        .overlay(1)
        .enable_address(SystemSubnet::Docker)
        .await?;
    let from = Container(0, &proxy);
    let destinations = [host_ip(harness, 1), node_addr(harness, 1).docker()];
    for to in destinations {
        check_ping(harness, from, to, UNREACHABLE).await?;
    }
    for node in 0..harness.memberships().len() {
        for _ in 0..2 {
            harness.overlay(node).allow_flat(&[flat]).await?;
        }
    }
    for to in destinations {
        wait_for_ping(harness, from, to, ANSWERED).await?;
    }
    for node in 0..harness.memberships().len() {
        harness.overlay(node).allow_flat(&[]).await?;
    }
    for to in destinations {
        wait_for_ping(harness, from, to, UNREACHABLE).await?;
    }
    Ok(())
}
