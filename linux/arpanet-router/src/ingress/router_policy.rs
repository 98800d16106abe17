//! The router's rules, routes and nftables table for ingress, as pure functions. `docs/contributing/architecture/ingress.md` follows a packet.
//!
//! Connection tracking recognizes the packets of ingress. The table gives each of them a mark, and only the mark selects its route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use arpanet_core::addr::ROUTER_ADDRESS;
use arpanet_core::ingress::{IngressPlan, PortTargets, URL_ADDRESSES};
use arpanet_core::{NodeAddr, SystemSubnet};
use arpanet_netlink::TransportProtocol::{Tcp, Udp};
use arpanet_netlink::nftables::Statement::{
    Accept, Assign, Count, Destination, DestinationPort, Differs, Discard, DnatTo, DnatUnlessIn,
    Equals, InSet, InputLink, LimitSegmentSize, NoTrack, PacketMark, Refuse, Remember,
    SetPacketMark, Source,
};
use arpanet_netlink::nftables::{Field, Hook, Set, Statement, Table, Value, concatenate};
use arpanet_netlink::{Route, Rule, RuleAction, TABLE_MAIN};
use ipnet::Ipv4Net;

use super::keys::{
    self, DESTINATION, PORT, TABLE_NAME, destination_key, is_tcp, link_key, port_key, range,
};
use super::marks::{KIND_MASK, Mark, NODE_MASK, ORIGINAL, REPLY, assign_zone, has_direction};
use super::{INGRESS_ADDRESS, TUNNEL_LINK, inline_form};
use crate::container_links::link_name;
use crate::redirects::{TCP_RST, TCP_SYN};
use crate::router::ROUTER_LINK;
use crate::routing_policy::lookup;
use crate::uplink::Uplink;

/// The tunnel's only destination. The table replaces its last two bytes with those of a node.
pub(super) const TUNNEL_REMOTE: SocketAddrV4 =
    SocketAddrV4::new(Ipv4Addr::new(10, 254, 0, 0), 4789);
/// The headers of IP, UDP, VXLAN and Ethernet, in bytes.
pub(super) const TUNNEL_OVERHEAD: u16 = 50;
/// The offset of the last two bytes of a frame's source address, from the tunnel's UDP header.
const SOURCE_MAC_END: u8 = 26;
/// The headers of IP and TCP, in bytes.
const SEGMENT_OVERHEAD: u16 = 40;
/// The set that counts new connections by [`PORT`].
pub(super) const CONNECTIONS: &str = "connections";

const TABLE_HOST: u32 = 61;
const TABLE_TUNNEL: u32 = 62;
const TABLE_UPLINK: u32 = 63;
/// Before connection tracking, and before the table `arpanet2-ports`, whose `notrack` has no effect on packets with a zone.
const BEFORE_TRACKING: i32 = -310;
const DSTNAT: i32 = -110;
const AFTER_DSTNAT: i32 = -90;
const AFTER_SRCNAT: i32 = 200;

const SYSTEM_ADDRESSES: std::ops::RangeInclusive<Ipv4Addr> =
    Ipv4Addr::new(10, 241, 0, 0)..=Ipv4Addr::new(10, 255, 255, 255);
/// The zone of connections from this host. Those from another node have its address as their zone.
const HOST_ZONE: [u8; 2] = [255, 255];
const ICMP: u8 = 1;
const IPS_ASSURED: u32 = 1 << 2;
const IPS_DYING: u32 = 1 << 9;
/// Time for which a client that an instance has refused is remembered. It covers the first repetitions of its SYN.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which new connections avoid an instance after a refusal.
const AVOID_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of random choices after which a connection takes an avoided instance.
const MAX_CHOICES: usize = 12;

/// Kernel settings of the router. They require its table, which replaces the reverse path filter of the host's link.
pub(super) const SYSCTLS: &[(&str, &str)] = &[
    ("net.ipv4.conf.host0.rp_filter", "0"),
    ("net.ipv4.conf.ingress0.rp_filter", "0"),
    // The filter of a container's link, and ICMP errors, need the mark to find a client.
    ("net.ipv4.conf.all.src_valid_mark", "1"),
    ("net.ipv4.fwmark_reflect", "1"),
    ("net.netfilter.nf_conntrack_tcp_be_liberal", "1"),
    // The host has verified the checksums, and has its own entry for each closed connection.
    ("net.netfilter.nf_conntrack_checksum", "0"),
    ("net.netfilter.nf_conntrack_tcp_timeout_time_wait", "10"),
];

