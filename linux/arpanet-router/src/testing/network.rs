//! Links and bridges between network namespaces.

use std::net::Ipv4Addr;

use arpanet_netlink::{Namespace, Netlink, Route, VethEnd};
use ipnet::Ipv4Net;

use super::TEST_TIMEOUT;

/// Creates a namespace with a loopback link only.
pub async fn new_network() -> Netlink {
    let namespace = Namespace::create().unwrap();
    // An IPv6 address would appear after some time and look like a change by the tested code.
    let setting = "net.ipv6.conf.default.disable_ipv6";
    namespace.set_sysctl(setting, "1").unwrap();
    let net = namespace.netlink().unwrap();
    net.set_link_up("lo", true).await.unwrap();
    net
}

/// Connects two namespaces directly. Each end has a name and an address.
pub async fn link_pair(ends: [(&Netlink, &str, Ipv4Net); 2]) {
    let [near, far] = ends.map(|(net, link, _)| VethEnd::new(link, net.namespace()));
    ends[0].0.add_veth(&near, &far).await.unwrap();
    for (net, link, address) in ends {
        net.add_address(link, address).await.unwrap();
        net.set_link_up(link, true).await.unwrap();
    }
    for (net, link, _) in ends {
        net.wait_for_carrier(link, TEST_TIMEOUT).await.unwrap();
    }
}

pub(super) async fn add_bridge(host: &Netlink, bridge: &str) {
    host.add_bridge(bridge).await.unwrap();
    host.set_link_up(bridge, true).await.unwrap();
}

/// Creates a link `eth0` in `guest`, whose other end is a port of the host's bridge.
pub async fn join_bridge(host: &Netlink, bridge: &str, port: &str, guest: &Netlink, ip: Ipv4Net) {
    let guest_end = VethEnd::new("eth0", guest.namespace());
    let port_end = VethEnd::new(port, host.namespace());
    guest.add_veth(&guest_end, &port_end).await.unwrap();
    host.set_master(port, Some(bridge)).await.unwrap();
    host.set_link_up(port, true).await.unwrap();
    guest.add_address("eth0", ip).await.unwrap();
    guest.set_link_up("eth0", true).await.unwrap();
    guest.wait_for_carrier("eth0", TEST_TIMEOUT).await.unwrap();
}

/// Creates the bridge `docker0` with the address 172.17.0.1, and enables forwarding.
pub async fn add_docker_bridge(host: &Netlink) {
    add_bridge(host, "docker0").await;
    let address = "172.17.0.1/16".parse().unwrap();
    host.add_address("docker0", address).await.unwrap();
    let forwarding = "net.ipv4.ip_forward";
    host.namespace().set_sysctl(forwarding, "1").unwrap();
}

/// Connects a container to `docker0`, which becomes its default route. `last` is the last octet of its address.
pub async fn join_docker_bridge(host: &Netlink, container: &Netlink, last: u8) {
    let address = Ipv4Net::new_assert(Ipv4Addr::new(172, 17, 0, last), 16);
    join_bridge(host, "docker0", &format!("veth{last}"), container, address).await;
    set_default_route(container, Ipv4Addr::new(172, 17, 0, 1)).await;
}

pub(super) async fn set_default_route(net: &Netlink, next_hop: Ipv4Addr) {
    let route = Route::new(Ipv4Net::default()).via(next_hop).link("eth0");
    net.set_route(&route).await.unwrap();
}

/// Sets the reverse path filter of links: 0 for none, 1 for strict, 2 for loose.
pub fn set_rp_filter(namespace: &Namespace, links: &[&str], filter: &str) {
    for link in links {
        let setting = format!("net.ipv4.conf.{link}.rp_filter");
        namespace.set_sysctl(&setting, filter).unwrap();
    }
}
