//! The integration tests of docker-py have the same results through the overlay API as on an engine's own socket.

use std::collections::BTreeSet;
use std::thread;

use crate::test_lab::TestLab;

#[test]
#[ignore = "needs the sources of docker-py, and takes six minutes: just docker-py"]
fn results_are_the_same_through_the_overlay() {
    let sources = std::env::var("ARPANET_DOCKER_PY").expect("the directory of docker-py");
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    let passed_tests = |engine: &str| -> BTreeSet<String> {
        lab.docker(
            "node1",
            &format!("-H {engine} tag arpanet2-lab alpine:3.10"),
        );
        lab.docker("node1", &format!("-H {engine} tag arpanet2-lab busybox"));
        lab.docker("node1", &format!("-H {engine} tag arpanet2-lab alpine"));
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
    };
    let [direct, overlay] = thread::scope(|threads| {
        let runs = ["unix:///run/docker.sock", "tcp://10.254.0.2:2375"]
            .map(|engine| threads.spawn(|| passed_tests(engine)));
        runs.map(|run| run.join().unwrap())
    });
    assert!(direct.len() > 300, "only {} tests pass", direct.len());
    assert_eq!(&direct ^ &overlay, BTreeSet::new());
}
