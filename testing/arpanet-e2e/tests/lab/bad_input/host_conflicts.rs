//! Conflicts with the host's network, its processes, and its existing node.

use std::net::{TcpListener, UdpSocket};

use super::{PORT, SocketHolder, expect_rejection};
use crate::test_lab::{BINARY, TestLab, check_error};

/// Runs `arpanet2` without root, which must fail.
fn expect_root_required(lab: &TestLab, line: &str) {
    let args: Vec<&str> = std::iter::once(BINARY).chain(line.split(' ')).collect();
    let output = lab.try_run_as_nobody("node1", &args);
    check_error(&output, line, 1, &["only root", "sudo"]);
}

#[arpanet_live::needs(root)]
#[test]
fn explains_conflicts_before_boot() {
    let lab = TestLab::start(1);
    let expect = |texts: &[&str]| {
        expect_rejection(&lab, "node1", "boot 0.1 Apples", 1, texts);
    };
    let ip = |line: &str| lab.run("node1", &format!("ip {line}"));

    ip("addr add 10.254.9.9/24 dev eth0");
    expect(&["10.254.9.9/24 on eth0", "system subnet 10.254.0.0/16"]);
    ip("addr del 10.254.9.9/24 dev eth0");
    ip("route add 10.253.9.0/24 via 192.168.8.1");
    expect(&[
        "route to 10.253.9.0/24 via eth0",
        "system subnet 10.253.0.0/16",
    ]);
    ip("route del 10.253.9.0/24");

    lab.shell(
        "node1",
        "cp /etc/resolv.conf /run/original; echo nameserver 10.255.0.1 > /etc/resolv.conf",
    );
    expect(&[
        "DNS server 10.255.0.1",
        "address of node 0.1",
        "/etc/resolv.conf",
    ]);
    lab.shell(
        "node1",
        "cat /run/original > /etc/resolv.conf; rm /run/original",
    );

    lab.add_settings("node1", "networks = [\"10.1.0.0/16\"]");
    ip("addr add 10.1.9.9/24 dev eth0");
    expect(&["10.1.9.9/24 on eth0", "application network 10.1.0.0/16"]);
    ip("addr del 10.1.9.9/24 dev eth0");
    lab.run("node1", "rm -r /etc/arpanet2");

    let host = lab.namespace("node1");
    let tcp = host.run(|| TcpListener::bind(PORT)).unwrap().unwrap();
    let holder = SocketHolder::start(&lab, "node1", tcp.into());
    expect(&["TCP port 51820 is in use", &holder.description(), "--port"]);
    holder.stop(&lab, "node1");
    let udp = host.run(|| UdpSocket::bind(PORT)).unwrap().unwrap();
    let holder = SocketHolder::start(&lab, "node1", udp.into());
    expect(&["UDP port 51820 is in use", &holder.description(), "--port"]);
    holder.stop(&lab, "node1");

    for line in ["boot 0.1 Apples", "start", "reset --yes"] {
        expect_root_required(&lab, line);
    }
    for line in ["status", "stop", "nodes", "resolve web", "register web"] {
        let texts = ["the agent is not running on this host", "arpanet2 boot"];
        expect_rejection(&lab, "node1", line, 1, &texts);
    }
    let texts = ["not a member of a cluster", "arpanet2 boot"];
    expect_rejection(&lab, "node1", "start", 1, &texts);
}

#[arpanet_live::needs(root)]
#[test]
fn keeps_a_lan_within_10_0_0_0_8_and_rejects_a_second_node() {
    let lab = TestLab::start(2);
    for line in [
        "link add lan0 type veth peer name lan1",
        "addr add 10.128.0.7/20 dev lan0",
        "link set lan1 up",
        "link set lan0 up",
    ] {
        lab.run("node1", &format!("ip {line}"));
    }
    lab.create_cluster();
    for (ip, link) in [
        ("10.128.0.9", "dev lan0"),
        ("10.255.0.2", "dev arpanet0"),
        ("10.128.16.1", "dev eth0"),
    ] {
        let route = lab.run("node1", &format!("ip route get {ip}"));
        assert!(route.contains(link), "{route}");
    }
    lab.run("node1", "ping -c1 -W1 10.128.0.7");
    lab.run("node1", "ping -c1 -W2 10.255.0.2");

    let pid = lab.run("node1", "cat /run/arpanet2/agent.lock");
    for line in [
        "boot 0.1 Apples",
        "boot 0.9 Pears",
        "start",
        "server 0.9 Apples 0.2 192.168.8.121",
    ] {
        let texts = ["already running", &format!("process {pid}")];
        expect_rejection(&lab, "node1", line, 1, &texts);
    }
    expect_root_required(&lab, "status");
    lab.arpanet2("node1", "stop");
    for line in ["boot 0.1 Apples", "server 0.9 Apples 0.2 192.168.8.121"] {
        let texts = [
            "this host is already node 0.1 (node1)",
            "arpanet2 start",
            "arpanet2 reset",
        ];
        lab.expect_error("node1", line, 1, &texts);
    }
    lab.arpanet2("node1", "start");
}

/// A suspended agent stands for one that is starting: it has the lock, and does not respond.
#[arpanet_live::needs(root)]
#[test]
fn start_waits_for_an_agent_that_does_not_respond_yet() {
    let lab = TestLab::start(1);
    lab.arpanet2("node1", "boot 0.1 Apples");
    let script = format!(
        "agent=$(cat /run/arpanet2/agent.lock); kill -STOP $agent
         {{ {BINARY} start; echo \"exit $?\"; }} 2>&1 | {{ read -r line; echo \"$line\"; kill -CONT $agent; cat; }}"
    );
    let output = lab.shell("node1", &script);
    assert!(output.starts_with("waiting for the agent"), "{output}");
    assert!(output.ends_with("the node is up\nexit 0"), "{output}");
}
