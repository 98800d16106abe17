//! Consul in a Docker container that uses the router's network.

use std::path::Path;

use crate::consul::{consul_pid, wait_for_new_process, wait_for_value};
use crate::consul_access::{
    TOKEN, check_https_port, create_certificates, tls_settings, write_token,
};
use crate::consul_keys::wait_for_members;
use crate::container_dns::{occupy_bridge_port, wait_for_bridge_warning};
use crate::test_lab::{BINARY, DOCKER, SEED, TestLab, consul_program};
use crate::waiting::wait_for;

/// An image with Debian's Consul, the libraries that it needs, and a shell, like Consul's own image.
pub(crate) const IMAGE: &str = "arpanet2-test-consul";
const CONTAINER: &str = "arpanet2-consul";

pub(crate) fn import_image(lab: &TestLab, host: &str, program: &Path) {
    lab.shell(host, &import_script(program));
}

/// Returns a script that creates [`IMAGE`].
pub(crate) fn import_script(program: &Path) -> String {
    let program = program.display();
    format!(
        "set -e; tree=$(mktemp -d); mkdir $tree/bin $tree/tmp
        cp /bin/busybox {program} $tree/bin/; ln -s busybox $tree/bin/sh; ln -s busybox $tree/bin/sleep
        for library in $(ldd {program} | grep -o '/[^ ]*'); do
            mkdir -p $tree$(dirname $library); cp $library $tree$library
        done
        tar -C $tree -c . | {DOCKER} import - {IMAGE}; rm -r $tree"
    )
}

fn configure_image(lab: &TestLab, host: &str, image: &str) {
    let settings = format!("discovery = \"consul\"\nconsul_image = \"{image}\"");
    lab.add_settings(host, &settings);
}

fn inspect(lab: &TestLab, field: &str) -> String {
    lab.docker("node1", &format!("inspect -f {{{{{field}}}}} {CONTAINER}"))
}

