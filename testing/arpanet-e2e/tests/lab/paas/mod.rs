//! The programs of the crate `examples` and of the guides for PaaS authors, and the API's conformance to its OpenAPI document.

mod api_guide;
mod conformance;
mod customers;
mod engines;
mod everyday_calls;
mod rust_guide;
mod scenario;
mod schemathesis;
mod tiny_paas;
mod untrusted;

use std::path::{Path, PathBuf};

use crate::test_lab::{BINARY, DOCKER, TestLab};
use crate::waiting::wait_for;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The output of a host's background program.
const LOG: &str = "/run/paas.log";

/// Returns a program of the crate `examples`.
fn example(name: &str) -> String {
    let program = Path::new(BINARY).with_file_name(name);
    let program = program.to_str().unwrap();
    assert!(
        Path::new(program).exists(),
        "{program} is missing; .ci/tests builds it"
    );
    program.to_owned()
}

/// Returns the directory with the programs of the Python environment.
fn python_programs() -> PathBuf {
    let environment = std::env::var("ARPANET_PYTHON").expect("ARPANET_PYTHON; see .ci/python");
    Path::new(&environment).join("bin")
}

/// Returns the shell blocks of a page that have this word after their language.
fn shell_blocks<'a>(page: &'a str, marker: &str) -> Vec<&'a str> {
    let opening = format!("sh {marker}\n");
    let blocks = page.split("```").skip(1).step_by(2);
    let blocks: Vec<_> = blocks.filter_map(|it| it.strip_prefix(&opening)).collect();
    assert!(!blocks.is_empty(), "no block has the marker {marker}");
    blocks
}

/// Creates images from BusyBox on the first host. SIGTERM ends their servers at once, without finishing a request.
///
/// The page of `nginx:1` and `nginx:2` has the version, and `cgi-bin/slow` sends it after 4 s. `postgres:17` logs each start in its volume.
fn create_web_images(lab: &TestLab) {
    let web = |version: u8| {
        format!(
            r"echo starting v{version}; cd /tmp; echo v{version} >index.html; mkdir cgi-bin
            printf '#!/bin/sh\nsleep 4; echo Content-Type: text/plain; echo; echo v{version}' >cgi-bin/slow; chmod +x cgi-bin/slow; httpd -f"
        )
    };
    for (name, script) in [
        ("nginx:1", web(1)),
        ("nginx:2", web(2)),
        (
            "nginx:broken",
            "echo no DATABASE_URL; exit 1; true".to_owned(),
        ),
        (
            "postgres:17",
            "cd /var/lib/postgresql/data; echo started >>starts; httpd -f -p 5432".to_owned(),
        ),
    ] {
        let script = format!("trap exit TERM; {script} & wait");
        lab.run_args(
            "node1",
            &[
                DOCKER,
                "create",
                "--name",
                "base",
                "arpanet2-lab",
                "sh",
                "-c",
                &script,
            ],
        );
        lab.docker("node1", &format!("commit base {name}"));
        lab.docker("node1", "rm base");
    }
}

/// Starts a shell command in the background. It ends with its host.
fn spawn(lab: &TestLab, host: &str, command: &str, log: &str) {
    // The log is empty when this returns. Without `exec`, a shell function would keep the test's pipes open.
    let script = format!(": >{log}; (exec >{log} 2>&1 </dev/null; {command}) &");
    lab.shell(host, &script);
}

/// Starts a program that embeds a node, and waits until it has printed this text.
#[track_caller]
fn start_node(lab: &TestLab, host: &str, secret: &str, command: &str, ready: &str) {
    spawn(lab, host, &format!("JOIN_SECRET={secret} {command}"), LOG);
    wait_for(command, || read_log(lab, host), |log| log.contains(ready));
}

fn read_log(lab: &TestLab, host: &str) -> String {
    lab.try_run(host, &format!("cat {LOG}")).out
}
