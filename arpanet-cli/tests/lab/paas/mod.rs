//! The programs of the crate `examples` and of the guides for PaaS authors, and the API's conformance to its OpenAPI document.

mod api_guide;
mod rust_guide;
mod schemathesis;
mod tiny_paas;

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::test_lab::{BINARY, DOCKER, TestLab};
use crate::waiting::{wait_for, wait_for_within};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The output of a host's background program.
const LOG: &str = "/run/paas.log";
/// The time limit for a deployment with several steps.
const DEPLOYMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a program of the crate `examples`.
fn example(name: &str) -> String {
    let program = Path::new(BINARY).with_file_name(name);
    let program = program.to_str().unwrap();
    assert!(
        Path::new(program).exists(),
        "{program} is missing; run .ci/tests, or `cargo build -p examples` first"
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

/// Creates the images `nginx:1` and `nginx:2` on all hosts, from BusyBox. Their page has the version, and SIGTERM ends them.
fn create_web_images(lab: &TestLab) {
    let script = format!(
        r#"set -e; for version in 1 2; do
            {DOCKER} create --name base arpanet2-lab sh -c "trap exit TERM; echo v$version > /tmp/index.html; httpd -f -p 80 -h /tmp & wait"
            {DOCKER} commit base nginx:$version
            {DOCKER} rm base
        done"#
    );
    for host in lab.hosts.status().unwrap() {
        lab.shell(&host.name, &script);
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

/// Waits until the engines of these hosts have these numbers of web servers, all running this image, and DNS has all of them.
#[track_caller]
fn wait_for_replicas(lab: &TestLab, image: &str, expected: &[(&str, usize)]) {
    let total: usize = expected.iter().map(|(_, count)| count).sum();
    let wanted = expected.iter();
    let wanted: Vec<_> = wanted
        .map(|(_, count)| vec![format!("{image}/running"); *count])
        .collect();
    let web_servers = |host: &str| -> Vec<String> {
        let containers = lab.docker(host, "ps -a --format {{.Image}}/{{.State}}");
        let containers = containers.lines().filter(|line| line.starts_with("nginx"));
        containers.map(str::to_owned).collect()
    };
    let observe = || {
        let hosts = || expected.iter().map(|(host, _)| *host);
        let containers: Vec<_> = hosts().map(web_servers).collect();
        let addresses = lab.resolve(expected[0].0, "web").len();
        let logs: Vec<_> = hosts().map(|host| read_log(lab, host)).collect();
        (containers, addresses, logs)
    };
    wait_for_within(
        &format!("{image} on {expected:?}"),
        DEPLOYMENT_TIMEOUT,
        observe,
        |(containers, addresses, _)| *containers == wanted && *addresses == total,
    );
}
