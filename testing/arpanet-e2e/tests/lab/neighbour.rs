//! A host of the same LAN that is not a member, and other programs that change the host's network.

use arpanet_netlink::VethEnd;
use itertools::Itertools;

use crate::test_lab::{ProcessOutput, SEED, TestLab, assert_contains, block_on};
use crate::waiting::{wait_for, wait_for_eq, wait_for_text};

/// Docker's bridge on each host.
const BRIDGE: &str = "172.17.0.1";
const NAME: &str = "web.service.consul";

fn try_connect(lab: &TestLab, host: &str, ip: &str, port: u16) -> ProcessOutput {
    let connect = format!("exec 3<>/dev/tcp/{ip}/{port}");
    lab.try_run_args(host, &["timeout", "2", "bash", "-c", &connect])
}

/// Connects two hosts by a link of their own, as 192.168.9.1 and 192.168.9.2. The lab's switch ignores next hops.
pub(crate) fn connect_directly(lab: &TestLab, names: [&str; 2]) {
    let hosts = names.map(|host| lab.namespace(host));
    let [first, second] = hosts.each_ref().map(|host| VethEnd::new("lan0", host));
    block_on(|| async {
        let netlink = hosts[0].netlink().unwrap();
        netlink.add_veth(&first, &second).await.unwrap();
    });
    for (host, number) in names.into_iter().zip(1..) {
        lab.run(host, &format!("ip addr add 192.168.9.{number}/24 dev lan0"));
        lab.run(host, "ip link set lan0 up");
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn other_hosts_cannot_route_packets_into_the_overlay() {
    let lab = TestLab::start_with_docker(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node1", "register web --port 80");
    let findings = || lab.try_arpanet2("node1", "doctor").out;
    wait_for_text("DNS is available on Docker's bridge", findings);
    lab.run("node1", "busybox httpd -p 10.255.0.1:8080 -h /proc");
    assert!(try_connect(&lab, "node1", "10.255.0.1", 8080).is_success());

    connect_directly(&lab, ["node1", "node2"]);
    // The bridge of node2 has the same address.
    lab.run("node2", &format!("ip addr del {BRIDGE}/16 dev docker0"));
    for ip in [BRIDGE, "10.255.0.1", "10.253.0.1", "10.254.0.1"] {
        lab.run("node2", &format!("ip route add {ip} via 192.168.9.1"));
    }
    // The route works.
    lab.run("node2", &format!("ping -c 1 -W 5 {BRIDGE}"));
    for server in [BRIDGE, "10.253.0.1"] {
        let lookup = format!("timeout 4 busybox nslookup {NAME} {server}");
        let response = lab.try_run("node2", &lookup);
        assert!(
            !response.out.contains("10.255.0.1"),
            "{server}: {response:?}"
        );
    }
    for (ip, port) in [
        (BRIDGE, 53),
        ("10.253.0.1", 53),
        ("10.254.0.1", 2375),
        ("10.255.0.1", 8080),
    ] {
        let connected = try_connect(&lab, "node2", ip, port);
        assert!(!connected.is_success(), "{ip}:{port}: {connected:?}");
    }

    // The host itself and containers on all its bridges can use the DNS server.
    let lookup = format!("nslookup {NAME} {BRIDGE}");
    let response = lab.run("node1", &format!("busybox {lookup}"));
    assert_contains(&response, &["10.255.0.1"]);
    lab.docker("node1", "network create mine");
    for (name, network) in [("plain", "bridge"), ("other", "mine")] {
        lab.docker_run_idle("node1", name, &format!("--network {network}"));
        let response = || {
            lab.try_docker("node1", &format!("exec {name} {lookup}"))
                .out
        };
        wait_for_text("10.255.0.1", response);
        lab.docker("node1", &format!("exec {name} nc -w 2 {BRIDGE} 53 -e true"));
    }
}

/// Package upgrades and network managers can remove rules and links.
#[arpanet_live::needs(root)]
#[test]
fn restores_removed_rules_and_links() {
    let lab = TestLab::start(2);
    lab.create_cluster();
    let rules = || lab.run("node1", "ip rule").lines().sorted().join("\n");
    let complete = rules();
    assert_eq!(complete.lines().next(), Some("0:\tfrom all lookup local"));
    let remove = "for priority in $(ip rule | cut -d: -f1 | grep ^10); do ip rule del pref $priority; done; ip link del arpanet0";
    lab.shell("node1", remove);
    // The host stays reachable on the underlay.
    lab.run("node2", &format!("ping -c 1 -W 5 {SEED}"));
    let elapsed = wait_for("the rules", rules, |rules| *rules == complete);
    eprintln!("restored the rules after {elapsed:?}");
    lab.wait_for_ping("node2", "10.255.0.1");

    // `doctor` reports changes that no agent can repair.
    lab.kill_agent("node1");
    let findings = lab.try_arpanet2("node1", "doctor").out;
    assert_contains(&findings, &["ok   network: "]);
    lab.run("node1", "ip rule del pref 1006");
    let finding = "FAIL network: this host lacks the rule \"1006: ";
    lab.expect_findings("node1", 1, &[finding]);
    lab.arpanet2("node1", "start");
    wait_for_eq(complete, rules);
    lab.arpanet2("node1", "doctor");
}
