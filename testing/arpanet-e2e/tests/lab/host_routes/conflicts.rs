//! Addresses that both the cluster and a host use.

use super::{OuterNetwork, echo};
use crate::test_lab::{SEED, TestLab, assert_contains};
use crate::waiting::{wait_for_eq, wait_for_text};

/// Creates a cluster of `node1` with an empty network, a flat address and a plugin.
fn boot_with_containers(lab: &TestLab) {
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.docker(
        "node1",
        "network create -d arpanet --ipam-driver arpanet --subnet 10.1.0.0/16 shop",
    );
    wait_for_text("shop", || lab.arpanet2("node1", "networks"));
    lab.docker_run_idle("node1", "flat", "--label arpanet.ip=10.9.0.5/8");
    lab.docker_run_idle("node1", "plugin", "--label arpanet.plugin=244");
    lab.wait_for_container_address("node1", "flat", "10.9.");
    lab.wait_for_container_address("node1", "plugin", "10.244.");
}

#[arpanet_live::needs(docker)]
#[test]
fn a_join_names_both_sides_of_a_conflict() {
    let lab = TestLab::start_with_docker(2);
    boot_with_containers(&lab);
    lab.arpanet2("node1", "networks create back 10.2.0.0/16");
    let join = format!("server 0.2 Apples 0.1 {SEED}");
    let configuration = || lab.shell("node2", "ip -4 rule; ip -4 route show table all");
    let before = configuration();
    for (route, texts) in [
        (
            "10.2.0.0/15 dev eth0",
            ["route to 10.2.0.0/15", "network 10.2.0.0/16"],
        ),
        (
            "10.1.7.0/24 dev eth0 table 52",
            ["10.1.7.0/24 via eth0 in table 52", "network 10.1.0.0/16"],
        ),
        (
            "10.9.0.0/16 dev eth0",
            ["route to 10.9.0.0/16", "container address 10.9.0.5/8"],
        ),
        (
            "blackhole 10.244.3.0/26",
            ["route to 10.244.3.0/26", "plugin subnet 10.244.0.0/16"],
        ),
    ] {
        lab.run("node2", &format!("ip route add {route}"));
        lab.expect_error("node2", &join, 1, &texts);
        lab.run("node2", &format!("ip route del {route}"));
        assert_eq!(configuration(), before);
        lab.assert_no_state("node2");
    }

    // The seed responds to a host whose own address is in a network of the cluster.
    let cloud = OuterNetwork::new("cloud", &[]);
    cloud.connect(&lab, "node1", "ens5", ["10.0.1.5/24", "10.0.1.1/24"]);
    cloud.connect(&lab, "node2", "ens5", ["10.1.1.5/24", "10.1.1.1/24"]);
    lab.run("node1", "ip route add 10.0.0.0/8 via 10.0.1.1");
    lab.run("node2", "ip route add 10.0.0.0/8 via 10.1.1.1");
    let texts = ["address 10.1.1.5/24 on ens5", "network 10.1.0.0/16"];
    lab.expect_error("node2", "server 0.2 Apples 0.1 10.0.1.5", 1, &texts);

    lab.run("node2", "ip link del ens5");
    lab.run("node2", "ip route add 10.245.0.0/16 dev eth0");
    lab.arpanet2("node2", &join);
}

