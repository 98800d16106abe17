//! Failed joins: unreachable seeds, rejections by the seed, and hosts that have lost their state.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread::{self, JoinHandle};

use arpanet_lab::Protocol;

use super::{PORT, expect_rejection};
use crate::test_lab::{SEED, TestLab, block_on};
use crate::waiting::TIMEOUT;
use crate::waiting::{wait_for, wait_for_eq};

const JOIN: &str = "server 0.2 Apples 0.1 192.168.8.120";
const SEED_PORT: &str = "192.168.8.120 port 51820/tcp";

/// Sends these bytes to the next client on `node1`, and waits until it has closed the connection.
fn respond_once(lab: &TestLab, response: &'static [u8]) -> JoinHandle<()> {
    let host = lab.namespace("node1");
    let listener = host.run(|| TcpListener::bind(PORT)).unwrap().unwrap();
    thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(response).unwrap();
        // Fails if the client has closed the connection already.
        let _ = stream.read_to_end(&mut Vec::new());
    })
}

#[arpanet_live::needs(root)]
#[test]
fn any_host_name_gives_a_unique_node_name() {
    let lab = TestLab::start(3);
    let rename = |host, name| lab.shell(host, &format!("echo {name} > /proc/sys/kernel/hostname"));
    rename("node1", "Web_01.example.com");
    rename("node2", "web-01.example.org");
    rename("node3", "localhost");
    lab.create_cluster();
    // A member keeps its name.
    rename("node1", "other");
    lab.restart_agent("node1");
    for (host, name) in [
        ("node1", "web-01"),
        ("node2", "web-01-0-2"),
        ("node3", "node-0-14"),
    ] {
        assert_eq!(lab.status(host)["node"]["name"], name);
    }
}

#[arpanet_live::needs(root)]
#[test]
fn explains_why_the_seed_does_not_respond() {
    let lab = TestLab::start(2);
    let expect = |texts: &[&str]| {
        let elapsed = expect_rejection(&lab, "node2", JOIN, 1, texts);
        assert!(elapsed < TIMEOUT, "{texts:?}: {elapsed:?}");
    };
    let test_command = "nc -vz -w 3 192.168.8.120 51820";
    expect(&[SEED_PORT, "nothing listens", test_command]);
    block_on(|| lab.hosts.block("node1", Protocol::Tcp)).unwrap();
    expect(&[SEED_PORT, "no answer", "firewall", test_command]);
    lab.heal();
    lab.cut("node1");
    expect(&[SEED_PORT, "can't be reached", test_command]);
    lab.heal();

    let responses: [(&[u8], &str); 4] = [
        (b"SSH-2.0-OpenSSH_9.2\r\n", "is not arpanet2"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "is not arpanet2"),
        (
            b"arpanet2\0\x07\0\x03",
            "speaks version 7.3 of the join protocol",
        ),
        (b"", "did not answer within 9 s"),
    ];
    for (response, message) in responses {
        let server = respond_once(&lab, response);
        expect(&[SEED_PORT, message]);
        server.join().unwrap();
    }
}

#[arpanet_live::needs(root)]
#[test]
fn explains_why_the_seed_rejects_a_node() {
    let lab = TestLab::start(3);
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", &format!("client 0.2 Apples 0.1 {SEED}"));
    let expect = |line: &str, exit_code: i32, texts: &[&str]| {
        expect_rejection(&lab, "node3", line, exit_code, texts)
    };
    expect(
        JOIN,
        1,
        &["the address 0.2 is held by node2, which is alive"],
    );
    let join = "server 0.3 Apples";
    let texts = ["the name node2 is held by node 0.2", "--name"];
    expect(&format!("{join} 0.1 {SEED} --name node2"), 1, &texts);
    let text = format!("node 0.1 answers at {SEED_PORT}, not 0.9");
    expect(&format!("{join} 0.9 {SEED}"), 2, &[&text]);
    let texts = [
        "node 0.2 at 192.168.8.121 port 51820/tcp is a client and admits nobody",
        "0.1 at 192.168.8.120:51820",
    ];
    expect(&format!("{join} 0.2 192.168.8.121"), 1, &texts);

    // The seed limits the number of guesses for each source address.
    let wrong = format!("server 0.3 Pears 0.1 {SEED}");
    for _ in 0..5 {
        expect(&wrong, 1, &["the password is wrong", "node 0.1", SEED_PORT]);
    }
    expect(
        &wrong,
        1,
        &["too many wrong passwords", SEED_PORT, "try again in"],
    );
    let nodes = lab.arpanet2("node1", "nodes");
    assert!(!nodes.contains("0.3"), "{nodes}");
    lab.arpanet2("node2", "reset --yes");
    lab.arpanet2("node2", JOIN);
}

#[arpanet_live::needs(root)]
#[test]
fn detects_blocked_udp_and_withdraws_the_admission() {
    let lab = TestLab::start(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    let expect = |texts: &[&str]| {
        let elapsed = expect_rejection(&lab, "node2", JOIN, 1, texts);
        assert!(elapsed < TIMEOUT, "{texts:?}: {elapsed:?}");
        let nodes = lab.arpanet2("node1", "nodes");
        assert!(!nodes.contains("node2"), "{nodes}");
    };
    let message = "nothing from 192.168.8.120 port 51820/udp arrives here";
    block_on(|| lab.hosts.block("node2", Protocol::Udp)).unwrap();
    expect(&[
        "over tcp",
        message,
        "the seed does not see this node",
        "tcpdump",
    ]);
    lab.heal();

    // Blocks only the direction from the seed.
    let change_rule = |command: &str| {
        let rule = "priority 50 iif node1 to 192.168.8.121 ipproto udp blackhole";
        let switch = lab.hosts.switch_namespace().unwrap();
        let status = switch.run(|| {
            std::process::Command::new("ip")
                .args(["rule", command])
                .args(rule.split(' '))
                .status()
        });
        assert!(status.unwrap().unwrap().success());
    };
    change_rule("add");
    expect(&["over tcp", message, "tcpdump"]);
    change_rule("del");
    lab.arpanet2("node2", JOIN);
}

#[arpanet_live::needs(root)]
#[test]
fn a_host_without_its_state_does_not_create_a_second_cluster() {
    let lab = TestLab::start(2);
    lab.create_cluster();
    lab.power_off("node2");
    lab.power_on("node2");
    lab.run("node2", "rm -r /var/lib/arpanet2");
    let boot = "boot 0.2 Apples";
    let texts = [
        "192.168.8.120:51820",
        "takes this host for a member of its cluster",
        "--replace",
    ];
    expect_rejection(&lab, "node2", boot, 1, &texts);
    wait_for_eq("down", || lab.status("node1")["nodes"][1]["state"].clone());
    let texts = [
        "the address 0.2 is held by node2, which is down",
        "--replace",
    ];
    expect_rejection(&lab, "node2", JOIN, 1, &texts);

    // While it is disconnected, it cannot find its cluster. The two clusters never merge.
    lab.cut("node2");
    lab.arpanet2("node2", boot);
    lab.heal();
    let log = || lab.log("node2");
    wait_for("a warning", log, |log| {
        let mut lines = log.lines();
        lines.any(|line| {
            line.contains("received a datagram from another cluster")
                && line.contains("192.168.8.120:51820")
        })
    });
    for (host, count) in [("node1", 2), ("node2", 1)] {
        let status = lab.status(host);
        assert_eq!(status["nodes"].as_array().unwrap().len(), count, "{status}");
    }
    lab.arpanet2("node2", "reset --yes");
    lab.arpanet2("node2", &format!("{JOIN} --replace"));
}
