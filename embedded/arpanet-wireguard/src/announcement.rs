//! The data that other nodes need to connect to a node's tunnel.

use std::net::SocketAddr;

use arpanet_core::overlay::Announcement;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

use crate::tunnel::PublicKey;

/// A node's public key (32 bytes), followed by the tunnel's UDP port (2 bytes) if it differs from the overlay's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TunnelAnnouncement {
    pub(crate) key: PublicKey,
    pub(crate) port: Option<u16>,
}

impl TunnelAnnouncement {
    pub(crate) fn encode(self) -> Announcement {
        let port = self.port.map(u16::to_be_bytes);
        let bytes = [
            &self.key.as_bytes()[..],
            port.as_ref().map_or(&[], |port| port),
        ];
        Announcement(bytes.concat().into())
    }

    pub(crate) fn decode(node: NodeAddr, announcement: &Announcement) -> Result<Self> {
        let bytes = &announcement.0[..];
        let invalid_length = || {
            let message = format!(
                "the announcement of node {node} has {} bytes; a WireGuard key has 32, or 34 with a port",
                bytes.len()
            );
            Error::new(ErrorKind::InvalidInput, message)
        };
        let (key, port) = bytes.split_first_chunk().ok_or_else(invalid_length)?;
        let port = match port {
            [] => None,
            [high, low] => Some(u16::from_be_bytes([*high, *low])),
            _ => return Err(invalid_length()),
        };
        let key = PublicKey::from_bytes(*key);
        Ok(Self { key, port })
    }

    /// Returns the endpoint of the tunnel, given the node's own endpoint.
    pub(crate) fn tunnel_endpoint(self, node: SocketAddr) -> SocketAddr {
        SocketAddr::new(node.ip(), self.port.unwrap_or(node.port()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcement_survives_a_round_trip() {
        let node = NodeAddr::new(0, 2).unwrap();
        let key = PublicKey::from_bytes([7; 32]);
        let node_endpoint = "192.0.2.7:4711".parse().unwrap();
        for (port, expected) in [(None, "192.0.2.7:4711"), (Some(51821), "192.0.2.7:51821")] {
            let announced = TunnelAnnouncement { key, port };
            let read = TunnelAnnouncement::decode(node, &announced.encode()).unwrap();
            assert_eq!(read, announced);
            assert_eq!(
                read.tunnel_endpoint(node_endpoint),
                expected.parse().unwrap()
            );
        }
        for length in [0, 31, 33, 35] {
            let bytes = Announcement(vec![1; length].into());
            assert!(
                TunnelAnnouncement::decode(node, &bytes).is_err(),
                "{length}"
            );
        }
    }
}
