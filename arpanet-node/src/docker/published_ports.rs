//! Makes the ports that Docker publishes (`docker run -p`) reachable over the overlay.
//!
//! Docker redirects connections to 10.255.A.B like those to any address of the host. But the host forwards no packets into the overlay,
//! so their replies need an exception. Clients such as Testcontainers expect the ports at the address of the API, so the router redirects
//! 10.254.A.B to the host.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use arpanet_core::addr::{CALL_PORT, DOCKER_ENDPOINT_PORT};
use arpanet_core::{NodeAddr, Result};
use arpanet_netlink::Namespace;
use arpanet_netlink::TransportProtocol::{Tcp, Udp};
use arpanet_netlink::nftables::Statement::{
    Accept, ConnectionMark, Destination, DestinationPort, Dnat, InputLink, Masquerade, NoTrack,
    SetConnectionMark, SetPacketMark, Snat, Source, WasRedirected,
};
use arpanet_netlink::nftables::{Hook, OwnedTable, Table};
use arpanet_router::{HOST_LINK, PUBLISHED_PORT_MARK};

use crate::backends::overlay::WEAVE_BRIDGE;

const TABLE_NAME: &str = "arpanet2-ports";
/// Standard priorities of nft(8).
const RAW: i32 = -300;
const DSTNAT: i32 = -100;
const SRCNAT: i32 = 100;
const SYSTEM_ADDRESSES: RangeInclusive<Ipv4Addr> =
    Ipv4Addr::new(10, 241, 0, 0)..=Ipv4Addr::new(10, 255, 255, 255);

/// Installs the tables of the host and the router. The kernel removes them when the result is dropped or the process ends.
pub(crate) fn install(node: NodeAddr, router: &Namespace) -> Result<[OwnedTable; 2]> {
    Ok([
        host_table(node).install_owned(&Namespace::current()?)?,
        router_table(node).install_owned(router)?,
    ])
}

/// Marks redirected connections that the overlay has opened. Addresses would not prove that, because containers can forge them.
fn host_table(node: NodeAddr) -> Table {
    let (mark, host) = (PUBLISHED_PORT_MARK, node.overlay());
    let from_overlay = vec![
        vec![InputLink(HOST_LINK), WasRedirected, SetConnectionMark(mark)],
        vec![ConnectionMark(mark), SetPacketMark(mark)],
    ];
    // Packets from 10.255.A.B must not leave through a bridge. Skipping Docker's redirect leaves them to docker-proxy, as for 127.0.0.1.
    let from_host = vec![
        Source(host..=host),
        Destination(host..=host),
        Dnat(SocketAddrV4::new(host, 0)),
    ];
    // A container with an overlay address would otherwise reply through the router, which rejects that.
    let hide_source = vec![ConnectionMark(mark), Masquerade];
    // With br_netfilter, Docker would redirect packets on weave's bridge before they reach the router.
    let bridged = vec![
        InputLink(WEAVE_BRIDGE),
        Source(SYSTEM_ADDRESSES),
        Destination(SYSTEM_ADDRESSES),
        NoTrack,
    ];
    Table::new(TABLE_NAME)
        .chain(Hook::FilterPrerouting, RAW, vec![bridged])
        .chain(Hook::FilterPrerouting, DSTNAT + 10, from_overlay)
        .chain(Hook::NatOutput, DSTNAT - 10, vec![from_host])
        .chain(Hook::NatPostrouting, SRCNAT - 10, vec![hide_source])
}

/// Redirects all ports of 10.254.A.B to the host, except those of the APIs and of calls.
fn router_table(node: NodeAddr) -> Table {
    let (api, host) = (node.docker(), node.overlay());
    // Application containers must neither pay for connection tracking nor be able to fill its table.
    let tracking = vec![
        vec![
            Source(SYSTEM_ADDRESSES),
            Destination(SYSTEM_ADDRESSES),
            Accept,
        ],
        vec![NoTrack],
    ];
    let to_host = |protocol| {
        vec![
            Destination(api..=api),
            DestinationPort(protocol, 1..=u16::MAX),
            Dnat(SocketAddrV4::new(host, 0)),
        ]
    };
    let redirects = vec![
        vec![
            DestinationPort(Tcp, CALL_PORT..=DOCKER_ENDPOINT_PORT),
            Accept,
        ],
        to_host(Tcp),
        to_host(Udp),
    ];
    // The host would drop its own packets when they return.
    let hairpin = vec![Source(host..=host), Destination(host..=host), Snat(api)];
    Table::new(TABLE_NAME)
        .chain(Hook::FilterPrerouting, RAW, tracking.clone())
        .chain(Hook::FilterOutput, RAW, tracking)
        .chain(Hook::NatPrerouting, DSTNAT, redirects)
        .chain(Hook::NatPostrouting, SRCNAT, vec![hairpin])
}
