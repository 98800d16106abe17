//! The layout of the four message types (section 5.4 of the paper). All numbers are little-endian.

use std::ops::Range;

/// Length of an initiation, in bytes.
pub(in super::super) const INITIATION_LEN: usize = 148;
/// Length of a response, in bytes.
pub(in super::super) const RESPONSE_LEN: usize = 92;
/// Length of a cookie reply, in bytes.
pub(in super::super) const COOKIE_REPLY_LEN: usize = 64;
/// Length of the header of a data message: type, receiver and counter.
pub(in super::super) const DATA_HEADER_LEN: usize = 16;
/// Length of the authentication tag (Poly1305) after an encrypted packet.
pub(in super::super) const TAG_LEN: usize = 16;
/// Number of bytes that a data message adds to a packet.
pub(in super::super) const DATA_OVERHEAD: usize = DATA_HEADER_LEN + TAG_LEN;

/// Length of a MAC. Initiations and responses end with two of them.
pub(super) const MAC_LEN: usize = 16;
/// The Noise message in an initiation, after type and sender.
pub(super) const INITIATION_NOISE: Range<usize> = 8..INITIATION_LEN - 2 * MAC_LEN;
/// The Noise message in a response, after type, sender and receiver.
pub(super) const RESPONSE_NOISE: Range<usize> = 12..RESPONSE_LEN - 2 * MAC_LEN;

/// The type of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum MessageType {
    Initiation,
    Response,
    CookieReply,
    Data,
}

impl MessageType {
    /// Determines the type from the first bytes and the length. `None` if the datagram is not a WireGuard message.
    pub(in super::super) fn of(datagram: &[u8]) -> Option<Self> {
        match (datagram.first_chunk()?, datagram.len()) {
            ([1, 0, 0, 0], INITIATION_LEN) => Some(Self::Initiation),
            ([2, 0, 0, 0], RESPONSE_LEN) => Some(Self::Response),
            ([3, 0, 0, 0], COOKIE_REPLY_LEN) => Some(Self::CookieReply),
            ([4, 0, 0, 0], DATA_OVERHEAD..) => Some(Self::Data),
            _ => None,
        }
    }
}

/// Returns the first four bytes of a message of this type.
pub(in super::super) const fn type_bytes(message_type: MessageType) -> [u8; 4] {
    let type_number = match message_type {
        MessageType::Initiation => 1,
        MessageType::Response => 2,
        MessageType::CookieReply => 3,
        MessageType::Data => 4,
    };
    [type_number, 0, 0, 0]
}

/// Reads a number at an offset. Returns 0 if the message is too short.
pub(super) fn read_u32(message: &[u8], offset: usize) -> u32 {
    let bytes = message.get(offset..).and_then(<[u8]>::first_chunk);
    bytes.copied().map_or(0, u32::from_le_bytes)
}

/// Returns the index of the sender of an initiation or a response.
pub(super) fn sender_index(message: &[u8]) -> u32 {
    read_u32(message, 4)
}

/// Returns the index of the receiver of a response or a cookie reply.
pub(in super::super) fn receiver_index(message_type: MessageType, message: &[u8]) -> u32 {
    read_u32(
        message,
        if message_type == MessageType::Response {
            8
        } else {
            4
        },
    )
}

/// Returns the index of the receiver of a data message. `None` for other messages.
pub(in super::super) fn data_receiver_index(datagram: &[u8]) -> Option<u32> {
    (MessageType::of(datagram) == Some(MessageType::Data)).then(|| read_u32(datagram, 4))
}
