//! `status`, `doctor` and the metrics report what is true.

use std::time::UNIX_EPOCH;

use serde_json::Value;

use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_success, wait_for_text};

/// Returns the line of a table that starts with this cell, with single spaces.
#[track_caller]
fn row(table: &str, first: &str) -> String {
    let mut rows = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|cells| cells.first() == Some(&first));
    row.unwrap_or_else(|| panic!("{first} is missing in:\n{table}"))
        .join(" ")
}

#[arpanet_live::needs(root)]
#[test]
fn all_reports_follow_a_node_through_drain_stop_and_failure() {
    let lab = TestLab::start(2);
    lab.add_settings("node1", "metrics_address = \"127.0.0.1:9520\"");
    lab.create_cluster();
    lab.run_hello("node2", "w1", "web");
    let check = || lab.try_arpanet2("node1", "status --check");
    let wait_for_problem = |text: &str| {
        wait_for(text, check, |report| {
            report.code == Some(1) && report.out.contains(text)
        });
    };
    let metrics = || lab.arpanet2("node1", "fetch http://127.0.0.1:9520/metrics");
    let series = |passing, count| format!("{{service=\"web\",passing=\"{passing}\"}} {count}");
    let second_node = || row(&lab.arpanet2("node1", "nodes"), "0.2");
    wait_for_text(&series(true, 1), metrics);
    assert_contains(&metrics(), &[&series(false, 0)]);
    wait_for_success(check);
    assert_eq!(row(&check().out, "web"), "web 80 1 passing");
    assert!(!check().out.contains("\narpanet2 "));
    assert_contains(&lab.arpanet2("node1", "status --all"), &["0.2:arpanet2"]);
    assert_eq!(lab.arpanet2("node1", "services web").lines().count(), 2);
    lab.expect_error("node1", "services db", 1, &["there is no service db"]);
    lab.expect_findings("node1", 0, &["ok   cluster: "]);

    lab.arpanet2("node1", "drain 0.2");
    wait_for_problem("service web has no instance in DNS");
    assert_eq!(row(&check().out, "web"), "web 80 1 drained");
    assert_contains(&lab.arpanet2("node1", "services web"), &[" drained "]);
    assert_contains(
        &row(&lab.arpanet2("node2", "ps"), "w1"),
        &["running drained"],
    );
    lab.arpanet2("node1", "undrain 0.2");
    wait_for_success(check);

    // Gossip continues, while the overlay loses packets.
    let rule = "INPUT -i arpanet0 -j DROP";
    lab.run("node2", &format!("iptables -A {rule}"));
    wait_for_problem("has no link to node2 (0.2)");
    lab.run("node2", &format!("iptables -D {rule}"));
    wait_for_success(check);

    lab.arpanet2("node2", "stop");
    wait_for_problem("node node2 (0.2) is stopped");
    assert_contains(&second_node(), &["node2 server stopped", " ago"]);
    assert_contains(&metrics(), &[&series(true, 0), &series(false, 0)]);
    lab.arpanet2("node2", "start");
    wait_for_text(" ms ", second_node);
    assert!(!second_node().contains("ago"));

    let before = UNIX_EPOCH.elapsed().unwrap().as_secs();
    lab.power_off("node2");
    wait_for_problem("node node2 (0.2) is down");
    let nodes: Value = serde_json::from_str(&lab.arpanet2("node1", "nodes --json")).unwrap();
    assert!(nodes[1]["down_since"].as_u64() >= Some(before), "{nodes}");
    assert!(nodes[1]["rtt_ms"].is_null(), "{nodes}");
    assert!(!metrics().contains("round_trip_seconds{"));
    lab.expect_findings("node1", 1, &["FAIL cluster: node node2 (0.2) is down"]);
    lab.arpanet2("node1", "status");
    lab.arpanet2("node1", "setup --dry-run");
    // A new agent does not know when the node failed.
    lab.restart_agent("node1");
    assert_contains(&second_node(), &[" down ", " over "]);
    lab.arpanet2("node1", "forget 0.2");
    wait_for_success(check);
}

#[arpanet_live::needs(docker)]
#[test]
fn doctor_fails_while_containers_cannot_leave_the_host_and_its_hints_work() {
    const HOST: &str = "node1";
    let lab = TestLab::start_with_docker(1);
    lab.create_cluster();
    lab.create_docker_network(HOST, "shop", "10.1.0.0/16");
    lab.docker_run_idle(HOST, "test", "--init --restart always --network shop");
    lab.docker(
        HOST,
        "network create --config-only --subnet 10.1.0.0/16 template",
    );
    let ping = || lab.try_docker(HOST, "exec test ping -c1 -W1 192.168.8.1");
    let expect_health = || {
        wait_for_success(ping);
        let healthy = "ok   egress: containers on docker_gwbridge reach the host's gateway";
        lab.expect_findings(HOST, 0, &[healthy, "no Docker network conflicts"]);
    };
    expect_health();
    let vpn = "ip link add wg0 type veth peer wg1; ip address add 192.0.2.2/24 dev wg0; ip link set wg0 up; ip link set wg1 up
        ip route add 172.16.0.0/12 dev wg0 table 52; ip rule add priority 5270 lookup 52";
    for (fault, cause) in [
        (
            "sysctl -w net.ipv4.ip_forward=0",
            "the host does not forward IPv4",
        ),
        (
            "ip link set docker_gwbridge down",
            "no route to the containers",
        ),
        (
            "iptables -P FORWARD DROP; iptables -F",
            "the firewall drops their packets",
        ),
        (
            "nft flush ruleset; iptables -t nat -F",
            "masquerades their packets is missing",
        ),
        (vpn, "the rule \"5270: from all lookup 52\" diverts"),
    ] {
        lab.shell(HOST, &format!("set -e; {fault}"));
        assert!(!ping().is_success(), "{fault}");
        let report = lab.try_arpanet2(HOST, "doctor");
        assert_eq!(report.code, Some(1), "{fault}: {report:?}");
        assert_contains(&report.out, &["FAIL egress: ", cause]);
        assert!(!report.out.contains("drops DNS queries"), "{report:?}");
        let failures = report.out.split("FAIL egress: ").skip(1);
        let command = |text: &str| Some(text.lines().nth(1)?.split_once("run: ")?.1.to_owned());
        let mut commands: Vec<_> = failures.map(|text| command(text).unwrap()).collect();
        commands.dedup();
        for command in commands {
            if command == "systemctl restart docker" {
                lab.stop_docker(HOST);
                lab.start_docker(HOST);
            } else {
                lab.shell(HOST, &command);
            }
        }
        expect_health();
    }

    // Many gateways ignore pings.
    let switch = "OUTPUT -d 192.168.8.1 -p icmp -j DROP";
    lab.run(HOST, &format!("iptables -A {switch}"));
    lab.expect_findings(HOST, 0, &["masquerades packets from docker_gwbridge"]);
    lab.run(HOST, "iptables -t nat -F");
    lab.expect_findings(HOST, 1, &["masquerades their packets is missing"]);
}
