//! Networks are unique, durable, and the same on every engine.

mod durability;
mod options;
mod replacement;
mod subnets;

use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::wait_for_success;

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
const CREATE: &str = "network create -d arpanet --ipam-driver arpanet";

/// Returns a field of a network on an engine, or an empty text without that network.
fn inspect(lab: &TestLab, host: &str, network: &str, field: &str) -> String {
    let format = format!("{{{{{field}}}}}");
    let output = lab.try_run_args(
        host,
        &["docker", "network", "inspect", "-f", &format, network],
    );
    output.out.trim().to_owned()
}

fn subnet(lab: &TestLab, host: &str, network: &str) -> String {
    inspect(lab, host, network, "(index .IPAM.Config 0).Subnet")
}

#[track_caller]
fn wait_for_ping(lab: &TestLab, host: &str, container: &str, target: &str) {
    wait_for_success(|| lab.try_docker(host, &format!("exec {container} ping -c1 -W1 {target}")));
}

#[track_caller]
fn expect_docker_error(lab: &TestLab, host: &str, line: &str, texts: &[&str]) {
    let output = lab.try_docker(host, line);
    assert!(!output.is_success(), "{line}: {output:?}");
    assert_contains(&output.err, texts);
}

/// Returns the output of `arpanet2 networks`.
fn listing(lab: &TestLab, host: &str) -> String {
    lab.arpanet2(host, "networks")
}
