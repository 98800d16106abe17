//! Consul's servers keep their data and elect a leader after failures, and separate clusters never merge.

use std::time::Duration;

use crate::consul::{consul_pid, wait_for_value, wait_for_write};
use crate::test_lab::{SEED, TestLab};
use crate::waiting::{wait_for, wait_for_within};

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
/// Time limit of elections, and of Consul's decision to give a server its vote.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts three servers with an entry in the key-value store and a service.
fn start_three_servers() -> TestLab {
    let lab = TestLab::start_with_consul(3);
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}"));
    lab.arpanet2("node3", &format!("server 0.3 Apples 0.1 {SEED}"));
    lab.arpanet2("node2", "kv put paas/web one");
    lab.arpanet2("node1", "register web --port 80");
    lab
}

/// Returns the host of the leader and the number of servers, as the Consul agent of a host reports them.
fn raft_peers(lab: &TestLab, host: &str) -> (Option<String>, usize) {
    let output = lab
        .try_arpanet2(host, "consul -- operator raft list-peers")
        .out;
    let peers: Vec<&str> = output
        .lines()
        .filter(|line| line.contains(":8300"))
        .collect();
    let leader = peers.iter().find(|peer| peer.contains(" leader "));
    let name = leader.and_then(|leader| leader.split(' ').next());
    (name.map(str::to_owned), peers.len())
}

fn wait_for_one_leader(lab: &TestLab) {
    let peers = || HOSTS.map(|host| raft_peers(lab, host));
    wait_for_within(
        "a leader",
        ELECTION_TIMEOUT,
        peers,
        |[first, second, third]| matches!(first, (Some(_), 3)) && first == second && first == third,
    );
}

/// Waits until all servers can vote. Consul requires ten seconds of stability.
fn wait_for_votes(lab: &TestLab) {
    let peers = || {
        lab.try_arpanet2("node1", "consul -- operator raft list-peers")
            .out
    };
    wait_for_within("three votes", ELECTION_TIMEOUT, peers, |peers| {
        peers.matches(" true ").count() == 3
    });
}

#[arpanet_live::needs(consul)]
#[test]
fn recovers_from_a_power_failure_in_any_order() {
    let lab = start_three_servers();
    for order in [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ] {
        for host in HOSTS {
            lab.power_off(host);
        }
        for host in order.map(|index| HOSTS[index]) {
            lab.power_on(host);
            lab.arpanet2(host, "start");
        }
        for host in HOSTS {
            wait_for_value(&lab, host, "paas/web", "one");
            assert_eq!(lab.wait_for_addresses(host, "web", 1), ["10.255.0.1"]);
        }
        wait_for_one_leader(&lab);
    }
}

#[arpanet_live::needs(consul)]
#[test]
fn resolves_services_without_a_leader() {
    let lab = start_three_servers();
    // The remaining server cannot learn of the service after the others have stopped.
    lab.wait_for_addresses("node3", "web", 1);
    let servers = ["node1", "node2"].map(|host| (host, consul_pid(&lab, host)));
    let send_signal = |signal: &str| {
        for (host, pid) in servers {
            lab.run(host, &format!("kill -{signal} {pid}"));
        }
    };
    send_signal("STOP");
    let is_stale = || lab.status("node3")["stale"].as_bool();
    wait_for("the catalog is stale", is_stale, |stale| {
        *stale == Some(true)
    });
    assert_eq!(lab.resolve("node3", "web"), ["10.255.0.1"]);
    lab.expect_error("node3", "kv put paas/web two", 1, &["leader"]);
    send_signal("CONT");
    wait_for_write(&lab, "node3", "paas/web two");
    wait_for("the catalog is current", is_stale, |stale| {
        *stale == Some(false)
    });
    assert_eq!(lab.arpanet2("node1", "kv get paas/web"), "two");
}

#[arpanet_live::needs(consul)]
#[test]
fn elects_another_leader() {
    let lab = start_three_servers();
    wait_for_votes(&lab);
    let leader = raft_peers(&lab, "node1").0.unwrap();
    let other = HOSTS.into_iter().find(|host| *host != leader).unwrap();
    lab.power_off(&leader);
    wait_for_write(&lab, other, "paas/web two");
    lab.power_on(&leader);
    lab.arpanet2(&leader, "start");
    wait_for_value(&lab, &leader, "paas/web", "two");
    assert_eq!(lab.wait_for_addresses(other, "web", 1), ["10.255.0.1"]);
}

#[arpanet_live::needs(consul)]
#[test]
fn a_boot_node_without_its_state_can_rejoin_and_never_merges_clusters() {
    let lab = start_three_servers();
    wait_for_votes(&lab);
    lab.power_off("node1");
    lab.power_on("node1");
    lab.run("node1", "rm -r /var/lib/arpanet2");
    let conflict = "takes this host for a member of its cluster";
    lab.expect_error("node1", "boot 0.1 Apples", 1, &[conflict, "--replace"]);

    // While it is disconnected, it does not find its cluster and creates another one.
    lab.cut("node1");
    lab.arpanet2("node1", "boot 0.1 Apples");
    let missing = lab.try_arpanet2("node1", "kv get paas/web");
    assert_eq!(missing.code, Some(1), "{missing:?}");
    lab.arpanet2("node1", "kv put paas/web other");
    lab.heal();
    let log = || lab.log("node1");
    wait_for("a warning", log, |log| {
        log.contains("received a datagram from another cluster")
    });
    let members = lab.arpanet2("node1", "consul -- members");
    assert_eq!(members.lines().skip(1).count(), 1, "{members}");
    assert_eq!(raft_peers(&lab, "node1"), (Some("node1".to_owned()), 1));
    assert_eq!(lab.arpanet2("node1", "kv get paas/web"), "other");
    wait_for_value(&lab, "node2", "paas/web", "one");

    lab.arpanet2("node1", "reset --yes");
    lab.arpanet2("node1", "server 0.1 Apples 0.2 192.168.8.121 --replace");
    assert_eq!(lab.arpanet2("node1", "kv get paas/web"), "one");
    wait_for_one_leader(&lab);
}

#[arpanet_live::needs(consul)]
#[test]
fn recommends_an_odd_number_of_servers() {
    let lab = TestLab::start_with_consul(4);
    let wait_for_advice = |expected: Option<&str>| {
        let advice = || lab.status("node1")["advice"].clone();
        wait_for("the advice", advice, |advice| match expected {
            None => advice.as_array().is_some_and(Vec::is_empty),
            Some(expected) => advice[0]
                .as_str()
                .is_some_and(|text| text.contains(expected)),
        });
    };
    lab.arpanet2("node1", "boot 0.1 Apples");
    wait_for_advice(Some("three or five are recommended"));
    for (number, expected) in [
        (2, Some("three or five are recommended")),
        (3, None),
        (
            4,
            Some("4 servers tolerate no more failures than 3: an odd number is recommended"),
        ),
    ] {
        let join = format!("server 0.{number} Apples 0.1 {SEED}");
        lab.arpanet2(&format!("node{number}"), &join);
        wait_for_advice(expected);
        if expected.is_none() {
            let peers = lab.arpanet2("node1", "consul operator raft list-peers");
            assert_eq!(peers.matches(" true ").count(), 3, "{peers}");
        }
    }
    let status = lab.arpanet2("node4", "status");
    assert!(status.contains("advice: 4 servers"), "{status}");
    // Clients do not count.
    lab.arpanet2("node4", "reset --yes");
    lab.arpanet2("node4", &format!("client 0.4 Apples 0.1 {SEED}"));
    wait_for_advice(None);
}
