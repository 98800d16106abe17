//! Names resolve in the same containers, and at the same moments, as on a single Docker host.

use super::{PROGRAMS, fetch, run_program, shop_cluster};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for_eq, wait_for_text};

const DIG: &str = "/usr/bin/dig";
const DNSMASQ: &str = "/usr/sbin/dnsmasq";
const NO_ADDRESS: [&str; 0] = [];

/// Starts a container for [`dig`] on `node1`.
fn run_client(lab: &TestLab, name: &str, options: &str) {
    lab.docker_run_idle("node1", name, &format!("{options} {PROGRAMS}"));
}

/// Returns the sorted answers that a container on `node1` receives.
fn dig(lab: &TestLab, container: &str, query: &str) -> Vec<String> {
    let output = lab.try_docker(
        "node1",
        &format!("exec {container} {DIG} +short +tries=1 {query}"),
    );
    let mut lines: Vec<String> = output.out.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// Starts a DNS server on `node1` that has these addresses for all names in example.com.
fn start_wildcard_server(lab: &TestLab, ip: &str, addresses: &[&str]) {
    let records: String = addresses
        .iter()
        .map(|address| format!(" --address=/example.com/{address}"))
        .collect();
    let options = "--conf-file=/dev/null --pid-file --no-resolv --no-hosts --bind-interfaces";
    lab.run(
        "node1",
        &format!("{DNSMASQ} {options} --listen-address={ip} --address=/#/{records}"),
    );
}

#[arpanet_live::needs(docker, clients)]
#[test]
fn names_resolve_from_the_first_instruction() {
    let lab = shop_cluster(2);
    lab.docker_run_idle(
        "node2",
        "db",
        "--network shop --ip 10.1.0.5 --network-alias db.internal -h pg --health-cmd false",
    );
    lab.wait_for_addresses("node1", "db", 1);
    for name in ["db", "db.internal", "db.shop", "pg", "myself"] {
        for engine in ["", "-H tcp://10.254.0.1:2375"] {
            lab.docker(
                "node1",
                &format!(
                    "{engine} run --rm --name myself --network shop arpanet2-lab ping -c1 {name}"
                ),
            );
        }
    }

    // Docker still resolves links and the names of its own networks, which precede services.
    lab.arpanet2("node1", "register local --ip 192.0.2.7");
    lab.docker("node1", "network create --subnet 172.30.0.0/24 mine");
    lab.docker_run_idle("node1", "local", "--network mine --ip 172.30.0.9");
    run_client(&lab, "both", "--network mine --link local:consul");
    lab.docker("node1", "network connect shop both");
    for _ in 0..2 {
        assert_eq!(dig(&lab, "both", "db"), ["10.1.0.5"]);
        assert_eq!(dig(&lab, "both", "+tcp -x 10.1.0.5"), ["db.shop."]);
        for query in ["local", "+tcp local.mine", "consul"] {
            assert_eq!(dig(&lab, "both", query), ["172.30.0.9"], "{query}");
        }
        lab.restart_agent("node1");
        lab.wait_for_addresses("node1", "db", 1);
    }
    // Docker's resolver takes over when the container or the node leaves.
    lab.docker("node1", "network disconnect shop both");
    assert_eq!(dig(&lab, "both", "local"), ["172.30.0.9"]);
    lab.docker("node1", "network connect shop both");
    for command in ["stop", "start", "reset --yes"] {
        lab.arpanet2("node1", command);
        assert_eq!(dig(&lab, "both", "local"), ["172.30.0.9"], "{command}");
    }
}

#[arpanet_live::needs(docker, clients)]
#[test]
fn containers_and_services_do_not_mix() {
    check_scopes(&TestLab::start_with_docker(2));
}

#[arpanet_live::needs(docker, consul, clients)]
#[test]
fn containers_and_services_do_not_mix_in_the_dns_of_consul() {
    let lab = TestLab::start_with_docker_and_consul(2);
    lab.add_settings("node1", "dns = \"consul\"");
    check_scopes(&lab);
}

/// `my_db` and `my-db` are different names. Each one is the fallback for the other.
fn check_spellings(lab: &TestLab) {
    lab.docker_run_idle("node2", "my_db", "--network shop --ip 10.1.0.11");
    wait_for_eq(["10.1.0.11"], || dig(lab, "in-shop", "my-db"));
    let options = "--network shop --ip 10.1.0.12 --network-alias my-db";
    lab.docker_run_idle("node2", "second", options);
    for (name, ip) in [("my-db", "10.1.0.12"), ("my_db", "10.1.0.11")] {
        wait_for_eq([ip], || dig(lab, "in-shop", name));
        assert_eq!(dig(lab, "in-shop", &format!("{name}.shop")), [ip]);
        let why = lab.arpanet2("node1", &format!("why in-shop {name}"));
        assert_contains(&why, &[&format!("DNS returns {ip}\n")]);
    }
    assert_eq!(dig(lab, "in-shop", "-x 10.1.0.11"), ["my_db.shop."]);

    // An exact name in one of Docker's own networks also precedes the fallback.
    lab.docker("node2", "rm -f second");
    lab.docker("node1", "network create --subnet 172.30.0.0/24 mine");
    lab.docker_run_idle("node1", "my-db", "--network mine --ip 172.30.0.9");
    run_client(lab, "both", "--network mine");
    lab.docker("node1", "network connect shop both");
    wait_for_eq(["10.1.0.11"], || dig(lab, "both", "my_db"));
    wait_for_eq(["172.30.0.9"], || dig(lab, "both", "my-db"));
}

fn check_scopes(lab: &TestLab) {
    lab.create_cluster();
    for (network, subnet) in [("shop", "10.1.0.0/16"), ("blog", "10.2.0.0/16")] {
        lab.create_docker_network("node1", network, subnet);
        run_client(
            lab,
            &format!("in-{network}"),
            &format!("--network {network}"),
        );
    }
    lab.docker_run_idle(
        "node2",
        "consul",
        "--network shop --ip 10.1.0.5 --network-alias web",
    );
    lab.arpanet2("node2", "register web --ip 192.0.2.7");
    wait_for_eq(["10.1.0.5"], || dig(lab, "in-shop", "web"));
    wait_for_eq(["192.0.2.7"], || dig(lab, "in-blog", "web"));
    assert_eq!(dig(lab, "in-shop", "web.service.consul"), ["192.0.2.7"]);
    assert_eq!(lab.resolve("node1", "web"), ["192.0.2.7"]);
    assert_eq!(dig(lab, "in-shop", "consul"), ["10.1.0.5"]);
    let foreign = lab.docker("node1", &format!("exec in-blog {DIG} in-shop"));
    assert_contains(&foreign, &["NXDOMAIN"]);

    check_spellings(lab);

    // Starting instances are returned only while none passes. Names of containers do not depend on health.
    let api = "--network shop --network-alias api --label arpanet.service=api";
    let expect_api = |ips: &[&str]| {
        for name in ["api", "api.service.consul"] {
            wait_for_eq(ips, || dig(lab, "in-shop", name));
        }
    };
    lab.docker_run_idle(
        "node2",
        "slow",
        &format!("{api} --ip 10.1.0.6 --health-cmd true --health-interval 1h"),
    );
    expect_api(&["10.1.0.6"]);
    lab.docker_run_idle("node2", "ready", &format!("{api} --ip 10.1.0.7"));
    expect_api(&["10.1.0.7"]);
    assert_eq!(dig(lab, "in-shop", "slow"), ["10.1.0.6"]);
    lab.docker("node2", "pause ready");
    expect_api(&["10.1.0.6"]);
    lab.docker("node2", "rm -f slow");
    wait_for_eq(NO_ADDRESS, || dig(lab, "in-shop", "api.service.consul"));
    lab.docker("node2", "unpause ready");
    expect_api(&["10.1.0.7"]);
}

#[arpanet_live::needs(docker, clients)]
#[test]
fn search_domains_of_the_host_never_lead_to_a_stranger() {
    let lab = shop_cluster(2);
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/clients/resolve.c");
    lab.shell("node1", &format!("mkdir /run/libc && cd /run/libc && gcc -o glibc {source} && musl-gcc -static -o musl {source}"));
    start_wildcard_server(&lab, "192.168.8.120", &["192.0.2.66", "2001:db8::66"]);
    // The file was empty when the agent started.
    lab.shell(
        "node1",
        "printf 'search example.com\nnameserver 192.168.8.120\n' > /etc/resolv.conf",
    );
    lab.docker_run_idle(
        "node2",
        "db",
        "--network shop --ip 10.1.0.5 --label arpanet.service=pg",
    );
    let clients = [
        ("driver", "--network shop"),
        ("label", "--label arpanet.net=10.1.0.0/16"),
    ];
    for (client, options) in clients {
        run_client(&lab, client, &format!("{options} -v /run/libc:/libc"));
    }
    let expect_everywhere = |names: &[&str], expected: &str| {
        for (client, _) in clients {
            for libc in ["glibc", "musl"] {
                for name in names {
                    wait_for_eq(expected, || {
                        lab.docker("node1", &format!("exec {client} /libc/{libc} {name}"))
                    });
                }
            }
        }
    };
    let names = ["db", "db.shop", "pg", "pg.service.consul"];
    expect_everywhere(&names, "10.1.0.5");
    // Applications can still ask for the external name on purpose.
    for (client, _) in clients {
        wait_for_eq(["192.0.2.66"], || dig(&lab, client, "db.example.com"));
    }
    lab.cut("node2");
    expect_everywhere(&names, "");
    expect_everywhere(&["www.example.com"], "192.0.2.66\n2001:db8::66");

    lab.docker(
        "node1",
        "network create -d arpanet --ipam-driver arpanet --internal closed",
    );
    run_client(&lab, "inside", "--network closed");
    lab.wait_for_addresses("node1", "inside", 1);
    assert!(
        !dig(&lab, "inside", "+time=2 www.example.com")
            .concat()
            .contains("192.0.2.66")
    );

    // Running containers follow the host to systemd-resolved, unless they have their own server.
    run_client(&lab, "custom", "--network shop --dns 192.168.8.120");
    start_wildcard_server(&lab, "127.0.0.99", &["192.0.2.99"]);
    lab.shell("node1", "mkdir -p /run/systemd/resolve && echo nameserver 127.0.0.99 > /run/systemd/resolve/resolv.conf");
    lab.shell("node1", "echo nameserver 127.0.0.53 > /etc/resolv.conf");
    expect_everywhere(&["www.example.com"], "192.0.2.99");
    assert_eq!(dig(&lab, "custom", "www.example.com"), ["192.0.2.66"]);
    assert_eq!(dig(&lab, "driver", "db.example.com"), NO_ADDRESS);
}

#[arpanet_live::needs(docker, clients)]
#[test]
fn nginx_finds_upstreams_on_all_hosts() {
    let lab = shop_cluster(2);
    let run_api = |host: &str| {
        let options = format!(
            "--name api -h on-{host} --network shop --health-cmd true --health-interval 1h"
        );
        lab.docker(
            host,
            &format!("run -d {options} arpanet2-lab httpd -f -p 8000 -h /etc"),
        );
    };
    run_api("node2");
    lab.wait_for_addresses("node1", "api", 1);
    run_program(
        &lab,
        "node1",
        "proxy",
        include_str!("nginx.conf"),
        "nginx -e stderr -c /config",
    );
    let get = |path: &str| fetch(&lab, "node1", "proxy", &format!("http://127.0.0.1/{path}"));
    wait_for_text("on-node2", || get("static"));
    run_api("node1");
    for host in ["on-node1", "on-node2"] {
        wait_for_text(host, || get("dynamic"));
    }
}
