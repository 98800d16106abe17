//! A VPN for all traffic, with the rules of wg-quick.

use std::io::Write;
use std::net::{TcpListener, TcpStream};

use super::{OuterNetwork, echo};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::wait_for_eq;

const VPN_UP: &str = "ip route replace default via 172.31.0.1 table 51820 && ip rule add not fwmark 51820 table 51820 &&
    ip rule add table main suppress_prefixlength 0 && sysctl -w net.ipv4.conf.all.src_valid_mark=1";
const VPN_DOWN: &str = "ip rule del table 51820 && ip rule del table main suppress_prefixlength 0";
/// A host, a flat address, and an address in a network.
const OVERLAY_IPS: [&str; 3] = ["10.255.0.2", "10.9.0.5", "10.1.0.5"];

/// Gives `node1` a link to a VPN, which also responds at the addresses of the overlay.
fn connect_vpn(lab: &TestLab) -> OuterNetwork {
    let vpn = OuterNetwork::new("vpn", &[&OVERLAY_IPS[..], &["10.0.2.9"]].concat());
    vpn.connect(lab, "node1", "wg0", ["172.31.0.2/24", "172.31.0.1/24"]);
    vpn
}

#[arpanet_live::needs(root)]
#[test]
fn the_overlay_works_beside_wg_quick_in_either_order() {
    let lab = TestLab::start(2);
    let _vpn = connect_vpn(&lab);
    let check_both = || {
        wait_for_eq(true, || {
            lab.run("node1", "ip route get 10.255.0.2")
                .contains("arpanet0")
        });
        lab.wait_for_ping("node1", "10.254.0.2");
        lab.wait_for_ping("node2", "10.255.0.1");
        assert_eq!(
            echo(&lab.namespace("node1"), "0.0.0.0", "10.0.2.9"),
            "vpn from 172.31.0.2"
        );
    };
    let priorities = || lab.shell("node1", "ip rule | cut -d: -f1 | uniq | xargs");
    let default = "0 1001 1002 1003 1004 1005 1006 1007 32766 32767";
    lab.shell("node1", VPN_UP);
    lab.create_cluster();
    check_both();
    for _ in 0..2 {
        lab.shell("node1", VPN_DOWN);
        wait_for_eq(default, priorities);
        lab.shell("node1", VPN_UP);
        check_both();
    }

    lab.run("node1", "ip rule add priority 4 lookup 51820");
    lab.expect_findings(
        "node1",
        1,
        &["the rule \"4: from all lookup 51820\" precedes"],
    );
    lab.shell("node1", &format!("ip rule del priority 4 && {VPN_DOWN}"));
    lab.arpanet2("node1", "reset --yes");
    assert_eq!(priorities(), "0 32766 32767");
}

#[arpanet_live::needs(root)]
#[test]
fn packets_for_the_overlay_do_not_enter_a_vpn_while_no_agent_runs() {
    let lab = TestLab::start(2);
    let vpn = connect_vpn(&lab);
    lab.create_cluster();
    lab.arpanet2("node2", "run --name flat --net 10.9.0.5/8 sleep 600");
    lab.arpanet2("node2", "run --name app --net 10.1.0.5/16 sleep 600");
    let (host, other) = (lab.namespace("node1"), lab.namespace("node2"));
    let _listener = other
        .run(|| TcpListener::bind("10.255.0.2:80"))
        .unwrap()
        .unwrap();
    let mut stream = host
        .run(|| TcpStream::connect("10.255.0.2:80"))
        .unwrap()
        .unwrap();
    // The agent restores its table after a reload of the firewall.
    let is_guarded = || {
        let table = lab.try_run("node1", "nft list table ip arpanet2-guard").out;
        ["10.9.0.5", "10.1.0.0/16", "drop"]
            .iter()
            .all(|text| table.contains(text))
    };
    wait_for_eq(true, is_guarded);
    lab.run("node1", "nft flush ruleset");
    wait_for_eq(true, is_guarded);
    vpn.shell("nft 'add table ip t; add chain ip t c { type filter hook prerouting priority 0; }; add rule ip t c ip daddr 10.0.0.0/8 ip daddr != 10.0.2.9 counter'");

    lab.kill_agent("node1");
    lab.shell("node1", VPN_UP);
    assert_contains(&lab.run("node1", "ip route get 10.255.0.2"), &["dev wg0"]);
    stream.write_all(b"secret").unwrap();
    for ip in OVERLAY_IPS {
        assert_eq!(echo(&host, "0.0.0.0", ip), "none", "{ip}");
    }
    assert_eq!(echo(&host, "0.0.0.0", "10.0.2.9"), "vpn from 172.31.0.2");
    vpn.shell("nft list table ip t | grep 'packets 0 '");

    lab.arpanet2("node1", "reset --yes");
    assert_eq!(lab.run("node1", "nft list tables"), "");
    assert_eq!(echo(&host, "0.0.0.0", "10.255.0.2"), "vpn from 172.31.0.2");
}
