//! Ingress without Docker, over each kind of tunnel.

use arpanet_netlink::Namespace;

use super::server::{Flow, Server, connect, echo, greeting};
use crate::test_lab::{SEED, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_text};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Starts an instance on `node2`.
fn start_process(lab: &TestLab) -> Server {
    let options = "--name w --net 10.1.0.0/16 --ingress 8080:80,5353:53/udp";
    lab.arpanet2("node2", &format!("run {options} sleep 3600"));
    let id = lab.arpanet2("node2", "exec w readlink /proc/self/ns/net");
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let mut paths = processes.map(|process| process.path().join("ns/net"));
    let path = paths.find(|path| {
        path.read_link()
            .is_ok_and(|it| it.as_os_str() == id.as_str())
    });
    Server::start(&Namespace::open(path.unwrap()).unwrap(), "w")
}

/// Checks both protocols from `node2` through another node.
fn expect_forwarding(lab: &TestLab, ip: &str) {
    let (client, expected) = (lab.namespace("node2"), "w 192.168.8.121");
    wait_for_eq(expected, || greeting(&client, &format!("{ip}:8080")));
    echo(&connect(&client, &format!("{ip}:8080")).unwrap().0, 300_000);
    let flow = Flow::new(&client, &format!("{ip}:5353"));
    wait_for_eq(expected, || flow.ask(2000));
}

/// Also runs in a virtual machine, where the first two nodes have the kernel's WireGuard.
#[arpanet_live::needs(root)]
#[test]
fn forwards_over_wireguard() {
    let lab = TestLab::start(3);
    for host in ["node1", "node2", "node3"] {
        lab.shell(host, &format!("echo 1 > {FORWARDING}"));
    }
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}"));
    // The clients of this node have no prefix in the tunnel.
    lab.arpanet2(
        "node3",
        &format!("client 10.1 Apples 0.1 {SEED} --tunnel user"),
    );
    let _server = start_process(&lab);
    for ip in [SEED, "192.168.8.121", "192.168.8.122"] {
        expect_forwarding(&lab, ip);
    }
    let listed = lab.arpanet2("node1", "ingress --json");
    assert_contains(&listed, &["\"problems\": []", "\"connections\": 1"]);
}

#[arpanet_live::needs(root)]
#[test]
fn forwards_over_weave_once_the_host_forwards_packets() {
    let lab = TestLab::start_with_simulated_weave(2);
    lab.create_cluster();
    lab.shell("node1", &format!("echo 0 > {FORWARDING}"));
    let _server = start_process(&lab);
    let listed = || lab.arpanet2("node2", "ingress");
    let problem = "node 0.1 does not forward the port 8080/tcp";
    wait_for_text(problem, listed);
    assert_contains(&listed(), &["sysctl -w net.ipv4.ip_forward=1"]);
    lab.run("node1", "sysctl -w net.ipv4.ip_forward=1");
    wait_for("no problem", listed, |text| !text.contains(problem));
    expect_forwarding(&lab, SEED);
}
