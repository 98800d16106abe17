//! The integration tests of docker-py have the same results through the overlay API as on an engine's own socket.

use std::collections::BTreeSet;
use std::thread;

use crate::test_lab::TestLab;

/// Runs the tests on `node1` with this `DOCKER_HOST`, prints their output, and returns the names of those that pass.
pub(crate) fn passed_tests(lab: &TestLab, engine: &str) -> BTreeSet<String> {
    let sources = std::env::var("ARPANET_DOCKER_PY").expect("the directory of docker-py");
    for tag in ["alpine:3.10", "busybox", "alpine"] {
        lab.docker("node1", &format!("-H {engine} tag arpanet2-lab {tag}"));
    }
    // conftest.py would turn deprecation warnings of newer Python versions into errors.
    let pytest = "/usr/bin/python3 -m pytest -q -rA --tb=line --timeout 40 -p no:cacheprovider --noconftest tests/integration";
    let output = lab.shell(
        "node1",
        &format!("HOME=$(mktemp -dp /run) && cd && cp -r {sources}/. . && DOCKER_HOST={engine} {pytest}; true"),
    );
    eprintln!("{engine}:\n{output}");
    let passed = output
        .lines()
        .filter_map(|line| line.strip_prefix("PASSED tests/integration/"));
    passed.map(str::to_owned).collect()
}

#[test]
#[ignore = "needs the sources of docker-py, and takes six minutes: just docker-py"]
fn results_are_the_same_through_the_overlay() {
    let lab = &TestLab::start_with_docker(2);
    lab.create_cluster();
    let [direct, overlay] = thread::scope(|threads| {
        let runs = ["unix:///run/docker.sock", "tcp://10.254.0.2:2375"]
            .map(|engine| threads.spawn(move || passed_tests(lab, engine)));
        runs.map(|run| run.join().unwrap())
    });
    assert!(direct.len() > 300, "only {} tests pass", direct.len());
    assert_eq!(&direct ^ &overlay, BTreeSet::new());
}
