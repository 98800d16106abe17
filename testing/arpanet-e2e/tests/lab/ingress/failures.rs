//! Instances and hosts that start, stop and fail.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::server::{Flow, connect, echo, greeting};
use super::{start_cluster, start_instance, wait_for_greetings};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for_eq, wait_for_text};

const TCP: &str = "192.168.8.120:8080";
const UDP: &str = "192.168.8.120:5353";
const CHECK: &str = "--label arpanet.check=tcp:80 --label arpanet.check.interval=200ms --label arpanet.check.fall=1";

fn seen(name: &str) -> String {
    format!("{name} 192.168.8.123")
}

fn drain(lab: &TestLab, host: &str, name: &str) {
    let url = format!("http://agent/v1/containers/{name}/drain");
    lab.run(
        host,
        &format!("curl -fsS -X POST --unix-socket /run/arpanet2/agent.sock {url}"),
    );
}

#[arpanet_live::needs(docker)]
#[test]
fn connections_follow_the_healthy_instances() {
    let lab = start_cluster(4);
    let outside = lab.namespace("node4");
    let old = [("node1", "a1"), ("node2", "a2")]
        .map(|(host, name)| start_instance(&lab, host, name, CHECK));
    wait_for_greetings(&outside, TCP, &[&seen("a1"), &seen("a2")]);

    // A rolling update.
    let is_finished = AtomicBool::new(false);
    let (lines, [second, _third]) = thread::scope(|threads| {
        let requests = threads.spawn(|| {
            let repeated = std::iter::repeat_with(|| {
                thread::park_timeout(std::time::Duration::from_millis(2));
                greeting(&outside, TCP)
            });
            BTreeSet::from_iter(repeated.take_while(|_| !is_finished.load(Ordering::SeqCst)))
        });
        let update = threads.spawn(|| {
            let mut old = old.into_iter();
            let steps = [
                ("node1", "a1", "node2", "b2"),
                ("node2", "a2", "node3", "b3"),
            ];
            steps.map(|(old_host, old_name, host, name)| {
                let server = start_instance(&lab, host, name, CHECK);
                wait_for_eq(seen(name), || greeting(&outside, TCP));
                let mut streams = std::iter::repeat_with(|| connect(&outside, TCP).unwrap());
                let (open, _) = streams.find(|(_, line)| *line == seen(old_name)).unwrap();
                drain(&lab, old_host, old_name);
                wait_for_eq(false, || {
                    (0..24).any(|_| greeting(&outside, TCP) == seen(old_name))
                });
                echo(&open, 1000);
                drop(old.next());
                lab.docker(old_host, &format!("rm -f {old_name}"));
                server
            })
        });
        let servers = update.join();
        is_finished.store(true, Ordering::SeqCst);
        (requests.join().unwrap(), servers.unwrap())
    });
    assert_eq!(lines, ["a1", "a2", "b2", "b3"].map(seen).into());

    // An instance without a check refuses connections, and the clients get another one.
    let unready = start_instance(&lab, "node1", "c1", "");
    wait_for_eq(seen("c1"), || greeting(&outside, TCP));
    drop(unready);
    let lines = BTreeSet::from_iter((0..48).map(|_| greeting(&outside, TCP)));
    assert_eq!(lines, ["b2", "b3"].map(seen).into());
    lab.docker("node1", "rm -f c1");
    wait_for_greetings(&outside, TCP, &[&seen("b2"), &seen("b3")]);

    let mut flows = std::iter::repeat_with(|| Flow::new(&outside, UDP)).take(100);
    let flow = flows.find(|flow| flow.ask(1) == seen("b3")).unwrap();
    lab.power_off("node3");
    // A SYN for the dead host is repeated, and then reaches the other instance.
    assert!((0..24).all(|_| greeting(&outside, TCP) == seen("b2")));
    wait_for_eq(seen("b2"), || flow.ask(1));

    // The server fails its check. A firewall that drops packets must not delay the refusal.
    lab.run("node1", "iptables -A INPUT -p tcp --dport 8080 -j DROP");
    drop(second);
    wait_for_text("failing", || lab.arpanet2("node1", "ingress"));
    wait_for_greetings(&outside, TCP, &["connection refused"]);
    assert_eq!(
        greeting(&lab.namespace("node1"), "127.0.0.1:8080"),
        "connection refused"
    );
    wait_for_eq("connection refused", || flow.ask(1));
    let why = lab.try_arpanet2("node2", "why outside node1:8080");
    assert_contains(
        &why.err,
        &["no instance is healthy", "b2 on node2", "unreachable"],
    );
}

#[arpanet_live::needs(docker)]
#[test]
fn a_drain_closes_the_ports_of_its_node_on_request() {
    let lab = start_cluster(4);
    let (outside, _server) = (
        lab.namespace("node4"),
        start_instance(&lab, "node2", "a2", ""),
    );
    wait_for_greetings(&outside, TCP, &[&seen("a2")]);
    assert_contains(
        &lab.arpanet2("node2", "drain node1 --close-ingress"),
        &["are closed"],
    );
    let is_refused = || {
        connect(&outside, TCP)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    };
    wait_for_eq(true, is_refused);
    assert_contains(&lab.arpanet2("node2", "drain node1"), &["are closed"]);
    assert_contains(
        &lab.arpanet2("node2", "nodes"),
        &["drained, ingress closed"],
    );
    assert_contains(
        &lab.arpanet2("node2", "ingress"),
        &["node1 has closed these ports"],
    );
    let diagnosis = lab.try_arpanet2("node2", "why outside node1:8080");
    let diagnosis = diagnosis.out + &diagnosis.err;
    assert_contains(
        &diagnosis,
        &["has closed its ports of ingress", "undrain node1"],
    );
    lab.restart_agent("node1");
    assert!(is_refused());
    assert_eq!(greeting(&outside, "192.168.8.122:8080"), seen("a2"));
    lab.arpanet2("node2", "undrain node1");
    wait_for_greetings(&outside, TCP, &[&seen("a2")]);
}
