//! The programs of docs/guides/build-a-paas.md.

use super::{example, scenario, start_node};
use crate::test_lab::TestLab;
use crate::waiting::wait_for_text;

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

#[arpanet_live::needs(docker)]
#[test]
fn the_program_deploys_without_a_failed_request() {
    scenario::run(&scenario::start_cluster(), &example("guide-deploy"));
}
