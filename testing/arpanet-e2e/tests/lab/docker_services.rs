//! Containers that any Docker client starts: their labels attach them to networks and register services.

use std::collections::BTreeSet;

use crate::test_lab::{DOCKER, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_success};

test_each_stack!(
    labels_register_services_that_follow_their_containers,
    3,
    docker
);

pub(crate) fn labels_register_services_that_follow_their_containers(lab: TestLab) {
    lab.create_cluster();
    lab.docker_run_web("node2", "one", "one");
    lab.docker_run_web("node3", "two", "two");
    let checksum = |host: &str, container: &str, file: &str| {
        let output = lab.docker(host, &format!("exec {container} sha256sum {file}"));
        output.split(' ').next().unwrap().to_owned()
    };
    // Transfers more than a megabyte in both directions.
    for (host, client, server) in [("node2", "one", "two"), ("node3", "two", "one")] {
        let fetch = format!(
            "exec {client} timeout 5 wget -qO /tmp/b http://{server}.service.consul/busybox"
        );
        wait_for_success(|| lab.try_docker(host, &fetch));
        let size = lab.docker(host, &format!("exec {client} stat -c %s /tmp/b"));
        assert!(size.parse::<u64>().unwrap() > 1_000_000, "{size}");
        let received = checksum(host, client, "/tmp/b");
        assert_eq!(received, checksum(host, client, "/bin/busybox"));
    }

    // DNS returns all instances, and each of them first at times.
    for number in 1..=5 {
        let host = ["node1", "node2", "node3"][number % 3];
        lab.docker_run_web(host, &format!("w{number}"), "web");
    }
    for host in ["node1", "node2", "node3"] {
        lab.wait_for_addresses(host, "web", 5);
    }
    let first: BTreeSet<String> = (0..20)
        .map(|_| lab.resolve("node2", "web").remove(0))
        .collect();
    assert_eq!(first.len(), 5, "{first:?}");

    lab.docker("node1", "kill w3");
    lab.wait_for_addresses("node2", "web", 4);
    lab.docker("node1", "start w3");
    lab.wait_for_addresses("node2", "web", 5);
    lab.cut("node3");
    lab.wait_for_addresses("node2", "web", 3);
    lab.heal();
    lab.wait_for_addresses("node2", "web", 5);

    // Draining removes the services of a node from DNS, also after a restart of its agent.
    lab.arpanet2("node3", "register api --port 8080");
    lab.wait_for_addresses("node2", "api", 1);
    lab.arpanet2("node1", "drain 0.14");
    lab.wait_for_addresses("node2", "web", 3);
    lab.wait_for_addresses("node2", "api", 0);
    lab.restart_agent("node3");
    assert_eq!(lab.resolve("node2", "web").len(), 3);
    assert!(lab.resolve("node2", "api").is_empty());
    lab.arpanet2("node3", "register late --port 8081");
    assert!(lab.resolve("node2", "late").is_empty());
    assert_eq!(lab.status("node1")["nodes"][2]["drained"], true);
    lab.arpanet2("node2", "undrain 0.14");
    lab.wait_for_addresses("node1", "web", 5);
    for service in ["api", "late"] {
        assert_eq!(lab.wait_for_addresses("node2", service, 1), ["10.255.0.14"]);
    }

    lab.power_off("node3");
    let resolve = || lab.resolve("node2", "web");
    wait_for("failover", resolve, |addresses| addresses.len() == 3);

    // A reset detaches the containers of other Docker clients, but keeps them.
    lab.arpanet2("node2", "reset --yes");
    assert_eq!(lab.docker("node2", "ps -q").lines().count(), 3);
    let links = lab.docker("node2", "exec one ip -o link");
    assert_eq!(links.lines().count(), 2, "{links}");
}

#[arpanet_live::needs(docker)]
#[test]
fn ignores_privileges_from_images_and_shows_privileged_containers() {
    only_the_creator_grants_privileges(TestLab::start_with_docker(2));
}

pub(crate) fn only_the_creator_grants_privileges(lab: TestLab) {
    lab.create_cluster();
    lab.docker_run_idle("node1", "base", "");
    let commit = format!(
        "{DOCKER} commit --change 'LABEL arpanet.plugin=241 arpanet.service=postgres' --change 'ENV WEAVE_CIDR=10.3.0.9/8' base evil"
    );
    lab.shell("node1", &commit);
    lab.docker("node1", "run -d --name evil evil sleep 3600");
    // The agent processes containers in the order of their start.
    lab.docker_run_idle("node1", "proxy", "--label arpanet.plugin=242");
    lab.wait_for_container_address("node1", "proxy", "10.242.0.1");

    let fetch = "timeout 3 wget -qO /dev/null http://10.254.0.2:2375/version";
    lab.docker("node1", &format!("exec proxy {fetch}"));
    let fetched = lab.try_docker("node1", &format!("exec evil {fetch}"));
    assert!(!fetched.is_success(), "{fetched:?}");
    let addresses = lab.docker("node1", "exec evil ip -4 -o addr");
    assert!(!addresses.contains("inet 10."), "{addresses}");
    assert!(lab.resolve("node2", "postgres").is_empty());

    let containers = lab.arpanet2("node1", "ps");
    let row = |name: &str| containers.lines().find(|line| line.starts_with(name));
    assert!(
        row("proxy").unwrap().contains("10.242.0.1 (privileged)"),
        "{containers}"
    );
    assert!(!row("evil").unwrap().contains("10."), "{containers}");
    let findings = lab.try_arpanet2("node1", "doctor").out;
    assert_contains(&findings, &["note privileges: ", "proxy (10.242.0.1)"]);
    let privileges = findings.lines().find(|line| line.contains("privileges: "));
    assert!(!privileges.unwrap().contains("evil"), "{findings}");
    let log = lab.run("node1", "cat /var/lib/arpanet2/agent.log");
    let mut events = log
        .lines()
        .filter(|line| line.contains("event=\"privileged\""))
        .peekable();
    assert!(events.peek().is_some(), "{log}");
    assert!(events.all(|event| event.contains("proxy")), "{log}");
    assert_contains(&log, &["of its image has no effect"]);
}
