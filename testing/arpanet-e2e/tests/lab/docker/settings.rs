//! The network settings of Docker's `daemon.json` work for containers of the cluster, or `doctor` names them.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::json;

use crate::test_lab::{DOCKER, TestLab, assert_contains};
use crate::waiting::{wait_for_success, wait_for_text};

const HOST: &str = "node1";
const LABEL: &str = "--label arpanet.net=10.4.0.0/16";
const HOST_SERVER: &str = "172.30.0.2";
const DOCKER_SERVER: &str = "172.30.0.53";

/// Responds to all queries with the socket's own address, until `is_done` is set.
fn serve_dns(socket: &UdpSocket, ip: Ipv4Addr, is_done: &AtomicBool) {
    socket
        .set_read_timeout(Some(Duration::from_millis(50)))
        .unwrap();
    let mut query = [0; 512];
    while !is_done.load(Ordering::Relaxed) {
        let Ok((_, client)) = socket.recv_from(&mut query) else {
            continue;
        };
        let question_end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
        let header = [query[0], query[1], 0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
        let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4];
        let response = [&header, &query[12..question_end], &record, &ip.octets()].concat();
        socket.send_to(&response, client).unwrap();
    }
}

/// Runs a test while the host has two DNS servers. Its `resolv.conf` lists the first one.
fn with_dns_servers(lab: &TestLab, test: impl FnOnce() + Send) {
    lab.shell(
        HOST,
        &format!("echo nameserver {HOST_SERVER} > /etc/resolv.conf"),
    );
    let is_done = &AtomicBool::new(false);
    thread::scope(|threads| {
        for server in [HOST_SERVER, DOCKER_SERVER] {
            lab.run(HOST, &format!("ip addr add {server}/32 dev lo"));
            let socket = lab.namespace(HOST).run(|| UdpSocket::bind((server, 53)));
            let socket = socket.unwrap().unwrap();
            threads.spawn(move || serve_dns(&socket, server.parse().unwrap(), is_done));
        }
        let result = threads.spawn(test).join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[track_caller]
fn wait_for_answer(lab: &TestLab, container: &str, name: &str, address: &str) {
    let lookup = || lab.try_docker(HOST, &format!("exec {container} nslookup -type=a {name}"));
    wait_for_text(&format!("Address: {address}\n"), || lookup().out + "\n");
}

#[arpanet_live::needs(docker)]
#[test]
fn containers_use_the_dns_settings_of_the_engine() {
    let lab = TestLab::start_with_docker(1);
    with_dns_servers(&lab, || check_dns_settings(&lab));
}

fn check_dns_settings(lab: &TestLab) {
    lab.create_cluster();
    let settings = json!({"dns": [DOCKER_SERVER], "dns-search": ["corp"], "dns-opts": ["ndots:2"]});
    lab.configure_docker(HOST, &settings);
    lab.create_docker_network(HOST, "shop", "10.3.0.0/16");
    lab.docker_run_idle(HOST, "driver", "--network shop --ip 10.3.0.9");
    lab.docker_run_idle(HOST, "label", LABEL);
    let remote = "-H tcp://10.254.0.1:2375 run -d --name";
    lab.docker(
        HOST,
        &format!("{remote} api {LABEL} arpanet2-lab sleep 600"),
    );
    lab.docker(HOST, &format!("{remote} bridge arpanet2-lab sleep 600"));
    lab.arpanet2(
        HOST,
        "run --image arpanet2-lab --net 10.4.0.0/16 --name run -- sleep 600",
    );
    let resolv_conf =
        |name: &str| lab.docker(HOST, &format!("exec {name} grep -v ^# /etc/resolv.conf"));
    wait_for_text("169.254.1.1", || resolv_conf("label"));
    for name in ["driver", "label", "api", "bridge", "run"] {
        wait_for_answer(lab, name, "db.example.com", DOCKER_SERVER);
        assert_contains(&resolv_conf(name), &[" corp", "ndots:2"]);
    }
    // The search domain comes first, but its wildcard does not hide a container.
    wait_for_text("(10.3.0.9)", || {
        lab.try_docker(HOST, "exec driver ping -c1 -W1 driver").out
    });
    // The host keeps its own server.
    let lookup = "busybox nslookup -type=a db.example.com 10.253.0.1";
    wait_for_text(&format!("Address: {HOST_SERVER}"), || {
        lab.try_run(HOST, lookup).out
    });

    // `setup` replaces the servers by the agent, which continues to use them.
    lab.docker(HOST, "rm -f driver label api bridge run");
    lab.arpanet2(HOST, "setup --docker-api daemon");
    lab.stop_docker(HOST);
    lab.start_docker(HOST);
    lab.restart_agent(HOST);
    lab.docker_run_idle(HOST, "plain", "");
    assert_contains(&resolv_conf("plain"), &["172.17.0.1"]);
    wait_for_answer(lab, "plain", "db.example.com", DOCKER_SERVER);
}

#[arpanet_live::needs(docker)]
#[test]
fn a_mounted_resolv_conf_stays_unchanged() {
    let lab = TestLab::start_with_docker(1);
    lab.create_cluster();
    lab.shell(HOST, "echo nameserver 192.0.2.1 > /run/mine.conf");
    let options = format!("{LABEL} -v /run/mine.conf:/etc/resolv.conf:ro");
    lab.docker_run_idle(HOST, "first", &options);
    lab.wait_for_container_address(HOST, "first", "10.4.");
    lab.docker_run_idle(HOST, "second", LABEL);
    wait_for_text("169.254.1.1", || {
        lab.docker(HOST, "exec second cat /etc/resolv.conf")
    });
    assert_eq!(lab.run(HOST, "cat /run/mine.conf"), "nameserver 192.0.2.1");
}

#[arpanet_live::needs(docker, current-docker)]
#[test]
fn the_gateway_bridge_gets_the_default_options_or_doctor_names_them() {
    let lab = TestLab::start_with_current_docker(1);
    let options = json!({"bridge": {"com.docker.network.driver.mtu": "1400"}});
    lab.configure_docker(HOST, &json!({"default-network-opts": options}));
    lab.create_cluster();
    lab.create_docker_network(HOST, "shop", "10.3.0.0/16");
    let start = || lab.docker_run_idle(HOST, "web", "--network shop -p 8080:80");
    start();
    assert_contains(
        &lab.docker(HOST, "exec web ip link show eth1"),
        &["mtu 1400"],
    );
    assert!(!lab.arpanet2(HOST, "doctor").contains("daemon.json:"));
    lab.docker(HOST, "rm -f web");

    lab.configure_docker(HOST, &json!({"mtu": 1300, "ip": "127.0.0.1"}));
    let findings = lab.arpanet2(HOST, "doctor");
    assert_contains(&findings, &["lacks these settings: ip, mtu"]);
    let (_, hint) = findings
        .split_once("stop these containers, and run: ")
        .unwrap();
    lab.shell(
        HOST,
        &hint
            .lines()
            .next()
            .unwrap()
            .replace("docker ", &format!("{DOCKER} ")),
    );
    assert!(!lab.arpanet2(HOST, "doctor").contains("daemon.json:"));
    start();
    assert_contains(
        &lab.docker(HOST, "exec web ip link show eth1"),
        &["mtu 1300"],
    );
    assert_eq!(lab.docker(HOST, "port web 80"), "127.0.0.1:8080");
}

#[arpanet_live::needs(docker)]
#[test]
fn containers_connect_whatever_the_settings_of_their_engines() {
    let lab = TestLab::start_with_docker(2);
    lab.shell(HOST, "echo nobody:200000:65536 | tee /etc/subuid /etc/subgid; echo nogroup:200000:65536 >> /etc/subgid");
    lab.docker(HOST, "save -o /run/image.tar arpanet2-lab");
    let settings = json!({
        "userns-remap": "nobody:nogroup", "bip": "172.29.5.9/24", "icc": false, "userland-proxy": false, "ip-masq": false,
        "default-address-pools": [{"base": "172.28.0.0/16", "size": 26}], "host-gateway-ip": "172.29.5.99",
    });
    lab.configure_docker(HOST, &settings);
    lab.docker(HOST, "load -i /run/image.tar");
    lab.configure_docker(
        "node2",
        &json!({"bridge": "none", "iptables": false, "ip-forward": false}),
    );
    lab.create_cluster();
    lab.create_docker_network(HOST, "shop", "10.3.0.0/16");
    let server = "arpanet2-lab httpd -f -p 80 -h /bin";
    for (host, port) in [(HOST, 8081), ("node2", 8082)] {
        lab.docker(
            host,
            &format!("run -d --name driver-{host} --network shop -p {port}:80 {server}"),
        );
        lab.docker_run_web(host, &format!("label-{host}"), &format!("web-{host}"));
    }
    let fetch =
        |target: &str| format!("timeout 3 busybox wget -qO /dev/null http://{target}/busybox");
    for (host, other, published) in [
        (HOST, "node2", "10.255.0.2:8082"),
        ("node2", HOST, "10.255.0.1:8081"),
    ] {
        for (container, target) in [("driver", "driver"), ("label", "web")] {
            let fetch = fetch(&format!("{target}-{other}"));
            wait_for_success(|| lab.try_docker(host, &format!("exec {container}-{host} {fetch}")));
        }
        wait_for_success(|| lab.try_run(host, &fetch(published)));
    }
    let hosts = "run --rm --network shop --add-host gw:host-gateway arpanet2-lab cat /etc/hosts";
    assert_contains(&lab.docker(HOST, hosts), &["172.29.5.99\tgw"]);
    lab.run(HOST, &fetch("10.255.0.1:8081"));
    lab.run(HOST, &fetch("127.0.0.1:8081"));
    lab.expect_findings(HOST, 0, &["settings: ip-masq", "bridge 172.29.5.9"]);
    lab.expect_findings("node2", 0, &["iptables is false"]);
}
