//! The programs of docs/guides/build-a-paas.md.

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;

use super::{example, scenario, start_node};
use crate::test_lab::TestLab;
use crate::waiting::{wait_for_eq, wait_for_text};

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

#[arpanet_live::needs(docker)]
#[test]
fn an_embedded_node_deploys_services_and_changes_nothing_in_etc() {
    const LIST_ETC: &str = "find /etc -xdev -printf '%p %s %T@ %l\\n' | sort";
    let lab = TestLab::start_with_docker(2);
    let etc = lab.shell("node2", LIST_ETC);
    lab.arpanet2("node1", "boot 0.1 Apples");
    start_node(
        &lab,
        "node2",
        "Apples",
        &example("guide-node"),
        "2 nodes are up",
    );
    wait_for_text("node-0-2", || {
        lab.try_docker("node1", "--context arpanet2 info").out
    });
    let container = ContainerSpec::image("arpanet2-lab").mount("data:/data".parse().unwrap());
    let script = "trap exit TERM; echo started >>/data/starts; httpd -f & wait";
    let database = ServiceSpec::new("shop/db", container.with_command(["sh", "-c", script]));
    lab.apply("node2", &database).unwrap();

    // The command line works beside the embedded node.
    lab.expect_findings("node2", 0, &[]);
    lab.arpanet2("node2", "move shop-db-1 --volumes");
    wait_for_eq("started\nstarted", || {
        lab.docker(
            "node1",
            "--context arpanet2 exec shop-db-1 cat /data/starts",
        )
    });
    assert_eq!(lab.shell("node2", LIST_ETC), etc);
}
