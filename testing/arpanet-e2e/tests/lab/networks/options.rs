//! The options of `docker network create`.

use super::{CREATE, expect_docker_error, inspect, wait_for_ping};
use crate::test_lab::TestLab;
use crate::waiting::wait_for_eq;

#[arpanet_live::needs(docker)]
#[test]
fn options_work_on_all_hosts_or_are_refused() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    for (options, reason) in [
        ("-o com.docker.network.driver.mtu=1200", "derives its MTU"),
        (
            "-o com.docker.network.bridge.enable_icc=false",
            "always reach each other",
        ),
        ("-o com.docker.network.bridge.name=br0", "no bridge"),
        ("-o colour=red", "no such option"),
        ("--ipam-opt a=b", "IPAM option a"),
        ("--ipv6", "IPv6"),
        ("--subnet 10.1.0.0/24 --subnet 10.2.0.0/24", "exactly one"),
        (
            "--subnet 10.1.0.0/24 --ip-range 10.1.0.0/31",
            "no address for a container",
        ),
    ] {
        expect_docker_error(&lab, "node1", &format!("{CREATE} {options} bad"), &[reason]);
    }

    let addresses = "--subnet 10.1.0.0/24 --ip-range 10.1.0.128/30 --gateway 10.1.0.128 --aux-address printer=10.1.0.129";
    lab.docker(
        "node1",
        &format!("{CREATE} {addresses} --attachable --label a=b -o encrypted shop"),
    );
    for field in ["json .IPAM.Config", "json .Labels", ".Attachable"] {
        wait_for_eq(inspect(&lab, "node1", "shop", field), || {
            inspect(&lab, "node2", "shop", field)
        });
    }
    lab.restart_agent("node2");
    let mut ips = ["node2", "node1"].map(|host| {
        lab.docker_run_idle(host, "app", "--network shop");
        lab.container_ip(host, "app", "shop")
    });
    ips.sort();
    assert_eq!(ips, ["10.1.0.130", "10.1.0.131"]);
    let run = |options| format!("run --rm --network shop {options}arpanet2-lab true");
    expect_docker_error(
        &lab,
        "node2",
        &run(""),
        &["all addresses in the range 10.1.0.128/30"],
    );
    expect_docker_error(&lab, "node2", &run("--ip 10.1.0.129 "), &["aux-address"]);
    expect_docker_error(&lab, "node2", &run("--ip 10.1.0.128 "), &["gateway"]);
    lab.docker_run_idle("node2", "db", "--network shop --ip 10.1.0.5");
    wait_for_ping(&lab, "node1", "app", "db");
}
