//! Carries TCP packets between routers without a further header, so that segmentation and receive offloads keep working.
//!
//! The first half of the client's address moves into the urgent pointer. The address of the client's node takes its place, so the
//! tunnel finds the peer by its [`client_prefix`]. No router keeps state for this, and each packet can take VXLAN instead.

use std::net::Ipv4Addr;

use arpanet_core::NodeAddr;
use arpanet_core::addr::OVERLAY;
use arpanet_netlink::nftables::Statement::{Accept, Assign, Differs, Discard, Equals};
use arpanet_netlink::nftables::{Field, Statement, Value};
use ipnet::Ipv4Net;

use super::keys::{is_tcp, link_key};
use super::marks::{Mark, ORIGINAL, REPLY, assign_zone, has_direction};

const SOURCE_START: Field = Field::IpHeaderBytes {
    offset: 12,
    length: 2,
};
const DESTINATION_START: Field = Field::IpHeaderBytes {
    offset: 16,
    length: 2,
};
/// Ends with [`SOURCE_START`], like a mark with its node.
const AROUND_SOURCE_START: Field = Field::IpHeaderBytes {
    offset: 10,
    length: 4,
};
const OVERLAY_OCTET: u8 = OVERLAY.addr().octets()[0];
const TCP_URG: u8 = 0x20;

/// Returns A.B.0.0/16, which stands for the clients of node A.B inside a tunnel. `None` if that is a part of the overlay.
///
/// See [`Uplink::with_client_prefixes`](crate::Uplink::with_client_prefixes).
#[must_use]
pub fn client_prefix(node: NodeAddr) -> Option<Ipv4Net> {
    let [a, b] = node.octets();
    (a != OVERLAY_OCTET).then(|| Ipv4Net::new_assert(Ipv4Addr::new(a, b, 0, 0), 16))
}

/// Marks the tracked packets to other nodes that can have this form.
pub(super) fn select(node: NodeAddr) -> Vec<Vec<Statement>> {
    let mark = Field::ConnectionMark;
    let rule = |conditions: [Statement; 3]| {
        let is_not_urgent = Equals(Field::TcpFlags.masked([TCP_URG], [0]), vec![0]);
        let send = [
            is_tcp(),
            is_not_urgent,
            Mark::ToUplink.assign_with_node(mark),
            Accept,
        ];
        [&conditions[..], &send].concat()
    };
    let has_prefix = Differs(
        mark.masked([0, 0, 255, 0], [0; 4]),
        vec![0, 0, OVERLAY_OCTET, 0],
    );
    let mut rules = vec![rule([
        Mark::FromNode.is_in(mark),
        has_direction(REPLY),
        has_prefix,
    ])];
    let is_remote = Differs(mark.into(), Mark::Entry.bytes().into());
    let requests = rule([Mark::Entry.is_in(mark), has_direction(ORIGINAL), is_remote]);
    rules.extend(client_prefix(node).map(|_| requests));
    rules
}

/// Rewrites the marked packets after NAT.
pub(super) fn encode(node: NodeAddr) -> Vec<Vec<Statement>> {
    let rule = |direction, client: Field, entry: Value| {
        vec![
            Mark::ToUplink.is_in(Field::PacketMark),
            has_direction(direction),
            Assign(Field::UrgentPointer, client.into()),
            Assign(client, entry),
        ]
    };
    vec![
        rule(
            ORIGINAL,
            SOURCE_START,
            Value::Constant(node.octets().into()),
        ),
        rule(
            REPLY,
            DESTINATION_START,
            Value::SecondHalf(Field::PacketMark),
        ),
    ]
}

/// Restores the packets from the uplink before connection tracking.
pub(super) fn decode(uplink: &str) -> Vec<Vec<Statement>> {
    let mut rules = Vec::new();
    for client in [SOURCE_START, DESTINATION_START] {
        let is_encoded = [
            Differs(client.masked([255, 0], [0; 2]), vec![OVERLAY_OCTET, 0]),
            Equals(Field::InputLinkName.into(), link_key(uplink)),
        ];
        // The zone of a reply has no effect, so any node will do.
        let restore = [
            is_tcp(),
            Mark::FromNode.assign_with_node(AROUND_SOURCE_START),
            assign_zone(),
            Assign(client, Field::UrgentPointer.into()),
            Assign(Field::UrgentPointer, Value::Constant(vec![0; 2])),
            Accept,
        ];
        rules.push([&is_encoded[..], &restore].concat());
        rules.push([&is_encoded[..], &[Discard]].concat());
    }
    rules
}