pub(super) fn rules(uplink: &str) -> [Rule; 9] {
    use Mark::{ToHost, ToInstance, ToNode, ToUplink};
    let remote = Ipv4Net::from(*TUNNEL_REMOTE.ip());
    [
        // The tunnel needs any route until the table has replaced its destination.
        lookup(60, TABLE_HOST).iif("lo").to(remote),
        ToInstance.select(lookup(61, TABLE_MAIN)),
        // The reverse path filter of a container's link looks up a reply with its links exchanged.
        ToHost.select(lookup(61, TABLE_MAIN).iif(ROUTER_LINK)),
        ToNode.select(lookup(61, TABLE_MAIN).iif(TUNNEL_LINK)),
        ToUplink.select(lookup(61, TABLE_MAIN).iif(uplink)),
        ToUplink.select(lookup(62, TABLE_UPLINK)),
        ToHost.select(lookup(62, TABLE_HOST)),
        ToNode.select(lookup(62, TABLE_TUNNEL)),
        // An error would end the client's attempt, which can still reach another instance.
        ToInstance.select(Rule::new(62, RuleAction::Blackhole)),
    ]
}

pub(super) fn routes(node: NodeAddr, uplink: &str) -> [Route; 3] {
    [
        (ROUTER_LINK, TABLE_HOST),
        (TUNNEL_LINK, TABLE_TUNNEL),
        (uplink, TABLE_UPLINK),
    ]
    .map(|(link, table)| {
        let route = Route::new(Ipv4Net::default()).link(link);
        route.source(node.docker()).table(table)
    })
}

/// The overlay, as far as the table depends on it.
#[derive(Debug, Clone, Copy)]
pub(super) struct OverlayPath<'a> {
    pub(super) uplink: &'a Uplink,
    /// In bytes.
    pub(super) mtu: u16,
    /// Whether the path to a peer has a lower MTU. Only VXLAN's datagrams are fragmented for it.
    pub(super) has_narrow_path: bool,
}

pub(super) fn table(node: NodeAddr, path: OverlayPath<'_>, plan: &IngressPlan) -> Table {
    let (uplink, mtu) = (path.uplink.link.as_str(), path.mtu);
    let (mut origin, mut select_inline) = (mark_origin(node, uplink), Vec::new());
    if path.uplink.has_client_prefixes {
        origin.extend(inline_form::decode(uplink));
        if !path.has_narrow_path {
            select_inline = inline_form::select(node);
        }
    }
    origin.extend(track_only_system_addresses());
    let forward = vec![
        vec![PacketMark(0), Accept],
        // No instance has this URL. Without the mark, the reset takes the ordinary route to the proxy.
        vec![
            Destination(range(URL_ADDRESSES)),
            SetPacketMark(0),
            Refuse(Tcp),
        ],
        vec![
            is_tcp(),
            Equals(Field::TcpFlags.masked([TCP_SYN], [0]), vec![TCP_SYN]),
            LimitSegmentSize(mtu - TUNNEL_OVERHEAD - SEGMENT_OVERHEAD),
        ],
        // The address of the instance has moved to another node.
        vec![
            PacketMark(Mark::ToInstance.number()),
            Equals(Field::OutputLinkName.into(), link_key(uplink)),
            Discard,
        ],
        // A connection can outlive its instance, whose address another container has now.
        vec![InSet(DESTINATION.into(), "receivers"), Accept],
        vec![is_of_url(), has_direction(REPLY), Accept],
        vec![
            PacketMark(Mark::ToInstance.number()),
            Differs(Field::Protocol.into(), vec![ICMP]),
            Discard,
        ],
    ];
    // The tunnel's socket accepts datagrams at all addresses of the router.
    let input = vec![vec![
        tunnel_port(),
        Differs(
            Field::PacketMark.masked(KIND_MASK, [0; 4]),
            Mark::FromNode.bytes().into(),
        ),
        Discard,
    ]];
    let mut output = vec![vec![
        Mark::ToNode.is_in(Field::PacketMark),
        Destination(range(*TUNNEL_REMOTE.ip())),
        Assign(
            Field::Destination,
            Field::PacketMark.masked(NODE_MASK, TUNNEL_REMOTE.ip().octets()),
        ),
        // All routers have one Ethernet address, and VXLAN drops frames from its own.
        Assign(
            Field::TransportWord(SOURCE_MAC_END),
            Value::Constant(vec![0, 1]),
        ),
        SetPacketMark(0),
        NoTrack,
        Accept,
    ]];
    // The router's ICMP errors belong to the connection that has caused them.
    output.extend(route_by_connection());
    output.extend(track_only_system_addresses());
    let table = sets(node, plan)
        .into_iter()
        .fold(Table::new(TABLE_NAME), Table::set);
    table
        .chain(Hook::FilterPrerouting, BEFORE_TRACKING, origin)
        .chain(Hook::NatPrerouting, DSTNAT, choose_instance(plan))
        .chain(
            Hook::FilterPrerouting,
            AFTER_DSTNAT,
            mark_destination(uplink, select_inline),
        )
        .forward_filter(0, forward)
        .chain(Hook::FilterInput, 0, input)
        .output_route(BEFORE_TRACKING, output)
        .postrouting_filter(AFTER_SRCNAT, inline_form::encode(node))
}

