//! Makes a container send its replies to the router, although its default route leads elsewhere.
//!
//! A container that changes these settings loses only its own connections.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use arpanet_core::Result;
use arpanet_core::addr::ROUTER_ADDRESS;
use arpanet_core::blocking::run_blocking;
use arpanet_core::ingress::{IngressPort, URL_ADDRESSES};
use arpanet_core::overlay::AttachAddr;
use arpanet_netlink::TransportProtocol::Udp;
use arpanet_netlink::nftables::Statement::{Assign, Destination, Differs, Equals, InSet, Remember};
use arpanet_netlink::nftables::{Field, Hook, Set, Table, Value, concatenate};
use arpanet_netlink::{Netlink, Route, TABLE_MAIN};
use ipnet::Ipv4Net;

use super::keys::{TABLE_NAME, range};
use super::udp_timeout::IDLE_SECONDS;
use crate::container_links::{find_container_end, link_name};
use crate::link_alias::LinkAlias;
use crate::routing_policy::lookup;

const TABLE_REPLIES: u32 = 41603;
/// Around the rule for the main table, which has the priority 32766.
const BEFORE_MAIN: u32 = 32000;
const AFTER_MAIN: u32 = 32800;
const BEFORE_TRACKING: i32 = -310;
/// Exceeds the time for which connection tracking keeps an idle UDP flow.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(IDLE_SECONDS as u64 + 10);
const MAX_CLIENTS: u32 = 1 << 19;
const TRACKED_TIME_WAIT: &str = "net.netfilter.nf_conntrack_tcp_timeout_time_wait";

/// Configures the container with this address. Does nothing if it is not attached. A second call changes nothing.
pub(super) async fn prepare(
    router_net: &Netlink,
    ip: Ipv4Addr,
    ports: &BTreeSet<IngressPort>,
    is_proxy: bool,
    tunnel_mtu: u16,
) -> Result<()> {
    let Some(router_end) = router_net.link(&link_name(ip)).await? else {
        return Ok(());
    };
    let Some((container_net, link)) = find_container_end(&router_end).await? else {
        return Ok(());
    };
    let route_to = |to: Ipv4Net| {
        Route::new(to)
            .link(&link.name)
            .source(ip)
            .table(TABLE_REPLIES)
    };
    let to_clients = route_to(Ipv4Net::default()).via(ROUTER_ADDRESS).onlink();
    let mut routes = vec![to_clients.mtu(tunnel_mtu.into())];
    // The container's own network keeps the MTU of the overlay.
    if let Some(AttachAddr::Application(addr)) = LinkAlias::of_link(&router_end).map(|it| it.addr) {
        routes.push(route_to(addr.as_ipnet().trunc()));
    }
    if is_proxy {
        let to_urls = route_to(URL_ADDRESSES)
            .table(TABLE_MAIN)
            .via(ROUTER_ADDRESS);
        routes.push(to_urls.onlink().mtu(tunnel_mtu.into()));
        // A closed connection would block its port for a minute, which limits a URL to 470 new connections per second.
        let namespace = container_net.namespace().clone();
        run_blocking(move || namespace.set_sysctl("net.ipv4.tcp_tw_reuse", "1")).await?;
    }
    // Docker's rules for DNS turn connection tracking on. On a host with 1 GiB, its default of 2 minutes allows 70 new connections per second.
    let namespace = container_net.namespace().clone();
    run_blocking(move || namespace.set_sysctl(TRACKED_TIME_WAIT, "10")).await?;
    container_net.set_routes(&routes).await?;
    let udp_ports = ports.iter().filter(|port| port.public().is_udp());
    let udp_ports: BTreeSet<u16> = udp_ports.map(|port| port.container_port()).collect();
    let mut rules = vec![lookup(BEFORE_MAIN, TABLE_REPLIES).from(ip.into())];
    // For a container without a default route.
    let last_resort = lookup(AFTER_MAIN, TABLE_REPLIES).ip_protocol(Udp.number());
    rules.extend(
        udp_ports
            .iter()
            .map(|port| last_resort.clone().source_port(*port)),
    );
    container_net.add_rules(&rules).await?;
    if !udp_ports.is_empty() {
        let namespace = container_net.namespace().clone();
        run_blocking(move || udp_table(ip, &udp_ports).update(&namespace)).await?;
    }
    Ok(())
}

/// A UDP server at 0.0.0.0 replies from the address of its default route. This table corrects that, only for its clients.
fn udp_table(ip: Ipv4Addr, ports: &BTreeSet<u16>) -> Table {
    let request = vec![Field::Source, Field::SourcePort, Field::DestinationPort];
    let reply = vec![
        Field::Destination,
        Field::DestinationPort,
        Field::SourcePort,
    ];
    let port = vec![Field::DestinationPort, Field::Protocol];
    let ports = ports
        .iter()
        .map(|it| concatenate(&[&it.to_be_bytes(), &[Udp.number()]]));
    let received = vec![
        Destination(range(ip)),
        InSet(port.clone(), "ports"),
        Remember(request.clone(), "clients"),
    ];
    let sent = vec![
        Equals(Field::Protocol.into(), vec![Udp.number()]),
        Differs(Field::Source.into(), ip.octets().into()),
        InSet(reply.clone(), "clients"),
        Remember(reply, "clients"),
        Assign(Field::Source, Value::Constant(ip.octets().into())),
    ];
    Table::new(TABLE_NAME)
        .set(Set::new("ports", &port, ports))
        .set(Set::dynamic(
            "clients",
            &request,
            MAX_CLIENTS,
            Some(CLIENT_TIMEOUT),
        ))
        .chain(Hook::FilterInput, BEFORE_TRACKING, vec![received])
        .output_route(BEFORE_TRACKING, vec![sent])
}
