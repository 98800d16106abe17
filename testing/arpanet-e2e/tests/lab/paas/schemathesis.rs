//! Schemathesis generates requests from the OpenAPI document, and compares the responses of a node with it.

use super::{LOG, REPOSITORY, python_programs, read_log, spawn};
use crate::test_lab::TestLab;
use crate::waiting::wait_for_text;

#[arpanet_live::needs(root, python)]
#[test]
fn responses_conform_to_the_openapi_document() {
    let lab = TestLab::start(1);
    lab.create_cluster();
    // The examples of the document use this name.
    lab.run_hello("node1", "web-1", "web");
    // Requests contain arbitrary addresses. Without this route, no packet to them leaves the host.
    lab.run("node1", "ip route del default");
    let programs = python_programs();
    let programs = programs.display();
    let files = format!("{REPOSITORY}/testing/arpanet-e2e/tests/lab/paas");
    let forward = format!("{programs}/python {files}/forward.py");
    spawn(&lab, "node1", &forward, LOG);
    wait_for_text("listening", || read_log(&lab, "node1"));

    let script = format!(
        "cd /run && {programs}/schemathesis --config-file {files}/schemathesis.toml run {REPOSITORY}/docs/reference/openapi.json"
    );
    let output = lab.try_run_args("node1", &["sh", "-c", &script]);
    assert!(output.is_success(), "{}\n{}", output.out, output.err);
    lab.status("node1");
}