/// [`INSTANCE`] with the link that proves its address.
const SENDER: [Field; 4] = [
    Field::InputLinkName,
    Field::Source,
    Field::Protocol,
    Field::SourcePort,
];
/// The sender of a reply.
const INSTANCE: [Field; 2] = [Field::Source, Field::SourcePort];
/// An instance that refuses a client.
const REFUSAL: [Field; 3] = [Field::Source, Field::Destination, Field::DestinationPort];

/// A container of this node, with the link that proves its address.
const PROXY: [Field; 2] = [Field::InputLinkName, Field::Source];
/// The address of a URL.
const URL: [Field; 2] = [Field::Destination, Field::DestinationPort];

/// Whether a packet belongs to a connection from this node's proxy to a URL.
fn is_of_url() -> Statement {
    let prefix = Field::OriginalDestination.masked(URL_ADDRESSES.netmask().octets(), [0; 4]);
    Equals(prefix, URL_ADDRESSES.network().octets().into())
}

/// Returns a public port or a URL with a random slot. Those with different numbers of instances have different slots.
const fn slot(key: [Field; 2], instances: u32) -> [Field; 3] {
    let (first, count) = (instances << 16, instances);
    [key[0], key[1], Field::Random { first, count }]
}

/// Returns the map from each [`slot`] to its instance.
fn slots<'a>(
    name: &'static str,
    key: [Field; 2],
    entries: impl Iterator<Item = (Vec<u8>, &'a PortTargets)>,
) -> Set {
    let mut elements = Vec::new();
    for (entry, all) in entries {
        let slots = (all.targets.len() as u32) << 16..;
        for (slot, target) in slots.zip(all.targets.keys()) {
            let (ip, number) = (target.ip().octets(), target.port().to_be_bytes());
            let key = concatenate(&[&entry, &slot.to_ne_bytes()]);
            elements.push((key, concatenate(&[&ip, &number])));
        }
    }
    Set::map(name, &slot(key, 1), &INSTANCE, elements.into_iter())
}

