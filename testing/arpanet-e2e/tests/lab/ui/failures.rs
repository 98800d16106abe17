//! The page while hosts, links and the agent fail. It is never reloaded.

use super::Server;
use crate::test_lab::TestLab;

#[arpanet_live::needs(root, browser)]
#[test]
fn follows_a_host_that_dies_a_broken_link_and_the_loss_of_its_agent() {
    let lab = TestLab::start(3);
    lab.create_cluster();
    lab.run_hello("node2", "web-1", "web");
    lab.run_hello("node3", "db-1", "db");
    let server = Server::of(&lab);
    let browser = server.open();
    let expect_health = || {
        browser.expect(".verdict", &["3 nodes up"]);
        browser.expect_count(".node.is-ok", 3);
        browser.expect_count(".mesh line.ok", 3);
        // The machine's own disk can be nearly full, which is a warning.
        browser.expect_count(".problems .failure, .outage, .stale", 0);
    };
    expect_health();
    browser.evaluate("window.isFirstLoad = true");

    lab.power_off("node3");
    browser.expect(
        ".problems",
        &[
            "Node node3 (0.14) is down",
            "arpanet2 forget node3",
            "Service db has no instance in DNS",
        ],
    );
    assert_eq!(lab.resolve("node1", "db"), [""; 0]);
    browser.expect(
        ".verdict",
        &[
            "2 of 3 nodes up",
            "1 of 2 containers running",
            "1 of 2 services available",
        ],
    );
    browser.expect(
        ".node.is-failure",
        &["node3", "down", "Its load is unknown"],
    );
    assert_eq!(browser.text(".chip.is-unknown"), "db-1");
    lab.power_on("node3");
    lab.arpanet2("node3", "start");
    expect_health();

    lab.cut_between("node2", "node3");
    browser.expect(
        ".problems",
        &["reaches node3 (0.14) via node1", "allow UDP 51820"],
    );
    browser.expect_count(".mesh line.warning", 1);
    lab.add_settings("node1", "relay = false");
    lab.restart_agent("node1");
    browser.expect(
        ".problems",
        &["Node node2 (0.2) has no link to node3 (0.14)"],
    );
    browser.expect_count(".mesh line.failure", 1);
    lab.heal();
    expect_health();

    lab.kill_agent("node1");
    browser.expect(
        ".outage",
        &[
            "The connection is lost",
            "the agent is not running",
            "arpanet2 start",
        ],
    );
    assert_eq!(browser.text("main.stale h1"), "The state is unknown");
    lab.arpanet2("node1", "start");
    expect_health();

    lab.arpanet2("node1", "drain node2");
    lab.arpanet2("node3", "stop");
    browser.expect(
        ".problems",
        &[
            "Node node3 (0.14) is stopped",
            "Node node2 (0.2) is drained",
            "Its only instance is drained",
        ],
    );
    assert_eq!(browser.evaluate("window.isFirstLoad"), true);
}

#[arpanet_live::needs(root, browser)]
#[test]
fn shows_no_data_without_the_token() {
    let lab = TestLab::start(1);
    lab.create_cluster();
    let server = Server::of(&lab);
    let url = &server.invitation.url;
    let origin = url.split_once("/#").unwrap().0;
    let browser = super::Browser::start();
    for without in [
        format!("{origin}/nodes/0.1"),
        format!("{origin}/#token=0123"),
    ] {
        browser.open(&without);
        browser.expect("main", &["This page needs its token", "arpanet2 ui"]);
        assert!(!browser.text("body").contains("node1"));
    }
    browser.open(url);
    browser.expect(".node", &["node1"]);
    assert_eq!(browser.evaluate("location.href"), format!("{origin}/"));
}
