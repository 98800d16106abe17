//! Encodes the statements of a rule. Attribute numbers are those of `linux/netfilter/nf_tables.h`, named in the comments.
//!
//! The crate `netlink-packet-netfilter` (0.4) is not used, because it lacks the expressions for NAT and connection tracking.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use super::{Field, SET_NAME, Statement, Value};
use crate::TransportProtocol;
use crate::netfilter::{Attributes, attributes};

const NFT_META_OIFKIND: i32 = 27;
const NFT_SOCKET_TRANSPARENT: i32 = 0;
const NFT_SOCKET_WILDCARD: i32 = 2;
const NFT_CT_ZONE: i32 = 17;
const NFT_CT_DST_IP: i32 = 20;
pub(super) const NFT_OBJECT_CT_TIMEOUT: i32 = 7;
const NFT_FIB_RESULT_OIF: i32 = 1;
const NFT_FIB_RESULT_ADDRTYPE: i32 = 3;
const NFTA_FIB_F_DADDR: i32 = 2;
const ICMP_PORT_UNREACH: u8 = 3;
const IPS_DST_NAT: u32 = 1 << 5;
const IP_CT_DIR_ORIGINAL: u8 = 0;
const IP_CT_DIR_REPLY: u8 = 1;
/// The register through which an expression passes a value to the next one.
const REGISTER: i32 = libc::NFT_REG_1;
/// The first four bytes of [`REGISTER`].
const FIRST_WORD: i32 = libc::NFT_REG32_00;
const PORT_REGISTER: i32 = libc::NFT_REG_2;

/// The expression that has a field, with its arguments.
enum Location {
    Header(i32, i32),
    Packet(i32),
    Connection(i32),
    Route(i32),
    Socket(i32),
    Random(u32, u32),
}

fn location(field: Field) -> Location {
    use Location::{Connection, Header, Packet, Random, Route, Socket};
    use libc::{NFT_PAYLOAD_NETWORK_HEADER as IP, NFT_PAYLOAD_TRANSPORT_HEADER as TRANSPORT};
    match field {
        Field::Source => Header(IP, 12),
        Field::Destination => Header(IP, 16),
        Field::SourcePort => Header(TRANSPORT, 0),
        Field::DestinationPort => Header(TRANSPORT, 2),
        Field::TransportWord(offset) => Header(TRANSPORT, offset.into()),
        Field::IpHeaderBytes { offset, .. } => Header(IP, offset.into()),
        Field::UrgentPointer => Header(TRANSPORT, 18),
        Field::TcpFlags => Header(TRANSPORT, 13),
        Field::Protocol => Packet(libc::NFT_META_L4PROTO),
        Field::InputLinkIndex => Packet(libc::NFT_META_IIF),
        Field::InputLinkName => Packet(libc::NFT_META_IIFNAME),
        Field::OutputLinkName => Packet(libc::NFT_META_OIFNAME),
        Field::PacketMark => Packet(libc::NFT_META_MARK),
        Field::ConnectionMark => Connection(libc::NFT_CT_MARK),
        Field::ConnectionStatus => Connection(libc::NFT_CT_STATUS),
        Field::ConnectionDirection => Connection(libc::NFT_CT_DIRECTION),
        Field::OriginalZone => Connection(NFT_CT_ZONE),
        Field::OriginalDestination | Field::ReplyDestination => Connection(NFT_CT_DST_IP),
        Field::DestinationType => Route(NFT_FIB_RESULT_ADDRTYPE),
        Field::DestinationLink => Route(NFT_FIB_RESULT_OIF),
        Field::SocketIsTransparent => Socket(NFT_SOCKET_TRANSPARENT),
        Field::SocketIsWildcard => Socket(NFT_SOCKET_WILDCARD),
        Field::Random { first, count } => Random(first, count),
    }
}

/// `NFTA_PAYLOAD_{BASE,OFFSET,LEN}`
fn in_header(register: Attributes, header: i32, offset: i32, field: Field) -> Attributes {
    let start = register.number(2, header).number(3, offset);
    start.number(4, field.length() as i32)
}

/// `NFTA_CT_{KEY,DIRECTION}`
fn in_connection(register: Attributes, key: i32, field: Field) -> Attributes {
    let value = register.number(2, key);
    match field {
        Field::OriginalZone | Field::OriginalDestination => value.bytes(3, &[IP_CT_DIR_ORIGINAL]),
        Field::ReplyDestination => value.bytes(3, &[IP_CT_DIR_REPLY]),
        _ => value,
    }
}

/// Returns the name of the object of a [`Statement::SetUdpTimeout`].
pub(super) fn timeout_name(seconds: u16) -> String {
    format!("udp-{seconds}")
}

