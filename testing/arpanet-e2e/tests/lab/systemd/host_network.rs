//! Network managers, firewalls and resolvers of the host.

use super::machine::NetworkStack::{Ifupdown, NetworkManager, Networkd};
use super::machine::{self, FETCH, create_cluster};
use super::service::INSTALL;
use crate::test_lab::assert_contains;

#[arpanet_live::needs(systemd)]
#[test]
fn connections_and_names_survive_network_managers() {
    let [first, second] = machine::start([Networkd, NetworkManager]);
    first.run(INSTALL);
    second.run(INSTALL);
    second.run("mkdir -p /etc/arpanet2 && echo 'host_dns = true' >> /etc/arpanet2/config.toml");
    create_cluster(&first, &second);
    for (machine, disruption) in [
        (
            &first,
            "printf '[Match]\nName=!docker* veth* lo\n[Network]\nDHCP=yes\n' > /etc/systemd/network/99-all.network; networkctl reload",
        ),
        (
            &first,
            "echo 'network: {version: 2, ethernets: {host0: {addresses: [192.168.8.120/24]}}}' > /etc/netplan/lan.yaml; netplan apply",
        ),
        (&first, "systemctl restart systemd-resolved"),
        (&first, "ip link delete arpanet0"),
        (&first, "ip link set arpanet0 address 02:00:00:00:00:01"),
        (
            &first,
            "ip route flush table 41601; ip rule delete priority 1005; nft delete table ip arpanet2-guard; ip address flush arpanet0",
        ),
        (
            &second,
            "systemctl restart NetworkManager; nm-online -s; nmcli connection up lan",
        ),
    ] {
        eprintln!("{disruption}");
        machine.run(disruption);
        second.wait_until(FETCH);
        machine.wait_until("getent hosts web.service.consul | grep 10.1.0.5; curl -sm3 http://node1.node.consul:8080; arpanet2 doctor");
    }
    // The overlay needs none of Docker's rules, but traffic to other destinations does.
    let ping = "docker exec client ping -c1 -W1 192.168.8.1";
    for disruption in [
        "iptables -F; iptables -t nat -F",
        "firewall-offline-cmd --add-port=51820-51821/udp; systemctl start firewalld; firewall-cmd --reload",
    ] {
        eprintln!("{disruption}");
        second.run(disruption);
        second.wait_until(&format!("{FETCH}; curl -sm3 http://node1.node.consul:8080"));
        second.wait_until(&format!("! {ping}"));
        let report = second.try_run("arpanet2 doctor").out;
        assert_contains(&report, &["FAIL egress", "run: systemctl restart docker"]);
        second.run("systemctl restart docker");
        second.wait_until(&format!("{FETCH}; {ping}; arpanet2 doctor"));
    }
    // Names outside of the domain still belong to the host's own DNS server.
    for machine in [&first, &second] {
        machine.run("! getent hosts web");
    }
    // With k3s, the agent leaves resolv.conf, and the advice of `doctor` restores the names.
    second.run("mkdir -p /var/lib/rancher/k3s");
    second.wait_until("! grep ::1 /etc/resolv.conf");
    let report = second.run("arpanet2 doctor");
    let mut commands = report
        .lines()
        .filter_map(|line| line.split_once("systemd-resolved, and run: "));
    second.run(commands.next().expect(&report).1);
    second.wait_until(
        "getent hosts web.service.consul && resolvectl dns | grep 'Global: 192.168.8.1'",
    );
}

#[arpanet_live::needs(systemd)]
#[test]
fn doctor_finds_a_default_drop_policy_and_its_rules_work() {
    let [machine] = machine::start([Ifupdown]);
    machine.run(INSTALL);
    let apply_hints = |report: &str| {
        assert_contains(
            report,
            &["drops DNS queries", "drops packets of other nodes"],
        );
        for (_, command) in report.lines().filter_map(|line| line.split_once(" run: ")) {
            machine.run(command);
        }
        assert_contains(
            &machine.run("arpanet2 doctor"),
            &["bridge are accepted", "overlay are accepted"],
        );
        machine.wait_until("docker run --rm box nslookup -type=a node1.node.consul 172.17.0.1");
    };
    machine.run("nft 'add table inet filter; add chain inet filter input { type filter hook input priority 0; policy drop; }'");
    apply_hints(&machine.run("arpanet2 boot 0.1 Apples 2>&1"));
    machine.run("nft delete table inet filter; ufw --force enable");
    apply_hints(&machine.run("arpanet2 doctor"));
}
