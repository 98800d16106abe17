//! Python's Testcontainers.

use super::{ENDPOINT, HOSTS, start_cluster};
use crate::waiting::wait_for_eq;

#[arpanet_live::needs(docker, current-docker, python)]
#[test]
fn starts_reaches_and_removes_containers() {
    let python = std::env::var("ARPANET_PYTHON").expect("ARPANET_PYTHON; see .ci/python");
    let lab = start_cluster();
    // The image of Ryuk, which removes the containers of crashed tests, is only in a registry.
    let output = lab.run_args(
        "node2",
        &[
            "timeout",
            "240",
            "env",
            &format!("DOCKER_HOST={ENDPOINT}"),
            "TESTCONTAINERS_RYUK_DISABLED=true",
            // These are the defaults on a host. The machine with the lab can itself be a container.
            "TESTCONTAINERS_CONNECTION_MODE=docker_host",
            "TESTCONTAINERS_HOST_OVERRIDE=localhost",
            &format!("{python}/bin/python"),
            "-c",
            include_str!("use_testcontainers.py"),
        ],
    );
    assert_eq!(output, "3 servers on 3 nodes");
    for host in HOSTS {
        assert_eq!(lab.docker(host, "ps -aq"), "", "{host}");
        wait_for_eq("", || {
            lab.docker(host, "network ls -q --filter driver=arpanet")
        });
    }
}