fn sets(node: NodeAddr, plan: &IngressPlan) -> [Set; 9] {
    let mut nodes = BTreeMap::new();
    let all = plan.ports.values().chain(plan.urls.values());
    for (target, owner) in all.flat_map(|all| &all.targets) {
        let owner = if *owner == node {
            [0, 0]
        } else {
            owner.octets()
        };
        let mark = Mark::Entry.with_node(owner);
        nodes.insert(target.ip().octets().to_vec(), mark.to_vec());
    }
    let ports = plan.ports.iter().map(|(port, all)| (port_key(*port), all));
    let urls = plan.urls.iter().map(|(address, all)| {
        let (ip, port) = (address.ip().octets(), address.port().to_be_bytes());
        (concatenate(&[&ip, &port]), all)
    });
    let proxies = (plan.local_proxies.iter())
        .map(|ip| concatenate(&[&link_key(&link_name(*ip)), &ip.octets()]));
    let mut local = BTreeSet::new();
    for (ip, ports) in &plan.local_instances {
        let ports = ports.iter();
        local.extend(ports.map(|it| {
            (
                *ip,
                keys::port(keys::protocol(it.public()), it.container_port()),
            )
        }));
    }
    let receivers = local.iter().map(|(ip, port)| destination_key(*ip, *port));
    let senders = local
        .iter()
        .map(|(ip, port)| concatenate(&[&link_key(&link_name(*ip)), &destination_key(*ip, *port)]));
    [
        slots("targets", PORT, ports),
        slots("urls", URL, urls),
        Set::new("proxies", &PROXY, proxies),
        Set::map(
            "nodes",
            &[Field::Destination],
            &[Field::ConnectionMark],
            nodes.into_iter(),
        ),
        Set::new("receivers", &DESTINATION, receivers),
        Set::new("senders", &SENDER, senders),
        Set::dynamic(CONNECTIONS, &PORT, 1 << 17, None),
        Set::dynamic("retried", &REFUSAL, 1 << 16, Some(RETRY_TIMEOUT)),
        Set::dynamic("avoided", &INSTANCE, 1 << 16, Some(AVOID_TIMEOUT)),
    ]
}

const fn tunnel_port() -> Statement {
    DestinationPort(Udp, TUNNEL_REMOTE.port()..=TUNNEL_REMOTE.port())
}

/// Application containers must neither pay for connection tracking nor be able to fill its table, also while no agent runs.
fn track_only_system_addresses() -> [Vec<Statement>; 2] {
    [
        vec![
            Source(SYSTEM_ADDRESSES),
            Destination(SYSTEM_ADDRESSES),
            Accept,
        ],
        vec![NoTrack],
    ]
}

/// Selects the packets that can belong to ingress.
///
/// A client can use the same source port at two nodes. The zones keep such connections apart, and NAT then changes one of the ports.
fn mark_origin(node: NodeAddr, uplink: &str) -> Vec<Vec<Statement>> {
    let host_zone = Assign(Field::OriginalZone, Value::Constant(HOST_ZONE.into()));
    vec![
        vec![
            Destination(range(INGRESS_ADDRESS)),
            InputLink(ROUTER_LINK),
            SetPacketMark(Mark::FromHost.number()),
            host_zone.clone(),
            Accept,
        ],
        vec![
            Destination(range(URL_ADDRESSES)),
            InSet(PROXY.into(), "proxies"),
            is_tcp(),
            SetPacketMark(Mark::FromProxy.number()),
            host_zone.clone(),
            Accept,
        ],
        vec![
            InputLink(ROUTER_LINK),
            Differs(Field::Source.into(), node.overlay().octets().into()),
            Discard,
        ],
        // A packet in the tunnel keeps the mark of its datagram.
        vec![InputLink(TUNNEL_LINK), assign_zone(), Accept],
        vec![
            Source(range(SystemSubnet::Docker.cidr())),
            Equals(Field::InputLinkName.into(), link_key(uplink)),
            Destination(range(node.docker())),
            tunnel_port(),
            Mark::FromNode.assign_with_node(Field::Source),
            NoTrack,
            Accept,
        ],
        // Only clients of ingress have no ordinary route.
        vec![
            InSet(SENDER.into(), "senders"),
            Differs(Field::Destination.into(), ROUTER_ADDRESS.octets().into()),
            Equals(Field::DestinationLink.into(), vec![0; 4]),
            SetPacketMark(Mark::FromInstance.number()),
            host_zone,
            Accept,
        ],
    ]
}

/// Has rules for each number of instances, however many ports and URLs there are.
fn choose_instance(plan: &IngressPlan) -> Vec<Vec<Statement>> {
    let is_from = |mark: Mark| PacketMark(mark.number());
    let mut rules = vec![vec![
        is_from(Mark::FromHost),
        Count(PORT.into(), CONNECTIONS),
    ]];
    let of_ports = (plan.ports.values()).map(|all| all.targets.len() as u32);
    let of_urls = (plan.urls.values()).map(|all| all.targets.len() as u32);
    for (mark, key, map, counts) in [
        (
            Mark::FromHost,
            PORT,
            "targets",
            BTreeSet::from_iter(of_ports),
        ),
        (Mark::FromProxy, URL, "urls", BTreeSet::from_iter(of_urls)),
    ] {
        for count in counts.into_iter().filter(|count| *count > 0) {
            let instance = Value::Lookup(slot(key, count).into(), map);
            let choice = vec![is_from(mark), DnatUnlessIn(instance.clone(), "avoided")];
            rules.extend(vec![choice; if count > 1 { MAX_CHOICES } else { 0 }]);
            rules.push(vec![is_from(mark), DnatTo(instance)]);
        }
    }
    rules
}

