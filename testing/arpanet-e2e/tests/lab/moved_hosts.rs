//! Hosts whose underlay address changes. The lab has no broadcasts; `systemd::package` tests those.

use std::net::Ipv4Addr;

use crate::test_lab::{SEED, TestLab};
use crate::waiting::{TIMEOUT, wait_for_text, wait_for_within};

const HOSTS: [&str; 2] = ["node1", "node2"];

fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 8, last)
}

#[arpanet_live::needs(root)]
#[test]
fn follows_a_running_node() {
    let lab = TestLab::start(3);
    lab.create_cluster();
    for ip in (200..205).map(address) {
        lab.change_address("node2", ip);
        for host in ["node1", "node3"] {
            let node = || lab.status(host)["nodes"][1].take();
            wait_for_within("the new address", TIMEOUT / 3, node, |node| {
                node["endpoint"] == format!("{ip}:51820") && node["state"] == "alive"
            });
            lab.wait_for_ping(host, "10.255.0.2");
        }
    }
}

#[arpanet_live::needs(root)]
#[test]
fn finds_nodes_after_all_have_moved() {
    let lab = TestLab::start(2);
    let set_name = |ip: &str| {
        for host in HOSTS {
            lab.shell(host, &format!("echo '{ip} first.example' > /etc/hosts"));
        }
    };
    let move_hosts = |first: u8| {
        HOSTS.iter().for_each(|host| lab.power_off(host));
        for (host, last) in HOSTS.into_iter().zip(first..) {
            lab.change_address(host, address(last));
            lab.power_on(host);
            lab.arpanet2(host, "start");
        }
    };
    let wait_until_stored = |text: &str| {
        lab.wait_for_ping("node2", "10.255.0.1");
        wait_for_text(text, || {
            lab.try_run("node2", "cat /var/lib/arpanet2/peers.json").out
        });
    };
    set_name(SEED);
    lab.arpanet2("node1", "boot 0.1 Apples --advertise first.example");
    lab.arpanet2("node2", "server 0.2 Apples 0.1 first.example");
    wait_until_stored("first.example");

    move_hosts(130);
    lab.expect_error("node2", "start --peer 192.168.8.99", 1, &["no member"]);
    lab.arpanet2("node2", "start --peer 192.168.8.130");
    wait_until_stored(r#""addresses":["192.168.8.130"#);

    move_hosts(140);
    set_name("192.168.8.140");
    wait_until_stored(r#""addresses":["192.168.8.140"#);

    // Neither the last addresses, nor the first ones, nor the one of the name.
    move_hosts(130);
    lab.wait_for_ping("node2", "10.255.0.1");
}
