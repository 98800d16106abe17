//! The overlay adapts to a path that silently drops large packets.

use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for_success, wait_for_text};

#[arpanet_live::needs(docker)]
#[test]
fn adapts_to_a_smaller_path_mtu_without_icmp() {
    let lab = TestLab::start_with_docker(2);
    let hosts = ["node1", "node2"];
    let black_hole = "INPUT -i eth0 -p udp -m length --length 1451:65535 -j DROP";
    for host in hosts {
        // With segmentation offload, the filter would see whole batches.
        lab.run(host, "ethtool -K eth0 tx off");
        lab.run(host, &format!("iptables -A {black_hole}"));
    }
    lab.create_cluster();
    lab.docker_run_web("node1", "client", "client");
    lab.docker_run_web("node2", "w1", "web");
    let findings = |host| lab.try_arpanet2(host, "doctor").out;
    for host in hosts {
        wait_for_text("reduced to 1376 bytes", || findings(host));
    }
    wait_for_success(|| {
        lab.try_docker(
            "node1",
            "exec client timeout 10 wget -qO /dev/null http://web/busybox",
        )
    });
    wait_for_success(|| lab.try_docker("node1", "exec client ping -c1 -W1 -s 1390 web"));
    assert_contains(
        &lab.arpanet2("node1", "why client web"),
        &["MTU reduced to 1376"],
    );

    for host in hosts {
        lab.run(host, &format!("iptables -D {black_hole}"));
    }
    wait_for_text("ok   mtu", || findings("node1"));

    // This filter spares the agent's probes, which come from 10.254.0.1.
    lab.run(
        "node2",
        "iptables -A INPUT -s 10.255.0.1 -m length --length 1400:65535 -j DROP",
    );
    assert_contains(
        &lab.try_arpanet2("node1", "why 0.1 0.2").out,
        &["full-size packets are lost"],
    );
}
