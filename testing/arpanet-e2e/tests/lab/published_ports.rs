//! Ports that Docker publishes are reachable over the overlay, without a way back into it.

use std::net::UdpSocket;

use crate::test_lab::TestLab;
use crate::waiting::{TIMEOUT, wait_for_success};

#[arpanet_live::needs(docker)]
#[test]
fn hosts_reach_published_ports_at_the_addresses_of_a_node() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    let server = "arpanet2-lab httpd -f -p 80 -h /bin";
    lab.docker(
        "node1",
        &format!("-H tcp://10.254.0.2:2375 run -d --name plain -p 8085:80 {server}"),
    );
    lab.docker(
        "node2",
        &format!("run -d --name web --network shop -p 8086:80 {server}"),
    );
    let fetch =
        |address: &str| format!("timeout 3 busybox wget -qO /dev/null http://{address}/busybox");
    // Without and with a strict reverse path filter.
    for filter in [0, 1] {
        lab.run(
            "node2",
            &format!("sysctl -w net.ipv4.conf.all.rp_filter={filter}"),
        );
        for host in ["node1", "node2"] {
            for address in [
                "10.255.0.2:8085",
                "10.254.0.2:8085",
                "10.255.0.2:8086",
                "10.254.0.2:8086",
            ] {
                wait_for_success(|| lab.try_run(host, &fetch(address)));
            }
        }
        lab.restart_agent("node2");
    }

    lab.docker("node1", &format!("run -d -p 8087:80 {server}"));
    wait_for_success(|| lab.try_run("node2", &fetch("10.254.0.1:8087")));
    for container in ["plain", "web"] {
        for address in ["10.255.0.1:8087", "10.254.0.1:8087"] {
            let fetched = lab.try_docker("node2", &format!("exec {container} {}", fetch(address)));
            assert!(!fetched.is_success(), "{container} reaches {address}");
        }
    }
}

/// A program that replies, such as docker-proxy, would relay the container's data into the overlay.
#[arpanet_live::needs(docker)]
#[test]
fn the_host_drops_system_addresses_that_a_container_forges() {
    let lab = TestLab::start_with_docker(1);
    lab.create_cluster();
    lab.run("node1", "sysctl -w net.ipv4.conf.all.rp_filter=2");
    lab.docker_run_idle("node1", "evil", "--cap-add NET_ADMIN");
    lab.docker("node1", "exec evil ip address add 10.253.0.2/32 dev eth0");
    let server = lab
        .namespace("node1")
        .run(|| UdpSocket::bind("0.0.0.0:8085"))
        .unwrap()
        .unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let container = lab.container_namespace("node1", "evil");
    // The first packet also resolves the gateway's MAC address.
    for (source, arrives) in [
        ("172.17.0.2:1", true),
        ("10.253.0.2:53", false),
        ("172.17.0.2:2", true),
    ] {
        container
            .run(|| UdpSocket::bind(source)?.send_to(b"x", "172.17.0.1:8085"))
            .unwrap()
            .unwrap();
        if arrives {
            assert_eq!(server.recv_from(&mut [0]).unwrap().1.to_string(), source);
        }
    }
}
