//! The keys and conditions that the tables of ingress share.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use arpanet_core::ingress::PublicPort;
use arpanet_netlink::TransportProtocol;
use arpanet_netlink::nftables::{Field, Statement, concatenate};
use ipnet::Ipv4Net;

/// The name of the tables on the host, in the router and in containers.
pub(super) const TABLE_NAME: &str = "arpanet2-ingress";
pub(super) const PORT: [Field; 2] = [Field::Protocol, Field::DestinationPort];
pub(super) const DESTINATION: [Field; 3] =
    [Field::Destination, Field::Protocol, Field::DestinationPort];

pub(super) const fn protocol(port: PublicPort) -> TransportProtocol {
    match port.is_udp() {
        true => TransportProtocol::Udp,
        false => TransportProtocol::Tcp,
    }
}

pub(super) fn port(protocol: TransportProtocol, number: u16) -> PublicPort {
    match protocol {
        TransportProtocol::Udp => PublicPort::udp(number),
        _ => PublicPort::tcp(number),
    }
}

pub(super) fn is_tcp() -> Statement {
    Statement::Equals(
        Field::Protocol.into(),
        vec![TransportProtocol::Tcp.number()],
    )
}

/// Encodes [`PORT`].
pub(super) fn port_key(port: PublicPort) -> Vec<u8> {
    concatenate(&[&[protocol(port).number()], &port.number().to_be_bytes()])
}

/// Encodes [`DESTINATION`].
pub(super) fn destination_key(ip: Ipv4Addr, port: PublicPort) -> Vec<u8> {
    concatenate(&[&ip.octets(), &port_key(port)])
}

/// Encodes the name of a link.
pub(super) fn link_key(name: &str) -> Vec<u8> {
    let mut key = Vec::from(name);
    key.resize(16, 0);
    key
}

pub(super) fn range(prefix: impl Into<Ipv4Net>) -> RangeInclusive<Ipv4Addr> {
    let prefix = prefix.into();
    prefix.network()..=prefix.broadcast()
}
