//! Fields of packets and connections, the values that rules compute from them, and sets of such values.

use std::time::Duration;

/// Something that a rule can read, and in some cases write. Each variant names its equivalent in nft(8).
///
/// Addresses and ports have the network's byte order, and other numbers that of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Field {
    /// `ip saddr`. Writing an address also updates the checksums.
    Source,
    /// `ip daddr`
    Destination,
    /// `@nh,OFFSET,LENGTH`. It can be written only at the start of an address.
    IpHeaderBytes {
        /// In bytes.
        offset: u8,
        /// In bytes.
        length: u8,
    },
    /// `meta l4proto`, one byte
    Protocol,
    /// `th sport`. Writing a port also updates the checksum.
    SourcePort,
    /// `th dport`
    DestinationPort,
    /// Two bytes at this offset from the start of the transport header. Writing them updates no checksum.
    TransportWord(u8),
    /// `tcp flags`, one byte
    TcpFlags,
    /// `tcp urgptr`. Writing it also updates the checksum.
    UrgentPointer,
    /// `iif`
    InputLinkIndex,
    /// `iifname`, 16 bytes
    InputLinkName,
    /// `oifname`, 16 bytes
    OutputLinkName,
    /// `meta mark`
    PacketMark,
    /// `ct mark`
    ConnectionMark,
    /// `ct status`
    ConnectionStatus,
    /// `ct direction`, one byte: 0 for the original direction, and 1 for replies
    ConnectionDirection,
    /// `ct original zone`, two bytes
    OriginalZone,
    /// `ct original ip daddr`
    OriginalDestination,
    /// `fib daddr type`
    DestinationType,
    /// `fib daddr oif`, or 0 without a route to a link
    DestinationLink,
    /// `socket transparent`, one byte. The rule ends if the packet belongs to no local socket.
    SocketIsTransparent,
    /// `numgen random mod COUNT offset FIRST`
    Random {
        /// The lowest number.
        first: u32,
        /// The number of possible values.
        count: u32,
    },
    /// `ct reply ip daddr`
    ReplyDestination,
    /// `socket wildcard`, one byte, since Linux 5.10. The rule ends if the packet belongs to no local socket.
    SocketIsWildcard,
}

impl Field {
    /// Returns the length in bytes, and the number of the type in nft(8).
    const fn layout(self) -> (usize, u32) {
        match self {
            Self::Source
            | Self::Destination
            | Self::OriginalDestination
            | Self::ReplyDestination => (4, 7),
            Self::Protocol => (1, 12),
            Self::SourcePort | Self::DestinationPort => (2, 13),
            Self::IpHeaderBytes { length, .. } => (length as usize, 4),
            Self::TransportWord(_) | Self::UrgentPointer | Self::OriginalZone => (2, 4),
            Self::TcpFlags
            | Self::ConnectionDirection
            | Self::SocketIsTransparent
            | Self::SocketIsWildcard => (1, 4),
            Self::InputLinkIndex | Self::DestinationLink => (4, 20),
            Self::InputLinkName | Self::OutputLinkName => (16, 41),
            // nft(8) needs a type with a fixed length. That of marks has the host's byte order.
            Self::PacketMark
            | Self::ConnectionMark
            | Self::ConnectionStatus
            | Self::DestinationType
            | Self::Random { .. } => (4, 19),
        }
    }

    pub(super) const fn length(self) -> usize {
        self.layout().0
    }

    /// Returns `FIELD & MASK ^ XOR`. Both operands need the same length, which is that of the result.
    #[must_use]
    pub fn masked(self, mask: impl Into<Vec<u8>>, xor: impl Into<Vec<u8>>) -> Value {
        Value::Masked(self, mask.into(), xor.into())
    }
}

/// Bytes that a rule computes for a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Value {
    /// The same bytes for all packets.
    Constant(Vec<u8>),
    /// A field.
    Field(Field),
    /// See [`Field::masked`].
    Masked(Field, Vec<u8>, Vec<u8>),
    /// The last two bytes of a field with four bytes, since Linux 5.6.
    SecondHalf(Field),
    /// `FIELDS map @NAME`. The rule ends if the map lacks the key.
    Lookup(Vec<Field>, &'static str),
}

impl From<Field> for Value {
    fn from(field: Field) -> Self {
        Self::Field(field)
    }
}

/// Encodes the values of several fields as an element of a set.
#[must_use]
pub fn concatenate(values: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for value in values {
        bytes.extend(*value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

/// Returns the length in bytes, and the type, of several concatenated fields.
pub(super) fn concatenation_layout(fields: &[Field]) -> (usize, u32) {
    let layouts = fields.iter().map(|field| field.layout());
    layouts.fold((0, 0), |(length, kind), field| {
        (length + field.0.next_multiple_of(4), kind << 6 | field.1)
    })
}

/// A named set or map. Its keys and data are [concatenations](concatenate) of fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    pub(super) name: &'static str,
    pub(super) key: Vec<Field>,
    /// Empty for a set.
    pub(super) data: Vec<Field>,
    pub(super) elements: Vec<(Vec<u8>, Vec<u8>)>,
    /// The capacity of a set that rules fill.
    pub(super) capacity: Option<u32>,
    pub(super) timeout: Option<Duration>,
}

impl Set {
    /// Creates a set with these keys.
    #[must_use]
    pub fn new(name: &'static str, key: &[Field], keys: impl Iterator<Item = Vec<u8>>) -> Self {
        Self::map(name, key, &[], keys.map(|key| (key, Vec::new())))
    }

    /// Creates a map with these keys and their data. Each key may appear once.
    #[must_use]
    pub fn map(
        name: &'static str,
        key: &[Field],
        data: &[Field],
        elements: impl Iterator<Item = (Vec<u8>, Vec<u8>)>,
    ) -> Self {
        Self {
            name,
            key: key.to_vec(),
            data: data.to_vec(),
            elements: elements.collect(),
            capacity: None,
            timeout: None,
        }
    }

    /// Creates a set that rules fill. An element is removed `timeout` after its last update.
    #[must_use]
    pub fn dynamic(
        name: &'static str,
        key: &[Field],
        capacity: u32,
        timeout: Option<Duration>,
    ) -> Self {
        Self {
            capacity: Some(capacity),
            timeout,
            ..Self::new(name, key, std::iter::empty())
        }
    }
}