/// `NFTA_LOOKUP_{SET,SREG}`
fn in_set(name: &str) -> Attributes {
    attributes().text(1, name).number(2, REGISTER)
}

/// `NFTA_DYNSET_{SET_NAME,OP,SREG_KEY}`
fn update_of(name: &str) -> Attributes {
    let set = attributes().text(1, name);
    set.number(3, libc::NFT_DYNSET_OP_UPDATE)
        .number(4, REGISTER)
}

/// `NFTA_NAT_{TYPE,FAMILY,REG_ADDR_MIN}`
fn nat_of(kind: i32) -> Attributes {
    let nat = attributes().number(1, kind).number(2, libc::NFPROTO_IPV4);
    nat.number(3, REGISTER)
}

/// The encoded expressions of a rule.
#[derive(Default)]
pub(super) struct Expressions(pub(super) Attributes);

impl Expressions {
    pub(super) fn statement(self, statement: &Statement) -> Self {
        match statement {
            Statement::Source(range) => self.address_in(Field::Source, range),
            Statement::Destination(range) => self.address_in(Field::Destination, range),
            Statement::SourceInSet => self.address_in_set(Field::Source),
            Statement::DestinationInSet => self.address_in_set(Field::Destination),
            Statement::SourcePort(protocol, port) => self
                .has_protocol(*protocol)
                .field_equals(Field::SourcePort, &port.to_be_bytes()),
            Statement::DestinationPort(protocol, ports) => self
                .has_protocol(*protocol)
                .read(Field::DestinationPort, REGISTER)
                .between(&ports.start().to_be_bytes(), &ports.end().to_be_bytes()),
            Statement::InputLink(name) => self.has_text(libc::NFT_META_IIFNAME, name),
            Statement::OutputLink(name) => self.has_text(libc::NFT_META_OIFNAME, name),
            Statement::OutputLinkKind(kind) => self.has_text(NFT_META_OIFKIND, kind),
            Statement::PacketMark(mark) => {
                self.field_equals(Field::PacketMark, &mark.to_ne_bytes())
            }
            Statement::WasRedirected => self
                .field_equals(Field::ConnectionDirection, &[IP_CT_DIR_ORIGINAL])
                .read(Field::ConnectionStatus, REGISTER)
                .has_bits(IPS_DST_NAT),
            Statement::ConnectionMark(mark) => {
                self.field_equals(Field::ConnectionMark, &mark.to_ne_bytes())
            }
            Statement::SetConnectionMark(mark) => self
                .load_value(REGISTER, &mark.to_ne_bytes())
                .store(Field::ConnectionMark),
            Statement::SetPacketMark(mark) => self
                .load_value(REGISTER, &mark.to_ne_bytes())
                .store(Field::PacketMark),
            Statement::Dnat(to) => self.nat(libc::NFT_NAT_DNAT, *to),
            // `NFTA_NAT_{TYPE,FAMILY,REG_PROTO_MIN}`
            Statement::DnatIpv6Port(port) => {
                let nat = attributes()
                    .number(1, libc::NFT_NAT_DNAT)
                    .number(2, libc::NFPROTO_IPV6);
                self.load_value(PORT_REGISTER, &port.to_be_bytes())
                    .push("nat", &nat.number(5, PORT_REGISTER))
            }
            Statement::Snat(ip) => self.nat(libc::NFT_NAT_SNAT, SocketAddrV4::new(*ip, 0)),
            Statement::Masquerade => self.push("masq", &attributes()),
            Statement::NoTrack => self.push("notrack", &attributes()),
            Statement::Accept => self.verdict(libc::NF_ACCEPT),
            Statement::Discard => self.verdict(libc::NF_DROP),
            Statement::Equals(value, bytes) => self.compute(value).equals(bytes),
            Statement::Differs(value, bytes) => {
                self.compute(value).compare(libc::NFT_CMP_NEQ, bytes)
            }
            Statement::InSet(key, set) => self.read_all(key).push("lookup", &in_set(set)),
            Statement::Assign(field, value) => self.compute(value).store(*field),
            Statement::Remember(key, set) => self.read_all(key).push("dynset", &update_of(set)),
            // `NFTA_DYNSET_EXPR`
            Statement::Count(key, set) => {
                let counter = attributes().text(1, "counter").nested(2, &attributes());
                self.read_all(key)
                    .push("dynset", &update_of(set).nested(7, &counter))
            }
            Statement::DnatTo(value) => self.compute(value).dnat_to_register(),
            // `NFTA_LOOKUP_FLAGS`
            Statement::DnatUnlessIn(value, set) => self
                .compute(value)
                .push("lookup", &in_set(set).number(5, libc::NFT_LOOKUP_F_INV))
                .dnat_to_register(),
            Statement::SnatTo(value) => {
                self.compute(value).push("nat", &nat_of(libc::NFT_NAT_SNAT))
            }
            // `NFTA_REJECT_{TYPE,ICMP_CODE}`
            Statement::Refuse(protocol) => {
                let reject = match protocol {
                    TransportProtocol::Tcp => attributes().number(1, libc::NFT_REJECT_TCP_RST),
                    TransportProtocol::Udp => attributes()
                        .number(1, libc::NFT_REJECT_ICMP_UNREACH)
                        .bytes(2, &[ICMP_PORT_UNREACH]),
                };
                self.has_protocol(*protocol).push("reject", &reject)
            }
            // `NFTA_OBJREF_IMM_{TYPE,NAME}`
            Statement::SetUdpTimeout(seconds) => {
                let object = attributes().number(1, NFT_OBJECT_CT_TIMEOUT);
                self.push("objref", &object.text(2, &timeout_name(*seconds)))
            }
            // `NFTA_EXTHDR_{TYPE,OFFSET,LEN,OP,SREG}` for the option 2 of TCP. The kernel never raises its value.
            Statement::LimitSegmentSize(bytes) => {
                let option = attributes().bytes(2, &[2]).number(3, 2).number(4, 2);
                self.load_value(REGISTER, &bytes.to_be_bytes())
                    .push("exthdr", &option.number(6, 1).number(7, REGISTER))
            }
        }
    }

