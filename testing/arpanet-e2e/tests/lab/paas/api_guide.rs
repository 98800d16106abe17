//! The commands and programs of docs/guides/use-the-api.md.

use std::path::Path;

use super::{REPOSITORY, create_web_images, python_programs, scenario, shell_blocks, spawn};
use crate::endpoint_clients::https::import_caddy;
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{TIMEOUT, wait_for_text, wait_for_within};

const PAGE: &str = include_str!("../../../../../docs/guides/use-the-api.md");
/// Runs a container on a chosen node, and removes it.
const ONE_CONTAINER: &str = r#"
agent --json '{"name": "shop"}' http://agent/v1/networks
agent --json '{"name": "web1", "image": "nginx:1", "nets": ["shop"], "service": {"name": "web", "port": 80}}' \
    http://agent/v1/nodes/0.2/containers
agent http://agent/v1/cluster/containers
agent -X DELETE http://agent/v1/nodes/0.2/containers/web1
"#;
const EVENT_LOG: &str = "/run/events.log";

/// Returns the first lines of each script. They change to a directory, and define the page's function `agent`.
fn setup_script(directory: &Path) -> String {
    format!(
        "set -e; cd {}; PATH={}:$PATH\n{}",
        directory.display(),
        python_programs().display(),
        shell_blocks(PAGE, "setup")[0],
    )
}

#[arpanet_live::needs(docker, python, conda)]
#[test]
fn curl_and_python_deploy_without_a_failed_request() {
    let lab = scenario::start_cluster();
    import_caddy(&lab);
    let directory = tempfile::tempdir().unwrap();
    let setup = setup_script(directory.path());
    let run = |blocks: &[&str]| lab.shell("node1", &format!("{setup}{}", blocks.concat()));

    let output = run(&shell_blocks(PAGE, "curl"));
    let expected = [
        "\"arpanet2-client-",
        "\"zone\":\"a\"",
        "\"result\":0",
        "\"removed\":[\"blog-web-1\",\"blog-web-2\",\"blog-web-3\"]",
        "\"millicpus\"",
        "\"removed\":[\"acme-web-1\"]",
    ];
    assert_contains(&output, &expected);
    assert_contains(&run(&[ONE_CONTAINER]), &["\"name\":\"web1\""]);
    let containers = || lab.docker("node2", "ps -aq");
    wait_for_within(
        "the end of the proxy",
        TIMEOUT * 3,
        containers,
        String::is_empty,
    );

    let misspelt = r#"agent --json '{"spec": {"replica": 2}}' http://agent/v1/deployments || true"#;
    assert_contains(
        &run(&[misspelt]),
        &[
            "the request is invalid: spec.replica: unknown field",
            "`open_to`",
        ],
    );

    run(&[&format!("cp {REPOSITORY}/examples/python/*.py .")]);
    run(&shell_blocks(PAGE, "generate"));
    spawn(
        &lab,
        "node1",
        &format!("{setup}python events.py"),
        EVENT_LOG,
    );
    scenario::run(&lab, &format!("{setup}python deploy.py"));
    let events = || lab.run("node1", &format!("cat {EVENT_LOG}"));
    wait_for_text("was removed on 0.2", events);

    // The stream never ends.
    let follow = format!("{setup}{}", shell_blocks(PAGE, "events")[0].trim_end());
    spawn(&lab, "node1", &follow, "/run/curl.log");
    wait_for_text("event: synced", || lab.run("node1", "cat /run/curl.log"));
}

#[arpanet_live::needs(docker, python, typescript)]
#[test]
fn generated_clients_report_a_failed_deploy() {
    let (lab, directory) = (TestLab::start_with_docker(1), tempfile::tempdir().unwrap());
    create_web_images(&lab);
    lab.create_cluster();
    wait_for_text("node1", || {
        lab.try_docker("node1", "--context arpanet2 info").out
    });
    let setup = setup_script(directory.path());
    // The hosts reach no registry.
    let packages = format!(
        "ln -sfn {} node_modules",
        std::env::var("ARPANET_TYPESCRIPT").unwrap()
    );
    let typescript = shell_blocks(PAGE, "typescript")[0].replace("npm ci", &packages);
    let copy =
        format!("cp {REPOSITORY}/examples/python/*.py {REPOSITORY}/examples/typescript/*.*s* .");
    let python = shell_blocks(PAGE, "generate")[0];
    lab.shell("node1", &format!("{setup}{copy}\n{python}{typescript}"));

    for program in ["python generated.py", "node deploy.js"] {
        let deploy = |image: &str| {
            lab.try_run_args("node1", &["sh", "-c", &format!("{setup}{program} {image}")])
        };
        assert_eq!(deploy("nginx:1").out, "1 running");
        let failed = deploy("nginx:broken");
        assert_eq!(failed.code, Some(1));
        assert_contains(
            &failed.err,
            &["status 422: ", "was rolled back", "no DATABASE_URL"],
        );
    }
}
