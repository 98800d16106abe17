//! The frame in which a datagram travels to and from a relay.
//!
//! ```text
//! | 0xA2 | 4 | from (2) | to (2) | MAC (8) | payload |
//! ```
//!
//! The MAC belongs to one hop. Payloads authenticate themselves, so it covers only their length and their last bytes.
//!
//! Over IPv6, the header makes a packet of the full size too large, so it is sent in two fragments.
//! If a network drops those, the overlay lowers the MTU of that path.

use arpanet_core::NodeAddr;
use arpanet_core::admission::Secret;
use blake2::Blake2sMac;
use blake2::digest::consts::U8;
use blake2::digest::{KeyInit, Mac};

use crate::tunnel::DEMUX_MAGIC;

pub(super) const PREFIX: [u8; 2] = [DEMUX_MAGIC, 4];
const MAC_START: usize = 6;
pub(super) const HEADER_BYTES: usize = MAC_START + 8;
/// These contain the authentication tag of each payload. A handshake of WireGuard has 16 zeros after its own.
const COVERED_BYTES: usize = 32;

/// The payloads that test a relay. Those of WireGuard begin with 1 to 4, and those of gossip with [`DEMUX_MAGIC`].
pub(super) const PROBE: u8 = 5;
pub(super) const PROBE_REPLY: u8 = 6;

/// The two ends of a relayed path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ends {
    pub(super) from: NodeAddr,
    pub(super) to: NodeAddr,
}

impl Ends {
    /// Returns `None` unless the datagram is a frame with a payload.
    pub(super) fn of(datagram: &[u8]) -> Option<Self> {
        let node = |start: usize| {
            NodeAddr::from_index(u16::from_be_bytes([datagram[start], datagram[start + 1]]))
        };
        (datagram.len() > HEADER_BYTES && datagram.starts_with(&PREFIX)).then(|| {
            Some(Self {
                from: node(2)?,
                to: node(4)?,
            })
        })?
    }

    /// Adds a frame to a buffer.
    pub(super) fn append_frame(self, buffer: &mut Vec<u8>, payload: &[u8], key: &Secret<32>) {
        let start = buffer.len();
        for part in [
            &PREFIX[..],
            &self.from.octets(),
            &self.to.octets(),
            &[0; HEADER_BYTES - MAC_START],
            payload,
        ] {
            buffer.extend_from_slice(part);
        }
        sign(&mut buffer[start..], key);
    }
}

fn mac(frame: &[u8], key: &Secret<32>) -> Option<Blake2sMac<U8>> {
    let mut mac = <Blake2sMac<U8> as KeyInit>::new_from_slice(key.expose()).ok()?;
    mac.update(&frame[..MAC_START]);
    mac.update(&u16::try_from(frame.len()).ok()?.to_be_bytes());
    mac.update(&frame[HEADER_BYTES.max(frame.len().saturating_sub(COVERED_BYTES))..]);
    Some(mac)
}

/// Gives a frame the MAC for its next hop.
pub(super) fn sign(frame: &mut [u8], key: &Secret<32>) {
    if let Some(mac) = mac(frame, key) {
        frame[MAC_START..HEADER_BYTES].copy_from_slice(&mac.finalize().into_bytes());
    }
}

pub(super) fn is_authentic(frame: &[u8], key: &Secret<32>) -> bool {
    mac(frame, key).is_some_and(|mac| mac.verify_slice(&frame[MAC_START..HEADER_BYTES]).is_ok())
}
