//! Clusters over weave: other overlays, its container image, and failures of its router.

use std::time::{Duration, Instant};

use itertools::Itertools;
use serde_json::Value;

use crate::test_lab::{BINARY, ProcessOutput, SEED, TestLab, assert_contains, weave_program};
use crate::waiting::{wait_for, wait_for_eq, wait_for_within};

/// Time limit of commands while the router fails.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit until the agent has replaced a failed router.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// Returns the sorted names of a host's links.
fn links(lab: &TestLab, host: &str) -> Vec<String> {
    let links = lab.run(host, "ip -o link");
    let names = links.lines().filter_map(|line| line.split(": ").nth(1));
    names.map(str::to_owned).sorted().collect()
}

fn has_weave_links(lab: &TestLab, host: &str) -> bool {
    links(lab, host).iter().any(|link| link.contains("weave"))
}

/// Returns the process id of a host's router, or `None` while there is none.
fn router_pid(lab: &TestLab, host: &str) -> Option<i64> {
    let record = lab
        .try_run(host, "cat /var/lib/arpanet2/weave/router.json")
        .out;
    let record: Value = serde_json::from_str(&record).unwrap_or_default();
    record["process"]["pid"].as_i64()
}

#[arpanet_live::needs(root)]
#[test]
fn rejects_a_host_with_another_overlay() {
    let lab = TestLab::start_with_weave(2);
    for (host_overlay, cluster_overlay) in [("weave", "wireguard"), ("wireguard", "weave")] {
        lab.arpanet2(
            "node1",
            &format!("boot 0.1 Apples --overlay {cluster_overlay}"),
        );
        assert_eq!(lab.status("node1")["stack"]["overlay"], cluster_overlay);
        let before = links(&lab, "node2");
        let join = format!("server 0.2 Apples 0.1 {SEED} --overlay {host_overlay}");
        let message = format!(
            "this node's overlay is {host_overlay}, and the cluster's is {cluster_overlay}"
        );
        lab.expect_error("node2", &join, 1, &[&message]);
        wait_for_eq(before, || links(&lab, "node2"));
        lab.arpanet2("node1", "reset --yes");
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn runs_the_router_in_a_container_without_a_local_program() {
    let lab = TestLab::start_with_weave_image(2);
    lab.create_cluster();
    let containers = || {
        let format = "{{.Names}}:{{.Image}}";
        lab.docker("node1", &format!("ps --format {format}"))
    };
    assert_eq!(containers(), "arpanet2-weaver:weaver:test");
    lab.run("node2", "ping -c1 -W2 10.255.0.1");
    let previous = router_pid(&lab, "node1");
    lab.docker("node1", "kill arpanet2-weaver");
    wait_for(
        "a new router",
        || (containers(), router_pid(&lab, "node1")),
        |(containers, pid)| !containers.is_empty() && *pid != previous && pid.is_some(),
    );
    lab.wait_for_ping("node2", "10.255.0.1");
    for host in ["node2", "node1"] {
        lab.arpanet2(host, "reset --yes");
        assert_eq!(lab.docker(host, "ps -aq"), "");
        assert!(!has_weave_links(&lab, host));
    }

    lab.add_settings("node1", "stack = \"embedded\"");
    let change_image = "sed -i s/weaver:test/nobody.invalid\\/weave:0/ /etc/arpanet2/config.toml";
    lab.run("node1", change_image);
    let message = "nobody.invalid/weave:0 can't be launched";
    lab.expect_error("node1", "boot 0.1 Apples --overlay weave", 1, &[message]);
    assert_eq!(lab.docker("node1", "ps -aq"), "");
}

#[arpanet_live::needs(root)]
#[test]
fn works_on_a_host_with_legacy_iptables() {
    let lab = TestLab::start_with_simulated_weave(2);
    // The router uses nftables. Docker sets this policy, and loads br_netfilter.
    lab.run(
        "node1",
        "ln -sf /usr/sbin/iptables-legacy /etc/alternatives/iptables",
    );
    lab.run("node1", "iptables -P FORWARD DROP");
    let rules = || {
        lab.shell(
            "node1",
            "(iptables-nft-save; iptables-legacy-save) | grep -i weave || true",
        )
    };
    lab.create_cluster();
    lab.wait_for_ping("node2", "10.255.0.1");
    assert_contains(&rules(), &["WEAVE-EXPOSE"]);
    lab.arpanet2("node1", "reset --yes");
    assert_eq!(rules(), "");
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn setup_checks_the_classic_stack_and_lists_downloads() {
    let lab = TestLab::start_with_classic_stack(1);
    let setup = "setup --stack classic --dry-run";
    let report = lab.arpanet2("node1", setup);
    assert_contains(
        &report,
        &[
            "ok   weave: its router is",
            "ok   consul: the program is",
            "ok   docker: ",
        ],
    );
    assert!(!report.contains("download"), "{report}");
    lab.run("node1", "sed -i /weaver/d /etc/arpanet2/config.toml");
    let report = lab.arpanet2("node1", setup);
    let text = "would download the image rajchaudhuri/weave:2.9.0";
    assert!(report.contains(text), "{report}");
    lab.run("node1", "sed -i /consul/d /etc/arpanet2/config.toml");
    let report = lab.try_run("node1", &format!("env PATH=/usr/bin:/bin {BINARY} {setup}"));
    assert!(report.is_success(), "{report:?}");
    assert_contains(&report.out, &["would download the image hashicorp/consul"]);
}

#[arpanet_live::needs(root)]
#[test]
fn recovers_from_every_failure_of_the_router() {
    let lab = TestLab::start_with_simulated_weave(3);
    lab.create_cluster();
    lab.arpanet2("node3", "register web --port 80");
    let set_behavior = |host: &str, behavior: &str| {
        std::fs::write(lab.weave_directory(host).join("behavior"), behavior).unwrap();
    };
    let faults = ["slow", "500", "half", "hang", "garbage", "503"];
    for (number, fault) in faults.into_iter().enumerate() {
        let host = ["node1", "node2", "node3"][number % 3];
        set_behavior(host, fault);
        // Every second router also has to be replaced.
        if number % 2 == 0 {
            let pid = router_pid(&lab, host).unwrap();
            lab.try_run(host, &format!("kill -9 {pid}"));
        }
        let started = Instant::now();
        let status = lab.status(host);
        assert!(started.elapsed() < COMMAND_TIMEOUT, "{fault}");
        assert_eq!(status["nodes"].as_array().unwrap().len(), 3, "{fault}");
        // Service discovery does not depend on the router.
        assert_eq!(lab.wait_for_addresses("node1", "web", 1), ["10.255.0.14"]);
        set_behavior(host, "");
        for ip in ["10.255.0.1", "10.255.0.2", "10.255.0.14"] {
            let ping = || lab.try_run(host, &format!("ping -c1 -W1 {ip}"));
            wait_for_within(fault, RECOVERY_TIMEOUT, ping, ProcessOutput::is_success);
        }
        let log = lab.log(host);
        assert!(!log.contains("panicked"), "{log}");
    }

    // A node whose router keeps failing does not start, and leaves nothing on its host.
    lab.arpanet2("node3", "reset --yes");
    set_behavior("node3", "500");
    let started = Instant::now();
    let join = format!("client 0.14 Apples 0.1 {SEED}");
    let failed = lab.try_arpanet2("node3", &join);
    assert!(started.elapsed() < COMMAND_TIMEOUT * 3);
    assert_eq!(failed.code, Some(1), "{failed:?}");
    assert_contains(&failed.err, &["could not launch the overlay"]);
    assert!(!has_weave_links(&lab, "node3"));
    lab.assert_no_state("node3");
    set_behavior("node3", "");
    // The failed node was admitted, so its address must be replaced.
    lab.arpanet2("node3", &format!("{join} --replace"));
}

#[arpanet_live::needs(root)]
#[test]
fn joins_an_existing_router_with_its_password_and_keeps_it() {
    let lab = TestLab::start_with_weave(2);
    let program = weave_program().unwrap_or_else(|| lab.weave_directory("node1").join("weaver"));
    let launch = format!(
        "mkdir /run/own && cd /run/own && WEAVE_PASSWORD=Pears CHECKPOINT_DISABLE=1 {} --port 6783 --name 0a:00:00:00:00:01 --nickname own --weave-bridge weave --datapath datapath --no-fastdp --docker-api '' --db-prefix /run/own/weave --ipalloc-range '' --no-dns --http-addr 127.0.0.1:6784 --status-addr '' >log 2>&1 & echo $!",
        program.display()
    );
    let pid = lab.shell("node1", &launch);
    let is_listening = || {
        let process = lab.try_run("node1", &format!("kill -0 {pid}"));
        assert!(
            process.is_success(),
            "{:?}",
            lab.try_run("node1", "cat /run/own/log")
        );
        !lab.run("node1", "ss -Hltn sport = :6784").is_empty()
    };
    wait_for("the router", is_listening, |is_listening| *is_listening);
    let message = "a weave router that arpanet2 has not launched runs at 127.0.0.1:6784 already";
    lab.expect_error(
        "node1",
        "boot 0.1 Apples",
        1,
        &[message, "--weave-password"],
    );
    lab.arpanet2("node1", "boot 0.1 Apples --weave-password Pears");
    let join = format!("server 0.2 Apples 0.1 {SEED}");
    lab.arpanet2("node2", &format!("{join} --weave-password Pears"));
    lab.run("node2", "ping -c1 -W2 10.255.0.1");
    lab.arpanet2("node2", "reset --yes");
    let wrong_password = format!("{join} --replace --weave-password Plums");
    lab.expect_error("node2", &wrong_password, 1, &["password"]);
    lab.expect_error(
        "node2",
        &format!("{join} --replace"),
        1,
        &["--weave-password"],
    );
    lab.arpanet2("node1", "reset --yes");
    assert!(is_listening());
    lab.run("node1", &format!("kill {pid}"));
}