#[arpanet_live::needs(docker)]
#[test]
fn the_host_wins_a_later_conflict() {
    let lab = TestLab::start_with_docker(1);
    let vpn = OuterNetwork::new(
        "vpn",
        &[
            "10.1.0.53",
            "10.1.7.9",
            "10.9.0.5",
            "10.244.0.9",
            "10.254.3.9",
        ],
    );
    vpn.connect(&lab, "node1", "tun0", ["172.31.0.2/24", "172.31.0.1/24"]);
    lab.shell(
        "node1",
        "ip rule add priority 5270 lookup 52 && ip route replace default via 172.31.0.1",
    );
    boot_with_containers(&lab);
    let host = lab.namespace("node1");
    let path = |to| echo(&host, "0.0.0.0", to);
    let is_claimed = |to| {
        lab.run("node1", &format!("ip route get {to}"))
            .contains("arpanet0")
    };
    let route = |verb, to| format!("ip route {verb} {to} via 172.31.0.1 table 52");
    let resolver = |ip| format!("echo nameserver {ip} > /etc/resolv.conf");
    for (ip, add, remove, texts) in [
        (
            "10.1.7.9",
            route("add", "10.1.7.0/24"),
            route("del", "10.1.7.0/24"),
            ["10.1.7.0/24", "10.1.0.0/16"],
        ),
        (
            "10.9.0.5",
            route("add", "10.8.0.0/14"),
            route("del", "10.8.0.0/14"),
            ["10.8.0.0/14", "10.9.0.5/8"],
        ),
        (
            "10.244.0.9",
            route("add", "10.244.0.9"),
            route("del", "10.244.0.9"),
            ["10.244.0.9", "10.244.0.0/16"],
        ),
        (
            "10.254.3.9",
            route("add", "10.254.3.0/24"),
            route("del", "10.254.3.0/24"),
            ["10.254.3.0/24", "10.254.0.0/16"],
        ),
        (
            "10.1.0.53",
            resolver("10.1.0.53"),
            resolver("192.0.2.53"),
            ["DNS server 10.1.0.53", "10.1.0.0/16"],
        ),
    ] {
        wait_for_eq(true, || is_claimed(ip));
        lab.shell("node1", &add);
        wait_for_eq("vpn from 172.31.0.2", || path(ip));
        lab.expect_findings("node1", 1, &texts);
        assert_contains(&lab.arpanet2("node1", "status"), &texts);
        // A member resumes in spite of the conflict.
        lab.restart_agent("node1");
        wait_for_eq("vpn from 172.31.0.2", || path(ip));
        lab.wait_for_ping("node1", "10.253.0.1");
        lab.shell("node1", &remove);
        wait_for_text("ok   addresses: ", || {
            lab.try_arpanet2("node1", "doctor").out
        });
    }

    // Addresses that the cluster no longer uses return to the host.
    lab.docker("node1", "rm -f flat plugin");
    lab.docker("node1", "network rm shop");
    for ip in ["10.9.0.5", "10.244.0.9", "10.1.7.9"] {
        wait_for_eq("vpn from 172.31.0.2", || path(ip));
    }
}

/// A conflict removes routes, which must not open the APIs to users who bind their sockets to the overlay's link.
#[arpanet_live::needs(root)]
#[test]
fn a_conflict_does_not_open_the_apis_to_other_users() {
    let lab = TestLab::start(1);
    lab.create_cluster();
    lab.run("node1", "ip route add 10.254.0.0/16 dev eth0");
    let route = |selector| {
        lab.try_run("node1", &format!("ip route get 10.254.0.1 {selector}"))
            .out
    };
    wait_for_text("dev eth0", || route("uid 1000"));
    for selector in ["oif arpanet0 uid 1000", "from 10.255.0.1 uid 1000"] {
        assert!(route(selector).starts_with("local "), "{selector}");
    }
}

#[arpanet_live::needs(root)]
#[test]
fn a_resolver_and_a_gateway_in_a_system_subnet_exclude_only_their_nodes() {
    let lab = TestLab::start(2);
    let provider = OuterNetwork::new("provider", &["10.255.255.1", "10.254.7.53"]);
    provider.connect(&lab, "node2", "ens5", ["172.31.0.2/24", "172.31.0.1/24"]);
    // WSL2 has the first address on its loopback interface.
    lab.shell(
        "node2",
        "ip address add 10.255.255.254/32 dev lo; ip route replace default via 10.255.255.1 dev ens5 onlink
        printf 'nameserver 10.255.255.254\\nnameserver 10.254.7.53\\n' >/etc/resolv.conf",
    );
    lab.arpanet2("node2", "setup --dry-run");
    lab.arpanet2("node1", "boot 0.1 Apples");
    for (node, cause) in [
        ("255.254", "10.255.255.254"),
        ("255.1", "gateway 10.255.255.1"),
        ("7.53", "DNS server 10.254.7.53"),
    ] {
        lab.expect_error(
            "node2",
            &format!("server {node} Apples 0.1 {SEED}"),
            1,
            &[cause, "another address"],
        );
        lab.assert_no_state("node2");
    }
    lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}"));
    lab.wait_for_ping("node2", "10.255.0.1");
    for ip in ["10.255.255.1", "10.254.7.53"] {
        assert_eq!(
            echo(&lab.namespace("node2"), "0.0.0.0", ip),
            "provider from 172.31.0.2"
        );
        assert_contains(
            &lab.run("node2", &format!("ip route get {ip} uid 1000")),
            &["dev ens5"],
        );
    }
    lab.expect_findings("node2", 0, &["ok   addresses: "]);
    lab.arpanet2("node2", "status --check");
}
