//! Containers that `arpanet2 run` starts on Docker engines, and problems with the engine.

mod engine_files;
mod engines;
mod settings;

use crate::test_lab::TestLab;

const RUN_WEB: &str = "run --image arpanet2-lab --net 10.1.0.0/16 --service web --port 80 --name w1 -- httpd -f -p 80 -h /bin";

#[arpanet_live::needs(docker)]
#[test]
fn containers_reach_each_other_after_restarts_of_agent_and_engine() {
    let lab = TestLab::start_with_docker(3);
    lab.create_cluster();
    assert_eq!(lab.status("node3")["stack"]["runtime"], "docker");
    lab.arpanet2("node3", RUN_WEB);
    let run_client = "run --image arpanet2-lab --net 10.1.0.0/16 --name c1 -- sleep 600";
    lab.arpanet2("node2", run_client);
    assert_eq!(lab.resolve("node2", "web").len(), 1);
    let fetch = "exec c1 -- wget -qO /dev/null http://web.service.consul/busybox";
    lab.arpanet2("node2", fetch);

    lab.restart_agent("node3");
    assert_eq!(lab.resolve("node2", "web").len(), 1);
    lab.arpanet2("node2", fetch);

    // The containers end with their engine.
    lab.stop_docker("node3");
    lab.wait_for_addresses("node2", "web", 0);
    lab.start_docker("node3");
    lab.docker("node3", "start w1");
    lab.wait_for_addresses("node2", "web", 1);
    lab.arpanet2("node2", fetch);

    for host in ["node1", "node2", "node3"] {
        lab.arpanet2(host, "reset --yes");
        assert_eq!(lab.docker(host, "ps -aq"), "", "{host}");
        lab.assert_no_state(host);
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn reports_a_stopped_engine_and_works_without_it() {
    let lab = TestLab::start_with_docker(1);
    lab.stop_docker("node1");
    lab.expect_error(
        "node1",
        "boot 0.1 Apples --runtime docker",
        1,
        &["docker engine at /var/run/docker.sock", "--runtime process"],
    );
    lab.assert_no_state("node1");
    lab.arpanet2("node1", "boot 0.1 Apples --runtime process");
    assert_eq!(lab.status("node1")["stack"]["runtime"], "process");
}

#[arpanet_live::needs(docker)]
#[test]
fn doctor_checks_the_engine() {
    let lab = TestLab::start_with_docker(1);
    let healthy = ["the engine is ", "layers are stored by ", "port 53 is free"];
    lab.expect_findings("node1", 0, &healthy);
    lab.docker("node1", "network create --subnet 10.254.7.0/24 clash");
    let conflict = "FAIL networks: the Docker network clash, 10.254.7.0/24, overlaps the system subnet 10.254.0.0/16";
    lab.expect_findings("node1", 1, &[conflict]);
    lab.docker("node1", "network rm clash");
    lab.kill_docker("node1");
    lab.expect_findings("node1", 1, &["FAIL docker: "]);
}
