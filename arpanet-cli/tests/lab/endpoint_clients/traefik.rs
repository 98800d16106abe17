//! Traefik's Docker provider receives the endpoint by mounting the engine's socket.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;

use super::project::{Compose, Project, conda_program};
use super::{HOSTS, wait_for_all_engines};
use crate::waiting::{TIMEOUT, wait_for_within};

#[arpanet_live::needs(docker, current-docker, conda)]
#[test]
fn balances_over_three_hosts_and_follows_their_failures() {
    let project = Project::new(Compose::V5);
    std::fs::write(project.path("compose.yaml"), include_str!("traefik.yaml")).unwrap();
    symlink(conda_program("traefik"), project.path("traefik")).unwrap();
    let expect_servers = |step: &str, hosts: &[&str], count: usize| {
        let containers = hosts
            .iter()
            .flat_map(|host| project.containers_on(host, "web"));
        let expected: BTreeSet<String> = containers.collect();
        assert_eq!(expected.len(), count, "{step}");
        wait_for_within(
            &format!("{step}: expected {expected:?}"),
            TIMEOUT * 2,
            || project.responses("node1", "http://192.168.8.120:8080"),
            |servers| *servers == expected,
        );
    };

    project.run("node1", "docker compose up -d --scale web=3");
    assert_eq!(
        HOSTS.map(|host| project.containers_on(host, "web").len()),
        [1; 3]
    );
    expect_servers("up", &HOSTS, 3);

    // Without a health check, only the endpoint's events remove a server.
    project.lab.power_off("node3");
    expect_servers("dead host", &HOSTS[..2], 2);
    project.run("node2", "docker compose up -d --scale web=3 web");
    expect_servers("replacement", &HOSTS[..2], 3);

    project.lab.reboot("node3");
    project.lab.restart_agent("node1");
    wait_for_all_engines(&project.lab);
    project.run("node2", "docker compose up -d --scale web=4 web");
    assert_eq!(project.containers_on("node3", "web").len(), 1);
    expect_servers("restart of Traefik's agent", &HOSTS, 4);
}
