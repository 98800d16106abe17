//! Nodes with the kernel's WireGuard. Not every kernel has it, so the tests run in a virtual machine with Debian's kernel.

use std::ffi::OsStr;
use std::io::Write;
use std::time::Duration;

use arpanet_lab::TestVm;
use arpanet_router::testing::PacketLossProbe;
use arpanet_testkit::prerequisites;

use crate::seamless_restart::end_agent;
use crate::test_lab::{BINARY, HOST_SUPERVISOR, SEED, TestLab, assert_contains, block_on};
use crate::waiting::wait_for_within;

/// Time limit of all tests in the virtual machine.
const GUEST_TIMEOUT: Duration = Duration::from_secs(1200);
/// Time limit of one step. Emulated processors are slow.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[arpanet_live::needs(qemu)]
#[test]
fn passes_in_a_virtual_machine() {
    run_in_virtual_machine(
        "ipv6.disable=0",
        &[
            "cluster::reset_restores_the_host::with_gossip",
            "ipv6::ipv6_only_hosts_form_a_cluster_and_resume_it",
            "relays::the_kernel_takes_a_relay_for_a_cut_and_for_its_blocked_port",
        ],
        &[],
    );
}

#[arpanet_live::needs(qemu)]
#[test]
fn passes_on_a_kernel_without_ipv6() {
    run_in_virtual_machine(
        "ipv6.disable=1",
        &[
            "cluster::lists_nodes_and_resolves_services_on_all_hosts::with_gossip",
            "kernel_wireguard::loses_no_packet_while_agents_restart",
        ],
        &[],
    );
}

#[arpanet_live::needs(qemu)]
#[test]
fn forwards_public_ports_in_a_virtual_machine() {
    let modules = "vxlan nf_conntrack_netlink nft_chain_nat nft_ct nft_fib_ipv4 nft_masq nft_nat nft_numgen nft_reject_ipv4 nft_socket";
    let modules = Vec::from_iter(modules.split(' '));
    run_in_virtual_machine(
        "ipv6.disable=0",
        &["ingress::overlays::forwards_over_wireguard"],
        &modules,
    );
}

fn run_in_virtual_machine(kernel_parameter: &str, names: &[&str], modules: &[&str]) {
    let kernel = prerequisites::guest_kernel().unwrap();
    let tests = std::env::current_exe().unwrap();
    let guest = TestVm::new(kernel)
        .kernel_parameter(kernel_parameter)
        .memory(2048)
        .modules(["wireguard", "tun", "veth", "bridge", "overlay"])
        .modules(modules.iter().copied())
        .program(&tests)
        .program(BINARY)
        .program(HOST_SUPERVISOR)
        .program("/usr/bin/ip")
        .program("/usr/bin/ping")
        .program("/usr/bin/setpriv")
        .env("ARPANET_LIVE", "root,wireguard");
    // One after the other, because each test starts three agents.
    let mut command = vec![tests.as_os_str()];
    command.extend(["--include-ignored", "--test-threads=1"].map(OsStr::new));
    let filters = Vec::from_iter(names.iter().map(|name| format!("{name}__needs_")));
    command.extend(filters.iter().map(OsStr::new));
    let run = block_on(|| guest.run(&command, GUEST_TIMEOUT)).unwrap();
    let summary = run.assert_success();
    let expected = format!("ok. {} passed", names.len());
    assert!(summary.contains(&expected), "{}", run.output);
    // The test harness hides the output of `eprintln!` if a test passes.
    let _ = writeln!(std::io::stderr(), "{summary}");
}

#[arpanet_live::needs(wireguard)]
#[test]
fn loses_no_packet_while_agents_restart() {
    let lab = TestLab::start(3);
    let findings = lab.arpanet2("node1", "doctor");
    assert_contains(
        &findings,
        &[
            "the kernel's WireGuard is used, on UDP port 51821",
            "udp: port 51821 is free",
        ],
    );
    let [node1, node2] = ["node1", "node2"].map(|host| lab.namespace(host));
    let socket = node1.run(|| std::net::UdpSocket::bind("0.0.0.0:51821"));
    let findings = lab.try_arpanet2("node1", "doctor").out;
    assert_contains(&findings, &["udp: port 51821 is in use by", "tunnel_port"]);
    drop(socket);

    // Nodes with either implementation form one cluster.
    lab.arpanet2("node1", "boot 0.1 Apples");
    let findings = lab.arpanet2("node1", "doctor");
    assert_contains(&findings, &["udp: port 51821 is in use by"]);
    for (host, node, tunnel) in [("node2", "0.2", "kernel"), ("node3", "0.3", "user")] {
        let join = format!("server {node} Apples 0.1 {SEED} --tunnel {tunnel}");
        lab.arpanet2(host, &join);
        assert_eq!(lab.status(host)["stack"]["tunnel"], tunnel);
    }
    assert_eq!(lab.status("node1")["stack"]["tunnel"], "kernel");
    lab.run_hello("node3", "w1", "web");

    let probe = PacketLossProbe::start(&node1, &node2, "10.255.0.2".parse().unwrap());
    for (host, signal) in [("node1", "KILL"), ("node2", "TERM")] {
        end_agent(&lab, host, signal);
        lab.arpanet2(host, "start");
    }
    let (sent, received) = probe.finish();
    assert!(sent > 20, "sent only {sent} datagrams");
    assert_eq!(received, sent, "some datagrams were lost");
    lab.arpanet2("node1", "run --net 10.1.0.0/16 --name c1 -- sleep 600");
    let fetch = format!("exec c1 -- {BINARY} fetch http://web.service.consul/");
    let page = || lab.try_arpanet2("node1", &fetch).out;
    wait_for_within("the page", STEP_TIMEOUT, page, |page| {
        page == "hello from w1"
    });
}