    fn compute(self, value: &Value) -> Self {
        match value {
            Value::Constant(bytes) => self.load_value(REGISTER, bytes),
            Value::Field(field) => self.read(*field, REGISTER),
            Value::Masked(field, mask, xor) => self.read(*field, REGISTER).bitwise(mask, xor),
            // `NFTA_BITWISE_{SREG,DREG,LEN,OP,DATA}`. The operations 1 and 2 shift to the left and to the right.
            Value::SecondHalf(field) => {
                let registers = attributes().number(1, REGISTER).number(2, REGISTER);
                let operation = if cfg!(target_endian = "big") { 1 } else { 2 };
                let shift = registers.number(3, 4).number(6, operation);
                let shift = shift.data(7, &16_u32.to_ne_bytes());
                self.read(*field, REGISTER).push("bitwise", &shift)
            }
            // `NFTA_LOOKUP_DREG`
            Value::Lookup(key, map) => self
                .read_all(key)
                .push("lookup", &in_set(map).number(3, REGISTER)),
        }
    }

    /// Loads a concatenation, beginning at [`REGISTER`].
    fn read_all(mut self, fields: &[Field]) -> Self {
        let mut register = FIRST_WORD;
        for field in fields {
            self = self.read(*field, register);
            register += field.length().div_ceil(4) as i32;
        }
        self
    }

    fn read(self, field: Field, register: i32) -> Self {
        let into = attributes().number(1, register);
        match location(field) {
            // `NFTA_PAYLOAD_DREG`
            Location::Header(header, offset) => {
                self.push("payload", &in_header(into, header, offset, field))
            }
            // `NFTA_META_{DREG,KEY}`
            Location::Packet(key) => self.push("meta", &into.number(2, key)),
            // `NFTA_CT_DREG`
            Location::Connection(key) => self.push("ct", &in_connection(into, key, field)),
            // `NFTA_FIB_{DREG,RESULT,FLAGS}`
            Location::Route(result) => {
                self.push("fib", &into.number(2, result).number(3, NFTA_FIB_F_DADDR))
            }
            // `NFTA_SOCKET_{KEY,DREG}`
            Location::Socket(key) => {
                self.push("socket", &attributes().number(1, key).number(2, register))
            }
            // `NFTA_NG_{DREG,MODULUS,TYPE,OFFSET}`
            Location::Random(first, count) => {
                let random = into
                    .number(2, count.cast_signed())
                    .number(3, libc::NFT_NG_RANDOM);
                self.push("numgen", &random.number(4, first.cast_signed()))
            }
        }
    }