/// Stores the other node in each new connection, and drops the packets that belong to none.
fn mark_destination(uplink: &str, select_inline: Vec<Vec<Statement>>) -> Vec<Vec<Statement>> {
    let is_new = || Equals(Field::ConnectionMark.into(), vec![0; 4]);
    let node_of_instance = Value::Lookup(vec![Field::Destination], "nodes");
    // The kernel deletes a connection whose only reply is a reset. If that is dropped, the client's next SYN gets another instance.
    let status = Field::ConnectionStatus.masked((IPS_DYING | IPS_ASSURED).to_ne_bytes(), [0; 4]);
    let is_refusal = [
        Equals(status, IPS_DYING.to_ne_bytes().into()),
        Mark::Entry.is_in(Field::ConnectionMark),
        is_tcp(),
        Equals(Field::TcpFlags.masked([TCP_RST], [0]), vec![TCP_RST]),
        has_direction(REPLY),
    ];
    let pass_second = |to: Mark| {
        [
            InSet(REFUSAL.into(), "retried"),
            SetPacketMark(to.number()),
            Accept,
        ]
    };
    let store_node = |from: Mark| {
        vec![
            is_new(),
            PacketMark(from.number()),
            Assign(Field::ConnectionMark, node_of_instance.clone()),
        ]
    };
    let drop_first = [
        Remember(INSTANCE.into(), "avoided"),
        Remember(REFUSAL.into(), "retried"),
        Discard,
    ];
    let mut rules = vec![
        vec![PacketMark(0), Accept],
        vec![
            tunnel_port(),
            Equals(Field::InputLinkName.into(), link_key(uplink)),
            Accept,
        ],
        store_node(Mark::FromHost),
        store_node(Mark::FromProxy),
        vec![
            is_new(),
            Mark::FromNode.is_in(Field::PacketMark),
            InSet(DESTINATION.into(), "receivers"),
            Assign(Field::ConnectionMark, Field::PacketMark.into()),
        ],
        [
            &is_refusal[..],
            &[is_of_url()],
            &pass_second(Mark::ToInstance),
        ]
        .concat(),
        [&is_refusal[..], &pass_second(Mark::ToHost)].concat(),
        [&is_refusal[..], &drop_first].concat(),
    ];
    rules.extend(select_inline);
    rules.extend(route_by_connection());
    rules.push(vec![
        PacketMark(Mark::FromInstance.number()),
        SetPacketMark(0),
        Accept,
    ]);
    // Any route leads to the rule that refuses it. Earlier kernels cannot refuse a packet in this chain.
    rules.push(vec![
        PacketMark(Mark::FromProxy.number()),
        SetPacketMark(Mark::ToHost.number()),
        Accept,
    ]);
    rules.push(vec![Discard]);
    rules
}

fn route_by_connection() -> [Vec<Statement>; 5] {
    let mark = Field::ConnectionMark;
    let is_local = Equals(mark.into(), Mark::Entry.bytes().into());
    let to = |mark: Mark| SetPacketMark(mark.number());
    [
        // The proxy is a container of this node, so it has the route of an instance.
        vec![
            Mark::Entry.is_in(mark),
            has_direction(REPLY),
            is_of_url(),
            to(Mark::ToInstance),
            Accept,
        ],
        vec![
            Mark::Entry.is_in(mark),
            has_direction(REPLY),
            to(Mark::ToHost),
            Accept,
        ],
        vec![is_local, to(Mark::ToInstance), Accept],
        vec![
            Mark::FromNode.is_in(mark),
            has_direction(ORIGINAL),
            to(Mark::ToInstance),
            Accept,
        ],
        vec![
            Differs(mark.into(), vec![0; 4]),
            Mark::ToNode.assign_with_node(mark),
            Accept,
        ],
    ]
}
