//! The example PaaS on three hosts with Docker.

use std::collections::BTreeSet;

use super::{create_web_images, example, start_node, wait_for_replicas};
use crate::test_lab::{DOCKER, SEED, TestLab, assert_contains};
use crate::waiting::wait_for_text;

/// Prints the response to each request, or its error.
const REQUESTS: &str =
    "while :; do wget -qO- http://web.service.consul/ 2>&1 || echo failed; usleep 20000; done";
const LIST_ETC: &str = "find /etc -xdev -printf '%p %s %T@ %l\\n' | sort";

#[arpanet_live::needs(docker)]
#[test]
fn survives_an_update_a_lost_host_a_partition_and_a_drain() {
    let paas = example("tiny-paas");
    let lab = TestLab::start_with_docker(3);
    create_web_images(&lab);
    let etc = lab.shell("node2", LIST_ETC);

    let boot = format!("{paas} boot 0.1 --grace 2");
    start_node(&lab, "node1", "Apples", &boot, "is ready");
    for (host, address) in [("node2", "0.2"), ("node3", "0.3")] {
        let token = lab.run("node1", &format!("{paas} token"));
        let join = format!("{paas} join {address} {SEED} --grace 2");
        start_node(&lab, host, &token, &join, "is ready");
    }
    let deploy = |image| lab.run("node3", &format!("{paas} deploy web {image} --replicas 3"));
    let spread = [("node1", 1), ("node2", 1), ("node3", 1)];
    deploy("nginx:1");
    wait_for_replicas(&lab, "nginx:1", &spread);

    // A rolling update under constant requests.
    let client = "--label arpanet.net=10.1.0.0/16";
    lab.docker_run_idle("node2", "client", client);
    lab.wait_for_container_address("node2", "client", "10.1.");
    let fetch = "exec client wget -qO- http://web.service.consul/";
    wait_for_text("v1", || lab.try_docker("node2", fetch).out);
    let requests = format!("{REQUESTS} > /tmp/responses");
    let exec = [DOCKER, "exec", "-d", "client", "sh", "-c", &requests];
    lab.run_args("node2", &exec);
    let responses = || {
        lab.try_docker("node2", "exec client cat /tmp/responses")
            .out
    };
    wait_for_text("v1", responses);
    deploy("nginx:2");
    wait_for_replicas(&lab, "nginx:2", &spread);
    let responses = responses();
    assert_eq!(BTreeSet::from_iter(responses.lines()), ["v1", "v2"].into());

    // The command line works beside the embedded node.
    assert_contains(&lab.arpanet2("node2", "status"), &["0.1", "0.3", "web"]);
    lab.arpanet2("node2", "why client web");
    lab.expect_findings("node2", 0, &[]);
    lab.docker("node2", "rm -f client");

    // The leader's host is lost, and returns.
    lab.power_off("node1");
    wait_for_replicas(&lab, "nginx:2", &[("node2", 2), ("node3", 1)]);
    lab.power_on("node1");
    start_node(&lab, "node1", "Apples", &boot, "is ready");
    wait_for_replicas(&lab, "nginx:2", &[("node1", 0), ("node2", 2), ("node3", 1)]);

    lab.arpanet2("node3", "drain 0.2");
    wait_for_replicas(&lab, "nginx:2", &[("node1", 2), ("node2", 0), ("node3", 1)]);
    lab.arpanet2("node3", "undrain 0.2");

    // The leader is on the small side of a partition, and must not add a third replica there.
    lab.cut("node1");
    wait_for_replicas(&lab, "nginx:2", &[("node2", 2), ("node3", 1)]);
    wait_for_replicas(&lab, "nginx:2", &[("node1", 2)]);
    lab.heal();
    wait_for_replicas(&lab, "nginx:2", &spread);

    assert_eq!(lab.shell("node2", LIST_ETC), etc);
}
