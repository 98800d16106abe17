//! `setup --docker-api daemon` changes Docker's configuration, so that containers on other networks use the cluster's DNS.

use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::wait_for;

const FILE: &str = "/etc/docker/daemon.json";
const USER_SETTINGS: &str = "{\n    \"debug\": false\n}";
const SETUP: &str = "setup --docker-api daemon";

#[arpanet_live::needs(docker)]
#[test]
fn containers_on_other_networks_resolve_services_after_setup() {
    let lab = TestLab::start_with_docker(2);
    let read = |host: &str| lab.run(host, &format!("cat {FILE}"));
    let write = |host: &str, text: &str| {
        lab.shell(
            host,
            &format!("mkdir -p /etc/docker && printf '%s\\n' '{text}' > {FILE}"),
        );
    };
    write("node1", USER_SETTINGS);
    let preview = lab.arpanet2("node1", &format!("{SETUP} --dry-run"));
    assert_contains(
        &preview,
        &[
            "would change /etc/docker/daemon.json",
            "\n+     \"live-restore\": true",
            "\n+     \"debug\": false,",
        ],
    );
    assert_eq!(read("node1"), USER_SETTINGS);
    let changes = lab.arpanet2("node1", SETUP);
    assert_contains(&changes, &["restart the docker engine"]);
    let changed = read("node1");
    let changes = lab.arpanet2("node1", SETUP);
    assert_contains(&changes, &["nothing to change"]);
    assert_eq!(read("node1"), changed);
    lab.stop_docker("node1");
    lab.start_docker("node1");
    let is_enabled = lab.docker("node1", "info -f {{.LiveRestoreEnabled}}");
    assert_eq!(is_enabled, "true");

    lab.create_cluster();
    lab.docker_run_web("node2", "w1", "web");
    let web = lab.wait_for_addresses("node1", "web", 1).remove(0);
    lab.docker("node1", "network create mine");
    lab.docker_run_idle("node1", "c1", "--network mine");
    for name in ["web.service.consul", "web"] {
        let resolve = || lab.try_docker("node1", &format!("exec c1 nslookup {name}"));
        wait_for(name, resolve, |response| response.out.contains(&web));
    }

    // An invalid file is not changed.
    write("node2", "{");
    lab.expect_error("node2", SETUP, 1, &["not valid JSON, at line"]);
    assert_eq!(read("node2"), "{");

    // Both `setup --undo` and `reset` restore the file.
    lab.arpanet2("node1", "setup --undo");
    assert_eq!(read("node1"), USER_SETTINGS);
    let changes = lab.arpanet2("node1", "setup --undo");
    assert_contains(&changes, &["nothing to change"]);
    write("node2", USER_SETTINGS);
    lab.stop_docker("node2");
    lab.start_docker("node2");
    lab.arpanet2("node2", "reset --yes");
    lab.arpanet2("node2", SETUP);
    assert_ne!(read("node2"), USER_SETTINGS);
    lab.arpanet2("node2", "reset --yes");
    assert_eq!(read("node2"), USER_SETTINGS);
    let files = lab.run("node2", "ls /etc/docker");
    assert!(!files.contains("arpanet"), "{files}");
}
