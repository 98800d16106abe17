//! HAProxy and Prometheus follow the instances of a service by DNS.

use std::time::Duration;

use super::{PROGRAMS, fetch, run_program, shop_cluster};
use crate::test_lab::{BINARY, TestLab};
use crate::waiting::{TIMEOUT, check_for, wait_for_eq, wait_for_within};

/// Runs `arpanet2` for each number `$i` in a range.
fn for_instances(lab: &TestLab, (first, last): (u16, u16), command: &str) {
    lab.shell(
        "node1",
        &format!("for i in $(seq {first} {last}); do {BINARY} {command} || exit; done"),
    );
}

const REGISTER: &str =
    "register web --id web$i --port 80 --ip 10.1.$((100 + i / 200)).$((1 + i % 200))";

#[arpanet_live::needs(docker, clients)]
#[test]
fn haproxy_follows_a_service_from_10_to_300_instances_and_back() {
    let lab = shop_cluster(1);
    let servers = || fetch(&lab, "node1", "proxy", "http://127.0.0.1/");
    let wait_for_servers = |count: &str| {
        wait_for_within(count, TIMEOUT * 3, servers, |counts| {
            *counts == [count; 4].join(" ")
        })
    };
    for_instances(&lab, (1, 10), REGISTER);
    run_program(
        &lab,
        "node1",
        "proxy",
        include_str!("haproxy.cfg"),
        "haproxy -f /config",
    );
    wait_for_servers("10");
    for_instances(&lab, (11, 300), REGISTER);
    wait_for_servers("300");
    // Longer than `hold obsolete`.
    check_for(Duration::from_secs(35), || {
        assert_eq!(servers(), "300 300 300 300");
    });
    for_instances(&lab, (11, 300), "deregister web$i");
    wait_for_servers("10");
}

#[arpanet_live::needs(docker, clients)]
#[test]
fn prometheus_discovers_targets() {
    let lab = shop_cluster(1);
    let config = "scrape_configs:
- {job_name: a, dns_sd_configs: [{names: [web], type: A, port: 80, refresh_interval: 1s}]}
- {job_name: srv, dns_sd_configs: [{names: [_web._tcp.service.consul], refresh_interval: 1s}]}";
    for_instances(&lab, (1, 90), REGISTER);
    run_program(
        &lab,
        "node1",
        "monitor",
        config,
        "prometheus --config.file=/config --storage.tsdb.path=/tmp",
    );
    let targets = || {
        let json = fetch(
            &lab,
            "node1",
            "monitor",
            "http://127.0.0.1:9090/api/v1/targets",
        );
        ["a", "srv"].map(|job| json.matches(&format!("\"scrapePool\":\"{job}\"")).count())
    };
    wait_for_eq([90, 90], targets);
    for_instances(&lab, (81, 90), "deregister web$i");
    wait_for_eq([80, 80], targets);
}

#[arpanet_live::needs(docker, consul, clients)]
#[test]
fn large_responses_of_consul_are_not_empty() {
    let lab = TestLab::start_with_docker_and_consul(1);
    lab.arpanet2("node1", "boot --dns consul 0.1 Apples");
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    for_instances(&lab, (1, 300), REGISTER);
    lab.docker_run_idle("node1", "client", &format!("--network shop {PROGRAMS}"));
    for (options, at_least) in [
        ("+noedns A", 25),
        ("+bufsize=8192 A", 300),
        ("+bufsize=8192 SRV", 180),
        ("+tcp SRV", 300),
    ] {
        let answers = lab.docker(
            "node1",
            &format!("exec client dig +short +ignore web.service.consul {options}"),
        );
        assert!(
            answers.lines().count() >= at_least,
            "{options}: {}",
            answers.lines().count()
        );
    }
}
