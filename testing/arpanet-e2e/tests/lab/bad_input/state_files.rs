//! Damaged state files, and a full disk.

use std::time::Duration;

use super::expect_rejection;
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::wait_for_within;

const STATE: &str = "/var/lib/arpanet2";
const FILES: [&str; 4] = [
    "node.json",
    "identity.json",
    "gossip.json",
    "undo-log.jsonl",
];

#[arpanet_live::needs(root)]
#[test]
fn names_and_keeps_damaged_files() {
    let lab = TestLab::start(1);
    let shell = |script: &str| lab.shell("node1", script);
    // Before the first boot. The files could belong to another installation.
    shell(&format!("mkdir -m 700 {STATE}"));
    for file in FILES {
        let path = format!("{STATE}/{file}");
        shell(&format!("printf '{{\"half\\nof it' > {path}"));
        let content = shell(&format!("cat {path}"));
        expect_rejection(&lab, "node1", "boot 0.1 Apples", 1, &[&path]);
        assert_eq!(shell(&format!("cat {path}; rm {path}")), content);
    }
    shell(&format!("rmdir {STATE}"));

    // After a power failure that has truncated a file of a member.
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.power_off("node1");
    lab.power_on("node1");
    for file in FILES {
        let path = format!("{STATE}/{file}");
        shell(&format!(
            "cp -p {path} /run/original; head -c 20 /run/original > {path}; echo >> {path}"
        ));
        let content = shell(&format!("cat {path}"));
        lab.expect_error("node1", "start", 1, &[&path]);
        assert_eq!(shell(&format!("cat {path}")), content);
        shell(&format!("cp -p /run/original {path}"));
    }
    lab.arpanet2("node1", "start");
}

#[arpanet_live::needs(root)]
#[test]
fn network_and_dns_continue_on_a_full_disk() {
    let lab = TestLab::start(2);
    let host = "node2";
    let mount = format!("mkdir {STATE}; mount -t tmpfs -o size=1m,mode=700 tmpfs {STATE}");
    lab.shell(host, &mount);
    let fill_disk = || {
        let fill =
            format!("dd if=/dev/zero of={STATE}/fill bs=1k 2>/dev/null; test -s {STATE}/fill");
        lab.shell(host, &fill);
    };
    let free_disk = || lab.shell(host, &format!("rm {STATE}/fill"));
    let expect_full = |line: &str| lab.expect_error(host, line, 1, &[STATE, "No space left"]);
    let check_ping = || lab.run(host, "ping -c1 -W2 10.255.0.1");

    // A node cannot join if it cannot store its membership.
    lab.arpanet2("node1", "boot 0.1 Apples");
    let join = "server 0.2 Apples 0.1 192.168.8.120";
    fill_disk();
    expect_full(join);
    assert_eq!(lab.run(host, &format!("ls -A {STATE}")), "fill");
    assert_eq!(lab.try_run(host, "ip link show arpanet0").code, Some(1));
    free_disk();
    lab.arpanet2(host, join);
    lab.arpanet2(
        host,
        "run --net 10.1.0.0/16 --service web --port 80 --name w1 -- sleep 600",
    );

    // A running node rejects changes, but resolves old and new names.
    fill_disk();
    let run = "run --net 10.1.0.0/16 --name w2 -- sleep 600";
    expect_full(run);
    assert!(!lab.arpanet2(host, "ps").contains("w2"));
    for host in ["node1", "node2"] {
        assert!(lab.arpanet2(host, "resolve web").starts_with("10.1."));
    }
    check_ping();
    lab.arpanet2("node1", "register db --port 5432");
    let resolve = || lab.resolve(host, "db");
    let limit = Duration::from_secs(5);
    wait_for_within("the new name", limit, resolve, |ips| *ips == ["10.255.0.1"]);
    lab.expect_findings(host, 1, &["FAIL disk", STATE]);

    // The node can also restart, with a warning.
    for is_stopped in [true, false] {
        if is_stopped {
            lab.arpanet2(host, "stop");
            fill_disk();
        } else {
            lab.kill_agent(host);
        }
        let started = lab.try_arpanet2(host, "start");
        assert!(started.is_success(), "{started:?}\n{}", lab.log(host));
        assert_contains(
            &started.err,
            &["warning: ", STATE, "No space left on device"],
        );
        check_ping();
        assert_eq!(lab.arpanet2(host, "resolve db"), "10.255.0.1");
    }
    free_disk();
    lab.arpanet2(host, run);
    lab.arpanet2(host, "rm w2");
}
