//! The command line beside a node that another program embeds.

use arpanet_node::{HostConfig, Node};

use super::{Background, run_greeter};
use crate::test_lab::{BINARY, SEED, TestLab, assert_contains};
use crate::waiting::wait_for_success;

/// Set when the test starts its own program on a host, as the embedding program.
const EMBEDDER_VARIABLE: &str = "ARPANET_TEST_EMBEDDER";

#[tokio::main]
async fn embed_node() {
    let config = HostConfig {
        port: Some(5000),
        ..HostConfig::default()
    };
    let builder = Node::builder().config(config).helper_program(BINARY);
    let node = builder.address("0.1".parse().unwrap()).boot("Apples");
    node.await.unwrap().stopped().await.unwrap();
}

#[arpanet_live::needs(root)]
#[test]
fn commands_work_beside_it() {
    if std::env::var_os(EMBEDDER_VARIABLE).is_some() {
        return embed_node();
    }
    let lab = TestLab::start(2);
    // The embedding program does not read this file.
    lab.add_settings("node1", "stack = \"classic\"\ndomain = \"other\"");
    let program = std::env::current_exe().unwrap().display().to_string();
    let test = "--exact any_node::embedded::commands_work_beside_it__needs_root --nocapture";
    let command = format!("{EMBEDDER_VARIABLE}=1 {program} {test}");
    let embedder = Background::start(&lab, "embedder", &command);
    wait_for_success(|| lab.try_arpanet2("node1", "status --check"));
    lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}:5000"));
    run_greeter(&lab, "--name inside");
    assert_eq!(lab.arpanet2("node2", "exec inside hostname"), "inside");

    wait_for_success(|| lab.try_arpanet2("node1", "doctor"));
    let findings = lab.arpanet2("node1", "doctor");
    let agent = format!("agent: the node runs in the program {program}");
    assert_contains(&findings, &[&agent, "port 5000"]);
    for wrong in ["config.toml", "config:", "service:", "host-dns:", "consul:"] {
        assert!(!findings.contains(wrong), "{findings}");
    }
    let texts = [program.as_str(), "restart it"];
    lab.expect_error("node1", "upgrade /var/lib/new", 1, &texts);
    lab.expect_error("node1", "setup", 1, &[&program, "arpanet2 doctor"]);
    lab.arpanet2("node1", "stop");
    embedder.wait_for("exit 0");
}