    /// The kernel rejects fields that cannot be written.
    fn store(self, field: Field) -> Self {
        match location(field) {
            // `NFTA_PAYLOAD_{SREG,CSUM_TYPE,CSUM_OFFSET,CSUM_FLAGS}`
            Location::Header(header @ libc::NFT_PAYLOAD_NETWORK_HEADER, offset) => {
                let payload = in_header(attributes().number(5, REGISTER), header, offset, field);
                let checksum = payload.number(6, libc::NFT_PAYLOAD_CSUM_INET).number(7, 10);
                self.push("payload", &checksum.number(8, 1))
            }
            Location::Header(header, offset) => {
                let source = attributes().number(5, REGISTER);
                let mut payload = in_header(source, header, offset, field);
                if field == Field::UrgentPointer {
                    payload = payload.number(6, libc::NFT_PAYLOAD_CSUM_INET).number(7, 16);
                } else if matches!(field, Field::SourcePort | Field::DestinationPort) {
                    // With this flag, the kernel finds the checksum of the protocol, and keeps a missing one of UDP.
                    payload = payload.number(8, 1);
                }
                self.push("payload", &payload)
            }
            // `NFTA_META_{KEY,SREG}`
            Location::Packet(key) => {
                self.push("meta", &attributes().number(2, key).number(3, REGISTER))
            }
            // `NFTA_CT_SREG`
            Location::Connection(key) => self.push(
                "ct",
                &in_connection(attributes().number(4, REGISTER), key, field),
            ),
            _ => self.push("meta", &attributes()),
        }
    }

    /// `NFTA_NAT_REG_PROTO_MIN`
    fn dnat_to_register(self) -> Self {
        self.push("nat", &nat_of(libc::NFT_NAT_DNAT).number(5, FIRST_WORD + 1))
    }

    fn has_protocol(self, protocol: TransportProtocol) -> Self {
        self.field_equals(Field::Protocol, &[protocol.number()])
    }

    fn field_equals(self, field: Field, value: &[u8]) -> Self {
        self.read(field, REGISTER).equals(value)
    }

    /// `NFTA_IMMEDIATE_{DREG,DATA}` with `NFTA_DATA_VERDICT` and `NFTA_VERDICT_CODE`
    fn verdict(self, code: i32) -> Self {
        let verdict = attributes().nested(2, &attributes().number(1, code));
        let register = attributes().number(1, libc::NFT_REG_VERDICT);
        self.push("immediate", &register.nested(2, &verdict))
    }

    /// `NFTA_LIST_ELEM` with `NFTA_EXPR_{NAME,DATA}`
    fn push(self, name: &str, data: &Attributes) -> Self {
        Self(
            self.0
                .nested(1, &attributes().text(1, name).nested(2, data)),
        )
    }

    /// `NFTA_IMMEDIATE_{DREG,DATA}`
    fn load_value(self, register: i32, value: &[u8]) -> Self {
        self.push(
            "immediate",
            &attributes().number(1, register).data(2, value),
        )
    }

    /// `NFTA_CMP_{SREG,OP,DATA}`
    fn compare(self, operator: i32, value: &[u8]) -> Self {
        let comparison = attributes().number(1, REGISTER).number(2, operator);
        self.push("cmp", &comparison.data(3, value))
    }

    fn equals(self, value: &[u8]) -> Self {
        self.compare(libc::NFT_CMP_EQ, value)
    }

    fn between(self, first: &[u8], last: &[u8]) -> Self {
        match first == last {
            true => self.equals(first),
            false => self
                .compare(libc::NFT_CMP_GTE, first)
                .compare(libc::NFT_CMP_LTE, last),
        }
    }

    fn address_in(self, field: Field, range: &RangeInclusive<Ipv4Addr>) -> Self {
        self.read(field, REGISTER)
            .between(&range.start().octets(), &range.end().octets())
    }

    fn address_in_set(self, field: Field) -> Self {
        self.read(field, REGISTER).push("lookup", &in_set(SET_NAME))
    }

    /// Compares the name or kind of a link. `NFTA_META_{DREG,KEY}`
    fn has_text(self, key: i32, text: &str) -> Self {
        self.push("meta", &attributes().number(1, REGISTER).number(2, key))
            .equals(format!("{text}\0").as_bytes())
    }

    fn has_bits(self, bits: u32) -> Self {
        let bits = bits.to_ne_bytes();
        self.bitwise(&bits, &[0; 4]).equals(&bits)
    }

    /// `NFTA_BITWISE_{SREG,DREG,LEN,MASK,XOR}`
    fn bitwise(self, mask: &[u8], xor: &[u8]) -> Self {
        let registers = attributes().number(1, REGISTER).number(2, REGISTER);
        let operands = registers
            .number(3, mask.len() as i32)
            .data(4, mask)
            .data(5, xor);
        self.push("bitwise", &operands)
    }

    /// `NFTA_NAT_REG_PROTO_MIN` for a port
    fn nat(self, kind: i32, to: SocketAddrV4) -> Self {
        let nat = nat_of(kind);
        let expressions = self.load_value(REGISTER, &to.ip().octets());
        match to.port() {
            0 => expressions.push("nat", &nat),
            port => expressions
                .load_value(PORT_REGISTER, &port.to_be_bytes())
                .push("nat", &nat.number(5, PORT_REGISTER)),
        }
    }
}
