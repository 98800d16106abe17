//! A node without other nodes keeps the networks and drains that the second release has only in memory.

use crate::test_lab::{BINARY, TestLab, assert_contains, second_release};

const PROGRAM: &str = "/var/lib/bin/arpanet2";
/// The second release does not pass these options to the new program.
const DIRECTORIES: &str = "--state-dir /var/lib/other --run-dir /run/other";

/// Starts a drained node of the second release with the networks `shop` and `gone`.
fn start_second_release(options: &str) -> TestLab {
    let old = second_release();
    let lab = TestLab::start(1);
    lab.run("node1", &format!("install -D {old} {PROGRAM}"));
    for line in [
        "boot 0.1 Apples",
        "networks create shop 10.7.0.0/16",
        "networks create gone 10.8.0.0/16",
        "drain 0.1",
    ] {
        lab.shell("node1", &format!("{PROGRAM} {options} {line}"));
    }
    lab
}

/// Returns the networks, which must be the same after a power cut.
fn check_records(lab: &TestLab, options: &str) -> String {
    let arpanet2 = |line| lab.shell("node1", &format!("{PROGRAM} {options} {line}"));
    let networks = arpanet2("networks");
    assert_contains(&networks, &["shop", "10.7.0.0/16"]);
    lab.power_off("node1");
    lab.power_on("node1");
    arpanet2("start");
    assert_eq!(arpanet2("networks"), networks);
    assert_contains(&arpanet2("nodes"), &["drained"]);
    networks
}

#[arpanet_live::needs(root, second-release)]
#[test]
fn with_the_upgrade_command_of_the_second_release() {
    let lab = start_second_release(DIRECTORIES);
    lab.run("node1", &format!("install -s {BINARY} /var/lib/new"));
    let upgrade = format!("{PROGRAM} upgrade /var/lib/new {DIRECTORIES}");
    lab.run("node1", &upgrade);
    check_records(&lab, DIRECTORIES);
}

#[arpanet_live::needs(root, second-release)]
#[test]
fn after_failed_attempts() {
    let lab = start_second_release("");
    // A later attempt replaces the records of the same agent.
    lab.arpanet2("node1", "save-records");
    lab.run("node1", &format!("{PROGRAM} networks rm gone"));
    lab.arpanet2("node1", "save-records");
    // It keeps those of an earlier agent, as after a failed upgrade.
    lab.kill_agent("node1");
    lab.run("node1", &format!("{PROGRAM} start"));
    lab.run(
        "node1",
        &format!("{PROGRAM} networks create late 10.9.0.0/16"),
    );

    lab.run("node1", &format!("ln -sf {BINARY} {PROGRAM}"));
    lab.run("node1", &format!("{PROGRAM} stop"));
    lab.run("node1", &format!("{PROGRAM} start"));
    let networks = check_records(&lab, "");
    assert!(
        networks.contains("late") && !networks.contains("gone"),
        "{networks}"
    );
}
