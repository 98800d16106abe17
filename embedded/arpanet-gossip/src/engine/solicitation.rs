//! Finds members at addresses that may not be theirs, such as a broadcast address.
//!
//! A solicitation wraps a datagram that belongs to no link. Only the wanted member can decrypt it, and responds with a `Hello` as
//! usual. The following handshake verifies the addresses of both sides. All other receivers ignore a solicitation.

use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::admission::SOLICITATION_PREFIX;

use super::GossipEngine;
use crate::link_table::LinkHeader;
use crate::seal::OpenError;
use crate::wire::{Packet, encode};

impl GossipEngine {
    /// Creates a datagram that makes a member contact its sender, at `reply_port` or else at the source port. Returns `None` if the
    /// node is not a member.
    pub fn solicitation(&mut self, node: NodeAddr, reply_port: Option<u16>) -> Option<Vec<u8>> {
        let header = LinkHeader {
            counter: 1,
            ..LinkHeader::UNLINKED
        };
        let sealed = self.seal(
            &self.member_id(node)?,
            &header,
            &encode(&Packet::Echo),
            None,
        )?;
        Some(
            [
                &SOLICITATION_PREFIX[..],
                &reply_port.unwrap_or(0).to_be_bytes(),
                &sealed,
            ]
            .concat(),
        )
    }

    /// Handles the part of a solicitation that follows its prefix.
    pub(super) fn handle_solicitation(
        &mut self,
        now: Duration,
        mut from: SocketAddr,
        content: &[u8],
    ) {
        let Some((port, sealed)) = content.split_first_chunk() else {
            return;
        };
        if let port @ 1.. = u16::from_be_bytes(*port) {
            from.set_port(port);
        }
        if matches!(
            self.sealer.open(sealed, now),
            Ok(_) | Err(OpenError::UnknownKey)
        ) {
            self.handle_datagram(now, from, sealed);
        }
    }
}