/// Checks that `arpanet2` has left no files, containers and volumes.
fn assert_clean(lab: &TestLab, host: &str) {
    for list in ["ps -aq", "volume ls -q"] {
        assert_eq!(lab.docker(host, list), "", "{host}: {list}");
    }
    lab.assert_no_state(host);
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn restarts_with_container_engine_and_agent() {
    let lab = TestLab::start_with_docker(2);
    let program = consul_program();
    for host in ["node1", "node2"] {
        import_image(&lab, host, &program);
        configure_image(&lab, host, IMAGE);
    }
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", &format!("client 0.2 Apples 0.1 {SEED}"));
    assert_eq!(lab.status("node2")["stack"]["discovery"], "consul");
    lab.arpanet2("node2", "kv put paas/web one");
    lab.arpanet2("node2", "register web --port 80");
    let wait_for_data = || {
        wait_for_value(&lab, "node1", "paas/web", "one");
        assert_eq!(lab.wait_for_addresses("node1", "web", 1), ["10.255.0.2"]);
    };
    wait_for_data();

    // Docker attaches the container to no network, and Consul has no capabilities.
    assert_eq!(inspect(&lab, ".HostConfig.NetworkMode"), "none");
    let links = lab.docker("node1", &format!("exec {CONTAINER} busybox ip -o link"));
    assert_eq!(links.lines().count(), 1, "{links}");
    let processes = lab.docker("node1", &format!("exec {CONTAINER} busybox ps"));
    assert!(processes.contains("consul agent"), "{processes}");
    let pid = consul_pid(&lab, "node1");
    let capabilities = lab.run("node1", &format!("grep CapEff /proc/{pid}/status"));
    assert!(capabilities.ends_with("0000000000000000"), "{capabilities}");
    wait_for_members(&lab, "node1", 2);

    lab.arpanet2(
        "node1",
        "run --image arpanet2-lab --net 10.1.0.0/16 --name app -- sleep 600",
    );
    for ip in ["10.253.0.1", "10.253.0.2", "127.0.0.1"] {
        let fetch = format!("exec app -- wget -qO - http://{ip}:8500/v1/status/leader");
        let fetched = lab.try_arpanet2("node1", &fetch);
        assert_eq!(fetched.code, Some(1), "{ip}: {fetched:?}");
    }

    let faults: [&dyn Fn(i64); 3] = [
        &|pid| drop(lab.run("node1", &format!("kill -9 {pid}"))),
        &|_| drop(lab.docker("node1", &format!("kill {CONTAINER}"))),
        &|_| {
            lab.stop_docker("node1");
            lab.start_docker("node1");
        },
    ];
    for fault in faults {
        let pid = consul_pid(&lab, "node1");
        fault(pid);
        wait_for_new_process(&lab, "node1", pid);
        wait_for_data();
        assert_eq!(inspect(&lab, ".State.Running"), "true");
    }

    // A new agent continues to use the running container.
    let pid = consul_pid(&lab, "node2");
    lab.restart_agent("node2");
    assert_eq!(consul_pid(&lab, "node2"), pid);
    wait_for_data();

    // `stop` ends Consul and keeps its data. `reset` removes everything.
    // With this record in its volume, Consul 1.15 and later would not start.
    let last_seen = "/var/lib/arpanet2/consul/data/server_metadata.json";
    lab.docker(
        "node1",
        &format!("exec {CONTAINER} busybox ln -sf /damaged {last_seen}"),
    );
    lab.arpanet2("node1", "stop");
    assert_eq!(inspect(&lab, ".State.Running"), "false");
    lab.arpanet2("node1", "start");
    wait_for_data();
    lab.docker(
        "node1",
        &format!("exec {CONTAINER} busybox test ! -L {last_seen}"),
    );
    for host in ["node2", "node1"] {
        lab.arpanet2(host, "reset --yes");
        assert_clean(&lab, host);
    }
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn uses_tokens_certificates_and_key_rotation() {
    let lab = TestLab::start_with_docker(3);
    let program = consul_program();
    let directory = tempfile::tempdir().unwrap();
    create_certificates(directory.path());
    for (host, role) in [
        ("node1", "server"),
        ("node2", "server"),
        ("node3", "client"),
    ] {
        import_image(&lab, host, &program);
        configure_image(&lab, host, IMAGE);
        lab.add_settings(host, &tls_settings(directory.path(), role));
        lab.add_settings(host, "consul_token_file = \"/etc/arpanet2/consul.token\"");
        write_token(&lab, host, TOKEN);
    }
    // Consul's container also starts if the DNS port of Docker's bridge is in use.
    let mut other_server = occupy_bridge_port(&lab);
    lab.create_cluster();
    wait_for_bridge_warning(&lab);
    other_server.kill().unwrap();
    other_server.wait().unwrap();

    lab.arpanet2("node3", "kv put paas/web one");
    lab.arpanet2("node3", "register web --port 80");
    assert_eq!(lab.wait_for_addresses("node2", "web", 1), ["10.255.0.14"]);
    let anonymous = format!("{BINARY} fetch http://127.0.0.1:8500/v1/kv/paas/web");
    let anonymous = lab.try_run("node2", &anonymous);
    assert!(
        anonymous.out.ends_with("Permission denied"),
        "{anonymous:?}"
    );
    check_https_port(&lab, "node2");

    // The new gossip key is also used after a restart.
    let keys = || lab.try_arpanet2("node1", "consul -- keyring -list").out;
    let previous = keys();
    assert!(previous.contains("[3/3]"), "{previous}");
    lab.arpanet2("node1", "rekey");
    wait_for("a new key", keys, |keys| {
        *keys != previous && keys.matches("[3/3]").count() == 1
    });
    let pid = consul_pid(&lab, "node2");
    lab.docker("node2", &format!("kill {CONTAINER}"));
    wait_for_new_process(&lab, "node2", pid);
    wait_for_members(&lab, "node1", 3);
    wait_for_value(&lab, "node2", "paas/web", "one");
}

#[arpanet_live::needs(docker)]
#[test]
fn reports_a_missing_image() {
    let lab = TestLab::start_with_docker(1);
    configure_image(&lab, "node1", "registry.invalid/consul:1");
    lab.expect_error(
        "node1",
        "boot 0.1 Apples",
        1,
        &[
            "could not pull the image of Consul",
            "its registry is out of reach",
            "or install consul on this host",
        ],
    );
    assert_clean(&lab, "node1");
    let boot = "boot --runtime process 0.1 Apples";
    lab.expect_error("node1", boot, 2, &["needs a docker engine"]);
}
