//! Three hosts become a cluster, lose connections and power, and are reset.

use std::time::Duration;

use itertools::Itertools;

use crate::test_lab::{BINARY, SEED, TestLab};
use crate::waiting::{check_for, wait_for, wait_for_eq, wait_for_within};

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];

/// Starts a web server with this name that provides the service `web`.
fn run_web_server(lab: &TestLab, host: &str, name: &str) {
    let line = format!(
        "run --net 10.1.0.0/16 --service web --port 80 --restart always --name {name} -- {BINARY} hello --port 80"
    );
    lab.arpanet2(host, &line);
}

/// Returns address, name, role, state and endpoint of all nodes, as a host reports them.
fn nodes(lab: &TestLab, host: &str) -> Vec<String> {
    let status = lab.status(host);
    let nodes = status["nodes"].as_array().unwrap().iter();
    let describe = |node: &serde_json::Value| {
        ["address", "name", "role", "state", "endpoint"]
            .map(|key| node[key].as_str().unwrap_or("?"))
            .join(" ")
    };
    nodes.map(describe).collect()
}

test_each_stack!(lists_nodes_and_resolves_services_on_all_hosts, 3);

fn lists_nodes_and_resolves_services_on_all_hosts(lab: TestLab) {
    lab.create_cluster();
    let expected = [
        "0.1 node1 boot alive 192.168.8.120:51820",
        "0.2 node2 server alive 192.168.8.121:51820",
        "0.14 node3 client alive 192.168.8.122:51820",
    ];
    for host in HOSTS {
        wait_for_eq(expected, || nodes(&lab, host));
    }
    let status = || lab.status("node1");
    wait_for("round-trip times", status, |status| {
        let others = &status["nodes"].as_array().unwrap()[1..];
        others.iter().all(|node| node["rtt_ms"].is_f64())
    });

    run_web_server(&lab, "node3", "w1");
    let web = lab.wait_for_addresses("node2", "web", 1).remove(0);
    assert!(web.starts_with("10.1."), "{web}");
    lab.arpanet2("node2", "run --net 10.1.0.0/16 --name c1 -- sleep 600");
    lab.arpanet2("node2", "run --net 10.2.0.0/16 --name c2 -- sleep 600");
    let fetch = format!("exec c1 -- {BINARY} fetch http://web.service.consul/");
    assert_eq!(lab.arpanet2("node2", &fetch), "hello from w1");

    // A container of another network reaches neither the service nor a system subnet.
    for ip in [
        web.as_str(),
        "10.255.0.1",
        "10.254.0.1",
        "10.253.0.1",
        "10.255.0.2",
        "10.254.0.14",
    ] {
        let ping = lab.try_arpanet2("node2", &format!("exec c2 -- ping -c2 -W2 {ip}"));
        assert_eq!(ping.code, Some(1), "{ip}: {ping:?}");
        assert!(ping.out.contains("Packet filtered"), "{ip}: {ping:?}");
    }
    let ping = lab.try_run(
        "node1",
        "setpriv --reuid 65534 --clear-groups ping -c1 -W1 10.254.0.2",
    );
    assert!(!ping.is_success(), "{ping:?}");

    lab.arpanet2("node3", "rm w1");
    lab.wait_for_addresses("node2", "web", 0);
}

test_each_stack!(removes_a_disconnected_host_from_dns_until_it_returns, 3);

fn removes_a_disconnected_host_from_dns_until_it_returns(lab: TestLab) {
    const LIMIT: Duration = Duration::from_secs(5);
    lab.create_cluster();
    lab.arpanet2("node3", "register web --port 80");
    assert_eq!(lab.wait_for_addresses("node2", "web", 1), ["10.255.0.14"]);
    let resolve = || lab.resolve("node2", "web");
    lab.cut("node3");
    wait_for_within("the name disappears", LIMIT, resolve, Vec::is_empty);
    lab.heal();
    wait_for_within("the name returns", LIMIT, resolve, |ips| {
        *ips == ["10.255.0.14"]
    });
}

test_each_stack!(rejoins_after_a_power_failure_with_another_address, 3);

