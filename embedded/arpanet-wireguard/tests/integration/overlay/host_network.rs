//! The host stays reachable when other programs change its network, and the node restores its own parts.

use arpanet_netlink::{HostSnapshot, Netlink, PROTOCOL_KERNEL, Route, Rule};
use arpanet_router::testing::ProbeResult::Reached;
use arpanet_router::testing::{ip, probe, wait_until};

use crate::overlay::hosts::{OverlayHost, connect};

/// Something that a launch adds to a host.
#[derive(Debug, Clone)]
enum HostChange {
    Rule(Rule),
    Route(Route),
    Address,
    Link,
}

const LINK: &str = "arpanet0";

/// Returns what the second snapshot contains in addition.
fn added_parts(before: &HostSnapshot, after: &HostSnapshot) -> Vec<HostChange> {
    let rules = after.rules.difference(&before.rules).cloned();
    let routes = after.routes.difference(&before.routes).cloned();
    let parts = rules
        .map(HostChange::Rule)
        .chain(routes.map(HostChange::Route));
    parts
        .chain([HostChange::Address, HostChange::Link])
        .collect()
}

async fn remove(net: &Netlink, node: &OverlayHost, part: &HostChange) {
    match part {
        HostChange::Rule(rule) => net.delete_rule(rule).await,
        HostChange::Route(route) => net.delete_route(route).await,
        HostChange::Address => net.delete_address(LINK, node.node.overlay().into()).await,
        HostChange::Link => net.delete_link(LINK).await,
    }
    .unwrap();
}

async fn restore(net: &Netlink, host: &OverlayHost, part: &HostChange) {
    match part {
        HostChange::Rule(rule) => net.add_rule(rule).await.unwrap(),
        HostChange::Route(route) => net.set_route(route).await.unwrap(),
        HostChange::Address | HostChange::Link => {
            host.launch().await;
        }
    }
}

/// Checks that the host can reach itself and its neighbour on the LAN, and is reachable.
fn assert_host_reachable(host: &OverlayHost, neighbour: &OverlayHost, situation: &str) {
    for (from, to) in [
        (host, ip("127.0.0.1")),
        (host, host.underlay),
        (host, neighbour.underlay),
        (neighbour, host.underlay),
    ] {
        assert_eq!(probe(from.namespace(), to), Reached, "{to}, {situation}");
    }
}

/// The overlay is not running, so nothing is restored automatically.
#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn host_stays_reachable_when_any_part_is_removed() {
    let [mut one, two] = OverlayHost::on_switch().await.unwrap();
    for host in [&one, &two] {
        // Otherwise, only one probe per second would be answered.
        let unlimited = host.namespace().set_sysctl("net.ipv4.icmp_ratemask", "0");
        unlimited.unwrap();
    }
    let before = one.net.snapshot().await.unwrap();
    one.launch().await;
    let after = one.net.snapshot().await.unwrap();
    let parts = added_parts(&before, &after);
    assert!(parts.len() > 10, "{parts:?}");
    // The kernel's own rules are unchanged.
    assert!(before.rules.is_subset(&after.rules));
    assert_host_reachable(&one, &two, "after the launch");
    one.crash_and_restart().await;
    for part in &parts {
        remove(&one.net, &one, part).await;
        assert_host_reachable(&one, &two, &format!("without {part:?}"));
        restore(&one.net, &one, part).await;
        let complete = one.net.snapshot().await.unwrap();
        assert_eq!(after.rules, complete.rules, "{part:?}");
        assert_eq!(after.routes, complete.routes, "{part:?}");
    }
    let reversed = parts.iter().rev().cloned().collect();
    for order in [parts, reversed] {
        one.crash_and_restart().await;
        for part in order {
            remove(&one.net, &one, &part).await;
            assert_host_reachable(
                &one,
                &two,
                &format!("{part:?} and all previous parts removed"),
            );
        }
        one.launch().await;
    }
    one.reset_and_verify().await;
}

/// When systemd-networkd starts, it removes all rules and routes that neither it nor the kernel has made.
#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn survives_a_restart_of_systemd_networkd() {
    let [one, two] = OverlayHost::on_switch().await.unwrap();
    connect(&one, &two).await;
    let before = one.net.snapshot().await.unwrap();
    for rule in before
        .rules
        .iter()
        .filter(|rule| rule.protocol != PROTOCOL_KERNEL)
    {
        one.net.delete_rule(rule).await.unwrap();
    }
    for route in before
        .routes
        .iter()
        .filter(|route| route.protocol != PROTOCOL_KERNEL)
    {
        one.net.delete_route(route).await.unwrap();
    }
    let after = one.net.snapshot().await.unwrap();
    assert_eq!(before.difference(&after), Vec::<String>::new());
    assert_host_reachable(&one, &two, "after a restart of systemd-networkd");
    assert_eq!(probe(one.namespace(), ip("10.255.0.2")), Reached);
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn restores_removed_parts_while_running() {
    let [mut one, two] = OverlayHost::on_switch().await.unwrap();
    let before = one.net.snapshot().await.unwrap();
    // Adds routes for the container's network to the host.
    one.allowed_ips.push("10.1.0.5/16".parse().unwrap());
    connect(&two, &one).await;
    let after = two.net.snapshot().await.unwrap();
    let complete = one.net.snapshot().await.unwrap();
    for part in added_parts(&before, &complete) {
        remove(&one.net, &one, &part).await;
    }
    let is_complete = async |host: &OverlayHost, complete: &HostSnapshot| {
        let now = host.net.snapshot().await.unwrap();
        now.rules == complete.rules
            && now.routes == complete.routes
            && now.addresses == complete.addresses
    };
    wait_until("the host is repaired", async || {
        is_complete(&one, &complete).await
    })
    .await;
    let network = "10.1.0.0/16".parse().unwrap();
    let route = after
        .routes
        .iter()
        .find(|route| route.destination == network);
    two.net.delete_route(route.unwrap()).await.unwrap();
    wait_until("the route is restored", async || {
        is_complete(&two, &after).await
    })
    .await;
    wait_until("the overlay works", async || {
        probe(one.namespace(), ip("10.255.0.2")) == Reached
    })
    .await;
}
