//! Consul's gossip key follows the cluster key.

use std::time::Duration;

use crate::consul::{consul_pid, wait_for_value};
use crate::test_lab::{ProcessOutput, SEED, TestLab, consul_program};
use crate::waiting::{wait_for, wait_for_within};

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
/// Consul has to detect failed nodes, and old keys are removed only after a delay.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns Consul's gossip keys, each with the number of nodes that have it, such as `[2/3]`.
fn gossip_keys(lab: &TestLab) -> Vec<(String, String)> {
    let output = lab.try_arpanet2("node1", "consul -- keyring -list").out;
    let rows = output
        .lines()
        .filter_map(|line| line.trim().split_once(' '));
    rows.filter(|(_, nodes)| nodes.starts_with('['))
        .map(|(key, nodes)| (key.to_owned(), nodes.to_owned()))
        .collect()
}

/// Waits until a new key has replaced the previous one on this number of nodes, and returns it.
fn wait_for_rotation(lab: &TestLab, previous: &str, nodes: &str) -> String {
    // A further query could fail, or list the keys of the next rotation.
    let mut last_keys = Vec::new();
    let keys = || {
        last_keys = gossip_keys(lab);
        last_keys.clone()
    };
    let elapsed = wait_for_within(
        "one new key",
        ROTATION_TIMEOUT,
        keys,
        |keys| matches!(&keys[..], [(key, count)] if key != previous && count == nodes),
    );
    eprintln!("the previous key was removed after {elapsed:.1?}");
    last_keys.remove(0).0
}

/// Waits until the Consul agent of a host reports this number of reachable nodes, including itself.
pub(crate) fn wait_for_members(lab: &TestLab, host: &str, count: usize) {
    let members = || lab.try_arpanet2(host, "consul -- members").out;
    wait_for_within("the members", ROTATION_TIMEOUT, members, |members| {
        members.matches("alive").count() == count
    });
}

#[arpanet_live::needs(consul)]
#[test]
fn rotates_the_gossip_key_with_the_cluster_key() {
    let lab = TestLab::start_with_consul(3);
    lab.create_cluster();
    let keys = gossip_keys(&lab);
    assert!(
        matches!(&keys[..], [(_, nodes)] if nodes == "[3/3]"),
        "{keys:?}"
    );
    let processes = HOSTS.map(|host| consul_pid(&lab, host));
    lab.arpanet2("node1", "rekey");
    lab.arpanet2("node2", "passwd Pears");
    let second = wait_for_rotation(&lab, &keys[0].0, "[3/3]");
    lab.arpanet2("node3", "kv put paas/web one");
    assert_eq!(HOSTS.map(|host| consul_pid(&lab, host)), processes);

    // A server that was down during the rotation gets the new key.
    lab.power_off("node2");
    wait_for_members(&lab, "node1", 2);
    lab.arpanet2("node1", "rekey");
    let third = wait_for_rotation(&lab, &second, "[2/2]");
    lab.power_on("node2");
    lab.arpanet2("node2", "start");
    wait_for_members(&lab, "node2", 3);
    wait_for_value(&lab, "node2", "paas/web", "one");

    // Disconnected servers rotate the key independently. After they reconnect, all nodes use one key.
    for host in ["node2", "node3"] {
        lab.cut(host);
    }
    for host in HOSTS {
        wait_for_members(&lab, host, 1);
    }
    for host in ["node1", "node2"] {
        lab.arpanet2(host, "rekey");
    }
    wait_for_rotation(&lab, &third, "[1/1]");
    lab.heal();
    for host in HOSTS {
        wait_for_members(&lab, host, 3);
    }
    for host in ["node2", "node3"] {
        wait_for_value(&lab, host, "paas/web", "one");
    }
    let fourth = wait_for_rotation(&lab, &third, "[3/3]");

    // Removing a node rotates the key, too.
    lab.power_off("node3");
    wait_for_members(&lab, "node1", 2);
    let forget = || lab.try_arpanet2("node1", "forget 0.14");
    wait_for("the removal", forget, ProcessOutput::is_success);
    wait_for_rotation(&lab, &fourth, "[2/2]");
    let members = lab.arpanet2("node1", "consul -- members");
    assert!(!members.contains("node3"), "{members}");
    assert_eq!(lab.arpanet2("node2", "kv get paas/web"), "one");
}

/// A failed join rotates the key a second later, when the next attempt can be running already.
#[arpanet_live::needs(consul)]
#[test]
fn joins_while_the_key_is_rotated() {
    let lab = TestLab::start_with_consul(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    let (first, _) = gossip_keys(&lab).remove(0);
    // This wrapper delays Consul after its configuration was written with the first key.
    let install_wrapper = format!(
        r#"echo '#!/bin/sh
            while [ "$1" = agent ] && [ ! -e /run/rotated ]; do touch /run/waiting; sleep 0.05; done
            exec {:?} "$@"' > /var/lib/consul
            chmod +x /var/lib/consul
            sed -i 's|^consul = .*|consul = "/var/lib/consul"|' /etc/arpanet2/config.toml"#,
        consul_program()
    );
    lab.shell("node2", &install_wrapper);
    std::thread::scope(|scope| {
        scope.spawn(|| lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}")));
        let waiting = || lab.try_run("node2", "test -e /run/waiting");
        wait_for("Consul's start", waiting, ProcessOutput::is_success);
        lab.arpanet2("node1", "rekey");
        wait_for_rotation(&lab, &first, "[1/1]");
        lab.run("node2", "touch /run/rotated");
    });
    wait_for_members(&lab, "node1", 2);
}