fn rejoins_after_a_power_failure_with_another_address(lab: TestLab) {
    lab.create_cluster();
    run_web_server(&lab, "node2", "w1");
    for host in HOSTS {
        lab.power_off(host);
    }
    lab.change_address("node2", "192.168.8.200".parse().unwrap());
    for host in ["node3", "node1", "node2"] {
        lab.power_on(host);
        lab.arpanet2(host, "start");
    }
    for host in HOSTS {
        wait_for(
            "all nodes are alive",
            || nodes(&lab, host),
            |nodes| {
                nodes.iter().all(|node| node.contains(" alive "))
                    && nodes[1] == "0.2 node2 server alive 192.168.8.200:51820"
            },
        );
    }
    lab.wait_for_ping("node1", "10.255.0.2");
    lab.wait_for_ping("node2", "10.255.0.14");
    lab.wait_for_ping("node3", "10.255.0.1");

    // Its container runs again.
    lab.arpanet2("node1", "run --net 10.1.0.0/16 --name c1 -- sleep 600");
    let fetch = format!("exec c1 -- {BINARY} fetch http://web.service.consul/");
    wait_for_eq("hello from w1", || lab.try_arpanet2("node1", &fetch).out);
}

test_each_stack!(reset_restores_the_host, 2);

fn reset_restores_the_host(lab: TestLab) {
    const LISTINGS: [&str; 7] = [
        "ip -d link",
        "ip addr",
        "ip route show table all",
        "ip rule",
        "cat /proc/self/mountinfo",
        "find /etc /var/lib /run -xdev -mindepth 1 -newer /proc/1",
        "ps -e -o comm=",
    ];
    let list = |host: &str, command: &str| {
        let listing = lab.try_run(host, command).out;
        // The hosts inherit mounts below /tmp from other tests on this machine.
        let is_inherited = |line: &str| {
            line.split(' ')
                .nth(4)
                .is_some_and(|path| path.starts_with("/tmp/"))
        };
        let lines = listing.lines().filter(|line| !is_inherited(line));
        lines.sorted().join("\n")
    };
    let before = ["node1", "node2"].map(|host| LISTINGS.map(|command| list(host, command)));
    lab.create_cluster();
    lab.arpanet2("node2", "run --net 10.1.0.0/16 --name c1 -- sleep 600");
    for host in ["node2", "node1"] {
        lab.arpanet2(host, "reset --yes");
    }
    for (host, before) in ["node1", "node2"].into_iter().zip(&before) {
        for (command, before) in LISTINGS.into_iter().zip(before) {
            // The agent's process ends shortly after the command.
            wait_for_eq(before.as_str(), || list(host, command));
        }
    }
}

#[arpanet_live::needs(root)]
#[test]
fn names_do_not_flap_while_a_host_cannot_send() {
    let lab = TestLab::start(3);
    lab.create_cluster();
    let hosts = ["node1", "node2", "node3"];
    for host in hosts {
        lab.arpanet2(host, "register web");
    }
    let counts = || hosts.map(|host| lab.resolve(host, "web").len());
    wait_for_eq([3, 3, 3], counts);
    lab.run("node3", "iptables -A OUTPUT -o eth0 -j DROP");
    wait_for_eq([2, 2, 1], counts);
    check_for(Duration::from_secs(15), || {
        assert_eq!(counts(), [2, 2, 1]);
    });
    lab.run("node3", "iptables -F OUTPUT");
    wait_for_eq([3, 3, 3], counts);
}

#[arpanet_live::needs(root)]
#[test]
fn joins_with_another_address_directly_after_a_reset() {
    let lab = TestLab::start(3);
    lab.create_cluster();
    for node in ["0.7", "0.8"] {
        lab.arpanet2("node2", "reset --yes");
        lab.arpanet2("node2", &format!("server {node} Apples 0.1 {SEED}"));
        lab.wait_for_ping("node3", &format!("10.255.{node}"));
    }
}

#[arpanet_live::needs(root)]
#[test]
fn boot_detects_the_cluster_of_a_host_that_lost_its_state() {
    let lab = TestLab::start(2);
    lab.create_cluster();
    let expect_conflict = || lab.expect_error("node1", "boot 0.1 Apples", 1, &["--replace"]);
    lab.kill_agent("node1");
    lab.arpanet2("node1", "reset --yes");
    expect_conflict();
    lab.power_off("node1");
    lab.power_on("node1");
    expect_conflict();
}
