//! Docker Compose 2 runs an application of PostgreSQL, Redis, web servers and nginx on three hosts.

use std::collections::BTreeSet;

use crate::test_lab::TestLab;
use crate::waiting::wait_for_eq;

const FILE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/lab/clients/compose.yaml"
);
const HOSTS: [&str; 3] = ["node1", "node2", "node3"];

#[arpanet_live::needs(docker, clients)]
#[test]
fn an_application_scales_survives_a_host_and_leaves_nothing() {
    let program = std::env::var("ARPANET_COMPOSE").expect("ARPANET_COMPOSE; see .ci/compose");
    let lab = TestLab::start_with_docker(3);
    lab.create_cluster();
    let compose = |node: &str, command: &str| {
        lab.run(
            "node1",
            &format!("env DOCKER_HOST=tcp://10.254.{node}:2375 {program} -f {FILE} {command}"),
        )
    };
    let networks = || HOSTS.map(|host| lab.docker_networks(host));
    // Each web server responds with a row of the database, and its number from the cache.
    let expect_servers = |count: usize| {
        let expected: BTreeSet<String> =
            (1..=count).map(|number| format!("row {number}")).collect();
        let script = "for i in $(seq 20); do timeout 1 busybox wget -qO- http://10.255.0.2:8080/dynamic || exec echo failed; done";
        wait_for_eq(expected, || {
            lab.shell("node1", script)
                .lines()
                .map(str::to_owned)
                .collect::<BTreeSet<_>>()
        });
    };

    compose("0.1", "up --wait db cache");
    wait_for_eq(["app_default"; 3], networks);
    compose("0.2", "up -d proxy");
    expect_servers(1);
    compose("0.14", "up -d --scale api=2 api");
    expect_servers(3);
    lab.cut("node3");
    expect_servers(1);
    lab.heal();
    expect_servers(3);

    compose("0.14", "down");
    expect_servers(1);
    assert_eq!(networks(), ["app_default", "app_default", ""]);
    compose("0.2", "down");
    compose("0.1", "down");
    wait_for_eq([""; 3], networks);
    for host in HOSTS {
        assert_eq!(lab.docker(host, "ps -aq"), "");
        for name in ["db", "cache", "api", "proxy"] {
            lab.wait_for_addresses(host, name, 0);
        }
        wait_for_eq(false, || lab.arpanet2(host, "networks").contains("10.3."));
        wait_for_eq(false, || {
            lab.run(host, "nsenter --net=/run/arpanet2/router ip route")
                .contains("10.3.")
        });
    }
}
