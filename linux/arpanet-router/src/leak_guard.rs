//! The nftables table that drops packets to and from the overlay on all other links of the host.
//!
//! Routing rules cannot prevent such packets: other programs can put their rules first, also while no agent runs. So the table
//! outlives the process.

use arpanet_core::NodeAddr;
use arpanet_netlink::TransportProtocol::{Tcp, Udp};
use arpanet_netlink::nftables::Statement::{
    Accept, Destination, DestinationInSet, DestinationPort, Discard, Equals, InputLink, OutputLink,
    OutputLinkKind, PacketMark, Source, SourceInSet, SourcePort,
};
use arpanet_netlink::nftables::{Field, Hook, Table};
use ipnet::Ipv4Net;

use crate::config::RouterConfig;
use crate::host_policy::UNDERLAY_MARK;
use crate::ingress::INGRESS_ADDRESS;
use crate::router::HOST_LINK;

pub(crate) const TABLE_NAME: &str = "arpanet2-guard";
const ICMP: u8 = 1;
/// Before destination NAT, after which the hook's link is outdated.
const BEFORE_NAT: i32 = -300;
/// After source NAT, which gives replies from published ports the address 10.255.A.B.
const AFTER_NAT: i32 = 300;

/// Returns the table for these claimed prefixes.
pub(crate) fn table(config: &RouterConfig, node: NodeAddr, claimed: &[Ipv4Net]) -> Table {
    let host = node.overlay();
    let mut ports = vec![(Tcp, config.port), (Udp, config.port)];
    ports.extend(config.tunnel_port.map(|port| (Udp, port)));

    let mut output = vec![
        vec![OutputLink(HOST_LINK), Accept],
        vec![OutputLink("lo"), Accept],
        vec![Source(host..=host), Discard],
        // The same packets that skip the host's rules.
        vec![PacketMark(UNDERLAY_MARK), Accept],
    ];
    output.extend(
        ports
            .iter()
            .map(|&(protocol, port)| vec![SourcePort(protocol, port), Accept]),
    );
    output.push(vec![DestinationInSet, Discard]);

    // With br_netfilter, this hook also receives the frames that bridges forward, such as those of weave and of virtual machines.
    // The output chain covers the host's own packets to bridges.
    let mut postrouting = vec![vec![OutputLinkKind("bridge"), Accept]];
    // A client of ingress must not appear as a container or a node. The host's own ICMP errors carry the MTU of the client's link.
    let to_ingress = Destination(INGRESS_ADDRESS..=INGRESS_ADDRESS);
    let is_icmp = Equals(Field::Protocol.into(), vec![ICMP]);
    postrouting.push(vec![
        to_ingress.clone(),
        Source(host..=host),
        is_icmp,
        Accept,
    ]);
    postrouting.push(vec![to_ingress, SourceInSet, Discard]);
    postrouting.extend(output.clone());

    // docker-proxy replies to any UDP source. With a forged one, a container could use it as a relay into the overlay.
    let mut input = Vec::from([HOST_LINK, "lo"].map(|link| vec![InputLink(link), Accept]));
    input.extend(
        ports
            .iter()
            .map(|&(protocol, port)| vec![DestinationPort(protocol, port..=port), Accept]),
    );
    input.push(vec![SourceInSet, Discard]);

    Table::new(TABLE_NAME)
        .address_set(claimed.iter().copied())
        .chain(Hook::FilterInput, BEFORE_NAT, input)
        .chain(Hook::FilterOutput, BEFORE_NAT, output)
        .postrouting_filter(AFTER_NAT, postrouting)
}
