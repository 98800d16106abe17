//! All nodes forward public ports to containers, which see the addresses of their clients.

mod conflicts;
mod failures;
mod forwarding;
mod idle_flows;
mod leaders;
mod overlays;
pub(crate) mod server;

use std::collections::BTreeSet;

use arpanet_netlink::Namespace;

use self::server::{Server, greeting};
use crate::test_lab::TestLab;
use crate::waiting::wait_for_eq;

const PORTS: &str = "--label arpanet.service=web --label arpanet.ingress=8080:80,5353:53/udp";

/// Starts a cluster with Docker and the network `shop`. All hosts have a strict reverse path filter.
fn start_cluster(hosts: u8) -> TestLab {
    let lab = TestLab::start_with_docker(hosts);
    for number in 1..=hosts {
        let filters = "net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1";
        lab.run(&format!("node{number}"), &format!("sysctl -w {filters}"));
    }
    lab.create_cluster();
    lab.arpanet2("node1", "networks create shop 10.1.0.0/16");
    lab
}

/// Starts a container of the service `web` in the network `shop`.
fn start_instance(lab: &TestLab, host: &str, name: &str, options: &str) -> Server {
    wait_for_eq("shop", || lab.docker_networks(host));
    lab.docker_run_idle(host, name, &format!("--network shop {PORTS} {options}"));
    Server::start(&lab.container_namespace(host, name), name)
}

/// Waits until many connections get exactly these first lines.
#[track_caller]
fn wait_for_greetings(client: &Namespace, to: &str, expected: &[&str]) {
    let expected = BTreeSet::from_iter(expected.iter().map(ToString::to_string));
    wait_for_eq(expected, || {
        BTreeSet::from_iter((0..24).map(|_| greeting(client, to)))
    });
}
