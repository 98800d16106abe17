//! The integration tests of docker-py have the same results through the cluster endpoint as on one engine.

use std::thread;

use super::{ENDPOINT, start_cluster};
use crate::clients::docker_py::passed_tests;
use crate::test_lab::TestLab;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/compatibility.md");
const MAX_DIFFERENCES: usize = 15;

#[test]
#[ignore = "needs the sources of docker-py, and takes ten minutes: just docker-py"]
fn only_the_documented_results_differ() {
    let (engine, endpoint) = thread::scope(|threads| {
        let engine = threads.spawn(|| {
            let lab = TestLab::start_with_current_docker(1);
            passed_tests(&lab, "unix:///run/docker.sock")
        });
        let endpoint = passed_tests(&start_cluster(), ENDPOINT);
        (engine.join().unwrap(), endpoint)
    });
    assert!(engine.len() > 300, "only {} tests pass", engine.len());
    // The page names each test as `CLASS::FUNCTION`.
    let differences = engine.difference(&endpoint);
    let mut differences: Vec<&str> = differences
        .map(|test| test.split_once("::").unwrap().1)
        .collect();
    let page = std::fs::read_to_string(PAGE).unwrap();
    let mut documented: Vec<&str> = page
        .split('`')
        .filter(|code| code.contains("::test_"))
        .collect();
    differences.sort_unstable();
    documented.sort_unstable();
    assert_eq!(differences, documented);
    assert!(differences.len() <= MAX_DIFFERENCES, "{differences:?}");
}
