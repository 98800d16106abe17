//! With `--dns consul`, Consul answers queries for services, on hosts and in containers.

use crate::consul::port_scan;
use crate::test_lab::{BINARY, DOCKER, SEED, TestLab};
use crate::waiting::wait_for;

#[arpanet_live::needs(consul)]
#[test]
fn consul_resolves_services_and_its_own_names() {
    let lab = TestLab::start_with_consul(3);
    lab.arpanet2("node1", "boot --dns consul 0.1 Apples");
    lab.arpanet2(
        "node2",
        &format!("server --dns consul 0.2 Apples 0.1 {SEED}"),
    );
    lab.arpanet2("node3", &format!("client 0.14 Apples 0.1 {SEED}"));
    let hosts = ["node1", "node2", "node3"];
    let servers = hosts.map(|host| lab.status(host)["stack"]["dns"].clone());
    assert_eq!(servers, ["consul", "consul", "watch"]);
    let status = lab.arpanet2("node1", "status");
    assert!(status.contains("DNS by consul"), "{status}");

    let server = format!(
        "run --net 10.1.0.0/16 --service web --port 80 --name w1 -- {BINARY} hello --port 80"
    );
    lab.arpanet2("node3", &server);
    for host in hosts {
        lab.wait_for_addresses(host, "web", 1);
    }
    let web = lab.resolve("node3", "web");
    for host in &hosts[..2] {
        for name in ["web", "web.service.consul", "web.service.dc1.consul"] {
            assert_eq!(lab.resolve(host, name), web, "{host}: {name}");
        }
        // The cluster's own DNS server excludes this service.
        let mut consul = lab.resolve(host, "consul.service.consul");
        consul.sort_unstable();
        assert_eq!(consul, ["10.253.0.1", "10.253.0.2"], "{host}");
        for name in ["node3", "node3.node.consul"] {
            assert_eq!(lab.resolve(host, name), ["10.255.0.14"], "{host}: {name}");
        }
    }
    lab.wait_for_addresses("node3", "consul.service.consul", 2);

    lab.arpanet2("node2", "run --net 10.1.0.0/16 --name c1 -- sleep 600");
    for name in ["web", "web.service.consul"] {
        let fetch = format!("exec c1 -- {BINARY} fetch http://{name}/");
        assert_eq!(lab.arpanet2("node2", &fetch), "hello from w1", "{name}");
    }
    lab.arpanet2("node3", "rm w1");
    for host in hosts {
        lab.wait_for_addresses(host, "web", 0);
    }
    // The node keeps the setting.
    lab.restart_agent("node2");
    assert_eq!(lab.status("node2")["stack"]["dns"], "consul");
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn containers_reach_consul_dns_but_no_port_of_consul() {
    let lab = TestLab::start_with_docker_and_consul(2);
    lab.arpanet2("node1", "boot --dns consul 0.1 Apples");
    lab.arpanet2(
        "node2",
        &format!("client --dns consul 0.2 Apples 0.1 {SEED}"),
    );
    let label = "--label arpanet.net=10.1.0.0/16";
    lab.docker_run_idle(
        "node1",
        "w1",
        &format!("{label} --label arpanet.service=web"),
    );
    lab.docker_run_idle("node2", "attached", label);
    let bridge = lab.run("node2", "ip -4 -o addr show docker0");
    let bridge = bridge.split_whitespace().nth(3).unwrap();
    let (bridge, _) = bridge.split_once('/').unwrap();
    lab.docker_run_idle("node2", "plain", &format!("--dns {bridge}"));
    let web = lab.wait_for_addresses("node2", "web", 1).remove(0);
    for container in ["attached", "plain"] {
        for (name, expected) in [
            ("web", web.as_str()),
            ("web.service.consul", &web),
            ("consul.service.consul", "10.253.0.1"),
        ] {
            let lookup = || lab.try_docker("node2", &format!("exec {container} nslookup {name}"));
            wait_for(name, lookup, |response| response.out.contains(expected));
        }
        let scan = port_scan(&[
            "10.253.0.2",
            "10.253.0.1",
            "10.255.0.2",
            "169.254.1.1",
            bridge,
            "127.0.0.1",
        ]);
        let found = lab.try_run_args("node2", &[DOCKER, "exec", container, "sh", "-c", &scan]);
        assert_eq!(
            (found.code, &found.out[..]),
            (Some(0), ""),
            "{container}: {found:?}"
        );
    }
    // The same connection succeeds on the host.
    lab.run("node2", "busybox nc -w 2 10.253.0.2 8500 -e true");
}

/// Consul runs in the router's namespace. docs/guides/classic.md lists the addresses that its own checks can use.
#[arpanet_live::needs(docker, consul)]
#[test]
fn checks_of_consul_reach_the_host_and_local_containers() {
    let lab = TestLab::start_with_docker_and_consul(1);
    lab.create_cluster();
    lab.docker_run_web("node1", "w1", "web");
    lab.docker("node1", "run -d -p 8085:80 arpanet2-lab httpd -f -p 80");
    lab.docker(
        "node1",
        "run -d --network host arpanet2-lab httpd -f -p 8086",
    );
    let container = format!("{}:80", lab.wait_for_addresses("node1", "web", 1)[0]);
    for (name, address) in [
        ("container", &*container),
        ("published", "10.255.0.1:8085"),
        ("host", "10.255.0.1:8086"),
    ] {
        let service = serde_json::json!({"service": {"name": name, "check": {"tcp": address, "interval": "1s"}}});
        lab.shell("node1", &format!("echo '{service}' > /run/service.json"));
        lab.arpanet2("node1", "consul services register /run/service.json");
        lab.wait_for_addresses("node1", name, 1);
    }
}
