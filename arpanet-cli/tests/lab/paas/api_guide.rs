//! The commands and programs of docs/guides/use-the-api.md.

use super::{
    LOG, REPOSITORY, create_web_images, python_programs, shell_blocks, spawn, wait_for_replicas,
};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::wait_for_text;

const PAGE: &str = include_str!("../../../../docs/guides/use-the-api.md");
const EVENT_LOG: &str = "/run/events.log";

#[arpanet_live::needs(docker, python)]
#[test]
fn curl_and_a_generated_python_client_deploy_containers() {
    let lab = TestLab::start_with_docker(2);
    create_web_images(&lab);
    lab.create_cluster();
    let directory = tempfile::tempdir().unwrap();
    let setup = format!(
        "set -e; cd {}; PATH={}:$PATH\n{}",
        directory.path().display(),
        python_programs().display(),
        shell_blocks(PAGE, "setup")[0],
    );
    let run = |blocks: &[&str]| lab.shell("node1", &format!("{setup}{}", blocks.concat()));

    let output = run(&shell_blocks(PAGE, "curl"));
    let expected = ["\"arpanet2-client-", "\"zone\":\"a\"", "\"name\":\"web1\""];
    assert_contains(&output, &expected);
    assert_eq!(lab.docker("node2", "ps -aq"), "");

    run(&shell_blocks(PAGE, "generate"));
    run(&[&format!("cp {REPOSITORY}/examples/python/*.py .")]);
    for (program, log) in [("events.py", EVENT_LOG), ("deploy.py", LOG)] {
        spawn(&lab, "node1", &format!("{setup}python {program}"), log);
    }
    let deploy = shell_blocks(PAGE, "deploy")[0];
    run(&[deploy]);
    wait_for_replicas(&lab, "nginx:1", &[("node1", 2), ("node2", 1)]);
    run(&[&deploy.replace("nginx:1", "nginx:2")]);
    wait_for_replicas(&lab, "nginx:2", &[("node1", 2), ("node2", 1)]);
    let events = || lab.run("node1", &format!("cat {EVENT_LOG}"));
    wait_for_text("was removed on 0.2", events);

    // The stream never ends.
    let follow = format!("{setup}{}", shell_blocks(PAGE, "events")[0].trim_end());
    spawn(&lab, "node1", &follow, "/run/curl.log");
    wait_for_text("event: synced", || lab.run("node1", "cat /run/curl.log"));
}
