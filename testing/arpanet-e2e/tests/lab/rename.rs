//! `docker rename` of running containers.

use crate::test_lab::TestLab;
use crate::waiting::{wait_for_success, wait_for_text};

#[arpanet_live::needs(docker)]
#[test]
fn renamed_containers_keep_their_networks() {
    let lab = TestLab::start_with_docker(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", "server 0.2 Apples 0.1 192.168.8.120");
    for (network, subnet) in [("front", "10.3.0.0/16"), ("back", "10.4.0.0/16")] {
        lab.create_docker_network("node1", network, subnet);
        lab.docker_run_idle("node2", network, &format!("--network {network}"));
    }
    let ping = |host, from: &str, to: &str| {
        let line = format!("exec {from} ping -c1 -W1 {to}");
        wait_for_success(|| lab.try_docker(host, &line));
    };
    let connect_back = |name: &str| {
        ping("node2", "front", name);
        lab.docker("node1", &format!("network connect back {name}"));
        ping("node2", "back", name);
        ping("node1", name, "front");
        lab.docker("node1", &format!("network disconnect back {name}"));
    };
    lab.docker_run_idle("node1", "old", "--network front");
    ping("node2", "front", "old");
    // These change if the link is replaced, or is down for a moment.
    let interface = |name| {
        let files = "/sys/class/net/eth0/ifindex /sys/class/net/eth0/carrier_changes";
        lab.docker("node1", &format!("exec {name} cat {files}"))
    };
    let original = interface("old");
    lab.docker("node1", "rename old renamed");
    connect_back("renamed");
    assert_eq!(interface("renamed"), original);
    lab.docker("node1", "restart -t 0 renamed");
    ping("node2", "front", "renamed");
    let restarted = interface("renamed");
    lab.kill_agent("node1");
    lab.docker("node1", "rename renamed old");
    lab.arpanet2("node1", "start");
    connect_back("old");
    assert_eq!(interface("old"), restarted);
    lab.docker("node1", "rename old previous");
    lab.docker_run_idle("node1", "old", "--network front");
    connect_back("old");
    connect_back("previous");

    // This name is not a valid host name.
    lab.arpanet2(
        "node1",
        "run --name my_app --net 10.3.0.0/16 --image arpanet2-lab sleep 600",
    );
    lab.docker("node1", "rename my_app app");
    wait_for_text("\napp ", || lab.arpanet2("node1", "ps"));
    ping("node1", "app", "front");

    // A container with labels keeps its address against a later one that waits for it.
    let label = "-l arpanet.ip=10.3.9.9/16";
    lab.docker_run_idle("node1", "db", label);
    ping("node2", "front", "10.3.9.9");
    lab.docker_run_idle("node2", "standby", label);
    for (from, to) in [("db", "main"), ("main", "db")] {
        let warning = |name| format!("lost its address to {name} on node 0.1");
        wait_for_text(&warning(from), || lab.arpanet2("node2", "ps"));
        lab.docker("node1", &format!("rename {from} {to}"));
        wait_for_text(&warning(to), || lab.arpanet2("node2", "ps"));
        ping("node1", to, "front");
    }
    let log = lab.log("node1");
    assert!(!log.contains("address-lost"), "{log}");
}
