//! The commands `ui` and `demo --ui`.

use std::io::Write;
use std::process::Command;

use super::Server;
use crate::test_lab::{BINARY, TestLab, assert_contains, check_error};
use crate::waiting::wait_for_text;

#[arpanet_live::needs(root)]
#[test]
fn listens_on_loopback_and_explains_each_failure() {
    let lab = TestLab::start(1);
    lab.expect_error("node1", "ui", 1, &["the agent is not running"]);
    lab.create_cluster();
    check_error(
        &lab.try_run_as_nobody("node1", &[BINARY, "ui"]),
        "ui",
        1,
        &["sudo"],
    );
    lab.expect_error(
        "node1",
        "ui --listen node1:80",
        2,
        &["as in 127.0.0.1:9521"],
    );
    lab.expect_error(
        "node1",
        "ui --listen 192.0.2.1",
        2,
        &["this host does not have the address"],
    );

    lab.shell(
        "node1",
        &format!("env -i SUDO_USER=ops {BINARY} ui >/run/ui.out 2>&1 &"),
    );
    wait_for_text("Ctrl-C", || lab.try_run("node1", "cat /run/ui.out").out);
    let texts = [
        "http://127.0.0.1:9521/#token=",
        "ssh -N -L 9521:127.0.0.1:9521 ops@node1",
    ];
    assert_contains(&lab.run("node1", "cat /run/ui.out"), &texts);
    assert_contains(
        &lab.run("node1", "ss -Hltn sport 9521"),
        &["127.0.0.1:9521"],
    );
    lab.expect_error(
        "node1",
        "ui",
        1,
        &["another program uses the port", "--listen 127.0.0.1:0"],
    );
}

#[arpanet_live::needs(root)]
#[test]
fn another_host_gets_no_logs_and_no_requests() {
    let lab = TestLab::start(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.shell(
        "node1",
        &format!("{BINARY} ui --listen 192.168.8.120 >/run/ui.out 2>&1 &"),
    );
    wait_for_text("Ctrl-C", || lab.try_run("node1", "cat /run/ui.out").out);
    let token = lab.shell("node1", "sed -n 's/.*#token=//p' /run/ui.out | head -1");
    let is_refused = |host, path| {
        let curl = format!("curl -sS -m 20 -H 'Authorization: Bearer {}'", token.trim());
        let response = lab.shell(
            host,
            &format!("{curl} http://192.168.8.120:9521/api/{path}"),
        );
        response.contains("do not leave their host")
    };
    for path in ["logs/0.1/web", "service-logs/shop", "requests/shop"] {
        assert!(
            is_refused("node2", path) && !is_refused("node1", path),
            "{path}"
        );
    }
    assert!(!is_refused("node2", "releases/shop"));
}

#[arpanet_live::needs(root, browser)]
#[test]
fn the_demo_keeps_its_cluster_until_it_is_interrupted() {
    let mut demo = Server::start(Command::new(BINARY).args(["demo", "--ui", "--json"]));
    assert!(demo.invitation.ssh_command.starts_with("ssh -N -L "));
    let browser = demo.open();
    browser.expect(
        ".verdict",
        &["3 nodes up", "5 containers running", "2 services available"],
    );
    browser.click(".chip[href$='/visitor']");
    browser.expect(".log", &["hello from"]);
    demo.process
        .stdin
        .as_mut()
        .unwrap()
        .write_all(b"\n")
        .unwrap();
    browser.click("nav a[href='/']");
    browser.expect(
        ".problems",
        &[
            "Node node3 (0.14) is down",
            "Service db has no instance in DNS",
        ],
    );
    assert_eq!(demo.interrupt(), Some(0));
    assert!(!std::fs::exists(format!("/run/arpanet2-demo-{}", demo.process.id())).unwrap());
}
