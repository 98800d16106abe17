//! Containers of applications reach neither system subnets nor other networks, whatever routes and addresses they set.

use crate::test_lab::{DOCKER, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_success};

/// Host, node address, and underlay address.
const NODES: [(&str, &str, &str); 3] = [
    ("node1", "0.1", "192.168.8.120"),
    ("node2", "0.2", "192.168.8.121"),
    ("node3", "0.14", "192.168.8.122"),
];

/// Tries to reach all targets from a container of `node2` at the same time, and returns those that responded.
fn reachable(lab: &TestLab, container: &str, urls: &[String], ips: &[&str]) -> String {
    let fetches = urls
        .iter()
        .map(|url| format!("(timeout 3 wget -qO /dev/null http://{url} && echo {url}) & "));
    let pings = ips
        .iter()
        .map(|ip| format!("(ping -c1 -W2 {ip} >/dev/null && echo {ip}) & "));
    let script: String = fetches.chain(pings).collect();
    let script = format!("{script} wait");
    lab.run_args("node2", &[DOCKER, "exec", container, "sh", "-c", &script])
}

#[arpanet_live::needs(docker)]
#[test]
fn containers_reach_only_their_own_networks() {
    let lab = TestLab::start_with_docker(3);
    lab.create_cluster();
    lab.create_docker_network("node2", "shop", "10.3.0.0/16");
    lab.docker_run_web("node1", "remote", "remote");
    lab.docker_run_web("node2", "local", "local");
    let services = ["remote", "local"]
        .map(|name| format!("{}/busybox", lab.wait_for_addresses("node2", name, 1)[0]));
    let attackers = [
        ("labels", "--label arpanet.net=10.2.0.0/16"),
        ("driver", "--network shop"),
    ];
    for (name, place) in attackers {
        lab.docker_run_idle("node2", name, &format!("--cap-add NET_ADMIN {place}"));
    }
    lab.wait_for_container_address("node2", "labels", "10.2.");
    lab.docker_run_idle("node2", "client", "--label arpanet.net=10.1.0.0/16");

    let mut urls = services.to_vec();
    urls.push("172.17.0.1:2375/version".to_owned());
    for (host, node, underlay) in NODES {
        for subnet in ["10.254", "10.255", "10.253"] {
            urls.push(format!("{subnet}.{node}:2375/version"));
        }
        urls.push(format!("{underlay}:2375/version"));
        // A server at the node's own address, so that failures are caused by isolation.
        lab.run(
            host,
            &format!("busybox httpd -p 10.255.{node}:2375 -h /proc"),
        );
        for (_, api, _) in NODES {
            let as_root = || lab.try_docker(host, &format!("-H tcp://10.254.{api}:2375 version"));
            wait_for_success(as_root);
            let connected = lab.connect_as_nobody(host, &format!("10.254.{api}"), 2375);
            assert_eq!(connected, "", "{host}: {api}");
        }
    }
    for (_, node, _) in NODES {
        let connected = lab.connect_as_nobody("node3", &format!("10.255.{node}"), 2375);
        assert_contains(&connected, &["any link"]);
    }
    let from_client = || reachable(&lab, "client", &services, &[]);
    let has_all = |reached: &String| services.iter().all(|url| reached.contains(url));
    wait_for("the services", from_client, has_all);

    // Without changes; through Docker's bridge; through the router; and directly into the link.
    let gateway = "gateway=$(ip route | sed -n 's/^default via \\([^ ]*\\).*/\\1/p' | head -n 1)";
    let link =
        "link=$(ip route get 169.254.1.1 | sed -n 's/.* dev \\([^ ]*\\).*/\\1/p' | head -n 1)";
    let route = "for subnet in 253 254 255; do ip route replace 10.$subnet.0.0/16";
    let changes = [
        "true".to_owned(),
        format!("{gateway}; ip route replace 10.0.0.0/8 via $gateway"),
        format!("{gateway}; {route} via $gateway; done"),
        format!("{link}; {route} via 169.254.1.1 dev $link onlink; done"),
        format!("{link}; ip route replace 10.0.0.0/8 dev $link; {route} dev $link; done"),
        format!(
            "{link}; ip addr add 10.255.0.99/32 dev $link; {route} dev $link src 10.255.0.99; done"
        ),
    ];
    let system_ips = ["10.255.0.1", "10.253.0.1", "10.253.0.2", "10.254.0.2"];
    for (container, _) in attackers {
        for change in &changes {
            lab.run_args("node2", &[DOCKER, "exec", container, "sh", "-c", change]);
            let reached = reachable(&lab, container, &urls, &system_ips);
            assert_eq!(reached, "", "{container}: {change}");
        }
    }
    // The attempts have not interrupted the client.
    assert!(has_all(&from_client()));
}
