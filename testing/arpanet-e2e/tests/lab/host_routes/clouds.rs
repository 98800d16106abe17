//! Hosts in a cloud network inside 10.0.0.0/8 keep all their paths.

use arpanet_netlink::Namespace;

use super::{OuterNetwork, UdpServer, echo};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for_eq, wait_for_success, wait_for_text};

/// The resolver, a database, and an address in an unused plugin subnet.
const CLOUD_IPS: [&str; 3] = ["10.0.0.2", "10.0.2.9", "10.244.0.9"];
/// Behind a subnet router of the VPN, and a member of the VPN.
const VPN_IPS: [&str; 2] = ["10.50.0.9", "100.64.9.9"];

struct Layout {
    host: &'static str,
    /// The addresses of the host and its gateway.
    addresses: [&'static str; 2],
    routes: &'static str,
    join: &'static str,
}

const LAYOUTS: [Layout; 3] = [
    // AWS
    Layout {
        host: "node1",
        addresses: ["10.0.1.5/24", "10.0.1.1/24"],
        routes: "ip route replace default via 10.0.1.1",
        join: "boot 0.1 Apples",
    },
    // GCP
    Layout {
        host: "node2",
        addresses: ["10.128.0.2/32", "10.128.0.1/20"],
        routes: "ip link set ens5 mtu 1460; ip route add 10.128.0.1 dev ens5; ip route replace default via 10.128.0.1",
        join: "server 0.2 Apples 0.1 10.0.1.5",
    },
    // Hetzner, where the default route belongs to the public link.
    Layout {
        host: "node3",
        addresses: ["10.7.0.3/32", "10.7.0.1/24"],
        routes: "ip route add 10.7.0.1 dev ens5; ip route add 10.0.0.0/8 via 10.7.0.1",
        join: "client 0.3 Apples 0.1 10.0.1.5",
    },
];

/// Returns the server and the source address that each destination has from a namespace.
fn paths(from: &Namespace) -> Vec<String> {
    let destinations = CLOUD_IPS.iter().chain(&VPN_IPS);
    destinations
        .map(|to| format!("{to}: {}", echo(from, "0.0.0.0", to)))
        .collect()
}

/// Answers each DNS query with the address 10.0.2.9.
fn answer_query(query: &[u8], _: &str) -> Vec<u8> {
    let name_end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap();
    let header = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    let record = [0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 10, 0, 2, 9];
    [&query[..2], &header, &query[12..name_end + 5], &record].concat()
}

#[arpanet_live::needs(docker)]
#[test]
fn hosts_and_containers_keep_their_paths_in_clouds_with_a_vpn() {
    let lab = TestLab::start_with_docker(3);
    let (cloud, vpn) = (
        OuterNetwork::new("cloud", &CLOUD_IPS),
        OuterNetwork::new("vpn", &VPN_IPS),
    );
    let _resolver = UdpServer::start(&cloud.namespace, ("10.0.0.2", 53), answer_query);
    let mut servers = Vec::new();
    for (number, layout) in (1..).zip(&LAYOUTS) {
        let host = layout.host;
        cloud.connect(&lab, host, "ens5", layout.addresses);
        let [address, gateway] = [2, 1].map(|last| format!("100.64.{number}.{last}"));
        vpn.connect(
            &lab,
            host,
            "tailscale0",
            [&format!("{address}/32"), &format!("{gateway}/24")],
        );
        let routes = layout.routes;
        lab.shell(
            host,
            &format!(
                "set -e; {routes}; echo nameserver 10.0.0.2 > /etc/resolv.conf; ip rule add priority 5270 lookup 52
                for to in 10.50.0.0/16 100.64.9.9; do ip route add $to via {gateway} dev tailscale0 onlink table 52; done"
            ),
        );
        servers.push(UdpServer::echo(&lab.namespace(host), "host", "0.0.0.0"));
        lab.docker_run_idle(host, "bridge", "");
    }
    cloud.shell("ip link set node2 mtu 1460");
    let host_paths = |layout: &Layout| {
        let address = layout.addresses[0].split('/').next().unwrap();
        let mut all = paths(&lab.namespace(layout.host));
        all.extend(CLOUD_IPS.map(|source| echo(&cloud.namespace, source, address)));
        all
    };
    let container_paths = |host, name| paths(&lab.container_namespace(host, name));
    let before = LAYOUTS
        .each_ref()
        .map(|layout| (host_paths(layout), container_paths(layout.host, "bridge")));
    assert!(!format!("{before:?}").contains("none"), "{before:?}");

    for layout in &LAYOUTS {
        lab.arpanet2(layout.host, layout.join);
    }
    lab.create_docker_network("node1", "shop", "10.3.0.0/16");
    for (Layout { host, .. }, (_, expected)) in LAYOUTS.iter().zip(&before) {
        lab.docker_run_idle(
            host,
            "driver",
            &format!("--network shop --network-alias {host}-shop"),
        );
        lab.docker_run_idle(host, "label", "--label arpanet.net=10.4.0.0/16");
        lab.docker_run_idle(host, "plugin", "--label arpanet.plugin=241");
        lab.wait_for_container_address(host, "label", "10.4.");
        lab.wait_for_container_address(host, "plugin", "10.241.");
        for name in ["bridge", "driver", "label", "plugin"] {
            assert_eq!(container_paths(host, name), *expected, "{name} on {host}");
            let lookup = format!("exec {name} nslookup -type=a db.corp.");
            wait_for_text("10.0.2.9", || lab.try_docker(host, &lookup).out);
        }
    }
    for (layout, (expected, _)) in LAYOUTS.iter().zip(&before) {
        assert_eq!(host_paths(layout), *expected, "{}", layout.host);
        assert_contains(
            &lab.try_arpanet2(layout.host, "doctor").out,
            &["ok   addresses: "],
        );
    }

    // The overlay works across the cloud, also for packets that exceed the smallest MTU.
    lab.docker_run_idle(
        "node2",
        "flat",
        "--label arpanet.ip=10.9.0.5/8 --network shop",
    );
    for (host, container, to) in [
        ("node1", "driver", "node2-shop"),
        ("node3", "driver", "node2-shop"),
        ("node1", "plugin", "10.241.0.3"),
        ("node1", "plugin", "10.255.0.2"),
        ("node1", "plugin", "10.9.0.5"),
        ("node2", "flat", "10.241.0.3"),
    ] {
        wait_for_success(|| {
            lab.try_docker(host, &format!("exec {container} ping -c1 -W1 -s 2000 {to}"))
        });
    }
    for ip in ["10.255.0.2", "10.241.0.2", "10.9.0.5"] {
        lab.wait_for_ping("node3", ip);
    }
    lab.docker("node3", "network connect shop label");
    wait_for_success(|| lab.try_docker("node3", "exec label ping -c1 -W1 node1-shop"));

    lab.arpanet2("node3", "reset --yes");
    wait_for_eq(before[2].0.clone(), || host_paths(&LAYOUTS[2]));
}
