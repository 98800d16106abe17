//! Changing the cluster key and the password of a running cluster.

use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::test_lab::{SEED, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq};

const PING_INTERVAL: Duration = Duration::from_millis(20);
/// The underlay address of `node2`.
const NODE2: &str = "192.168.8.121";

fn key_id(lab: &TestLab, host: &str) -> u64 {
    lab.status(host)["key"].as_u64().unwrap()
}

/// Waits until all these hosts have the same key, and returns its id.
fn wait_for_common_key(lab: &TestLab, hosts: &[&str]) -> u64 {
    let keys = || -> Vec<u64> { hosts.iter().map(|host| key_id(lab, host)).collect() };
    wait_for("a common key", keys, |keys| {
        keys.iter().all(|key| *key == keys[0])
    });
    key_id(lab, hosts[0])
}

/// A running `ping`.
struct Ping(Child);

impl Ping {
    fn start(lab: &TestLab, host: &str, ip: &str) -> Self {
        let interval = PING_INTERVAL.as_secs_f64().to_string();
        let spawn = || {
            Command::new("ping")
                .args(["-q", "-i", &interval, ip])
                .stdout(Stdio::piped())
                .spawn()
        };
        Self(lab.namespace(host).run(spawn).unwrap().unwrap())
    }

    /// Stops it, and returns the numbers of requests and replies.
    fn finish(mut self) -> (u32, u32) {
        let pid = Pid::from_raw(self.0.id().try_into().unwrap());
        kill(pid, Signal::SIGINT).unwrap();
        let mut output = String::new();
        let stdout = self.0.stdout.as_mut().unwrap();
        stdout.read_to_string(&mut output).unwrap();
        let mut lines = output.lines();
        let summary = lines.find(|line| line.contains("packets transmitted"));
        let words = summary.unwrap().split_whitespace();
        let mut counts = words.filter_map(|word| word.parse().ok());
        (counts.next().unwrap(), counts.next().unwrap())
    }
}

impl Drop for Ping {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[arpanet_live::needs(root)]
#[test]
fn changing_key_and_password_loses_no_packets() {
    let lab = TestLab::start(3);
    lab.create_cluster();
    let all = ["node1", "node2", "node3"];
    assert_eq!(wait_for_common_key(&lab, &all), 1);
    let ping = Ping::start(&lab, "node3", "10.255.0.2");

    let report = lab.arpanet2("node1", "rekey");
    let second = wait_for_common_key(&lab, &all);
    assert!(
        second > 1 && report.contains(&second.to_string()),
        "{report}"
    );
    assert!(!report.contains("acknowledged"), "{report}");
    // Repeats the rotation while many pings are sent.
    let started = Instant::now();
    for host in ["node2", "node1"].into_iter().cycle() {
        lab.arpanet2(host, "rekey");
        if started.elapsed() > PING_INTERVAL * 30 {
            break;
        }
    }
    let report = lab.arpanet2("node2", "passwd Pears --json");
    let report: Value = serde_json::from_str(&report).unwrap();
    let third = wait_for_common_key(&lab, &all);
    assert_eq!(report["key_id"], third);
    assert_eq!(report["unacknowledged"], json!([]));
    assert!(third > second);
    lab.expect_error(
        "node3",
        "rekey",
        1,
        &["hint: do it on a boot or server node"],
    );

    let (sent, received) = ping.finish();
    eprintln!("received {received} of {sent} replies");
    // The last reply can be missing.
    assert!(sent > 20 && received + 1 >= sent, "{received} of {sent}");
    for host in all {
        let status = lab.status(host);
        let mut nodes = status["nodes"].as_array().unwrap().iter();
        assert!(nodes.all(|node| node["state"] == "alive"), "{status}");
        let log = lab.run(host, "cat /var/lib/arpanet2/agent.log");
        assert!(!log.contains("Pears") && !log.contains("Apples"), "{log}");
    }

    // All members require the new password, also after a restart.
    lab.arpanet2("node3", "reset --yes");
    wait_for_common_key(&lab, &["node1", "node2"]);
    lab.power_off("node2");
    lab.power_on("node2");
    lab.arpanet2("node2", "start");
    for (seed, ip) in [("0.1", SEED), ("0.2", NODE2)] {
        let join = format!("client 0.14 Apples {seed} {ip}");
        lab.expect_error("node3", &join, 1, &["password"]);
        lab.arpanet2("node3", &format!("client 0.14 Pears {seed} {ip}"));
        wait_for_common_key(&lab, &all);
        lab.arpanet2("node3", "reset --yes");
    }
}

#[arpanet_live::needs(root)]
#[test]
fn returning_members_get_the_new_key_but_removed_nodes_do_not() {
    let lab = TestLab::start(3);
    lab.create_cluster();
    let power_off = |host: &str, index: usize| {
        lab.power_off(host);
        wait_for_eq("down", || {
            lab.status("node1")["nodes"][index]["state"].clone()
        });
    };
    power_off("node2", 1);
    for _ in 0..2 {
        let report = lab.arpanet2("node1", "rekey");
        let expected = "down, and updated when they return: 0.2";
        assert!(report.contains(expected), "{report}");
    }
    lab.power_on("node2");
    lab.arpanet2("node2", "start");
    let previous = wait_for_common_key(&lab, &["node1", "node2", "node3"]);

    power_off("node3", 2);
    let report = lab.arpanet2("node1", "forget 0.14");
    assert_contains(&report, &["passwd"]);
    assert!(wait_for_common_key(&lab, &["node1", "node2"]) > previous);
    lab.power_on("node3");
    lab.expect_error("node3", "start", 1, &["0.14 was removed from its cluster"]);
    lab.expect_findings("node3", 1, &["0.14 was removed", "arpanet2 rejoin"]);
    let state = lab.run("node3", "cat /var/lib/arpanet2/node.json");
    let state: Value = serde_json::from_str(&state).unwrap();
    assert_eq!(state["membership"]["key"]["id"], previous);
    // To join again, it needs the current password.
    lab.arpanet2("node1", "passwd Pears");
    lab.arpanet2("node3", "reset --yes");
    let join = format!("client 0.14 Apples 0.1 {SEED}");
    lab.expect_error("node3", &join, 1, &["password"]);
    assert_eq!(lab.status("node1")["nodes"].as_array().unwrap().len(), 2);
}

#[arpanet_live::needs(root)]
#[test]
fn with_weave_only_the_password_of_a_server_changes() {
    let lab = TestLab::start_with_weave(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    let previous = key_id(&lab, "node1");
    lab.expect_error("node1", "rekey", 1, &["hint: with weave"]);
    let report = lab.arpanet2("node1", "passwd Pears");
    assert_contains(&report, &["this server only"]);
    lab.restart_agent("node1");
    assert_eq!(key_id(&lab, "node1"), previous);
    let join = |password: &str| format!("client 0.2 {password} 0.1 {SEED}");
    lab.expect_error("node2", &join("Apples"), 1, &["password is wrong"]);
    lab.arpanet2("node2", &join("Pears"));
}
