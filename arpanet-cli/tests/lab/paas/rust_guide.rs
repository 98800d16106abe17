//! The programs of docs/guides/build-a-paas.md.

use super::{create_web_images, example, shell_blocks, start_node, wait_for_replicas};
use crate::test_lab::{SEED, TestLab, assert_contains};
use crate::waiting::wait_for_text;

const PAGE: &str = include_str!("../../../../docs/guides/build-a-paas.md");

#[arpanet_live::needs(root)]
#[test]
fn the_node_in_ten_lines_joins_and_runs_processes() {
    let program = example("guide-node");
    let lab = TestLab::start(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    let token = lab.arpanet2("node1", "token create");
    start_node(&lab, "node2", &token, &program, "2 nodes are up");
    // The program is also the shim of this container.
    lab.run_hello("node2", "w1", "web");
    lab.wait_for_addresses("node1", "web", 1);

    // The next start resumes the node, although its token is used.
    lab.arpanet2("node2", "stop");
    start_node(&lab, "node2", &token, &program, "nodes are up");
    wait_for_text("w1", || lab.arpanet2("node2", "ps"));
}

#[arpanet_live::needs(docker, python)]
#[test]
fn the_deploy_loop_runs_on_three_hosts() {
    let program = example("guide-deploy");
    let lab = TestLab::start_with_docker(3);
    create_web_images(&lab);
    let boot = format!("{program} 0.1");
    start_node(&lab, "node1", "Apples", &boot, "is ready");
    let token = lab.arpanet2("node1", "token create --role server --uses 2");
    for (host, address) in [("node2", "0.2"), ("node3", "0.3")] {
        let join = format!("{program} {address} {SEED}");
        start_node(&lab, host, &token, &join, "is ready");
    }
    lab.shell("node3", shell_blocks(PAGE, "deploy")[0]);
    wait_for_replicas(&lab, "nginx:1", &[("node1", 1), ("node2", 1), ("node3", 1)]);
    let findings = lab.try_arpanet2("node2", "doctor").out;
    assert_contains(&findings, &["DNS is available on Docker's bridge"]);
}
