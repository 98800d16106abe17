//! Encodes transactions of nftables. Attribute numbers are those of `linux/netfilter/nf_tables.h`, named in the comments.
//!
//! The crate `netlink-packet-netfilter` (0.4) is not used, because it lacks the expressions for NAT and connection tracking.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;
use rtnetlink::packet_core::{NLA_F_NESTED, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST};

use super::{Statement, Table};
use crate::TransportProtocol;

/// Size of `struct nlmsghdr` and `struct nfgenmsg`.
const HEADER_BYTES: usize = 20;
const NFT_TABLE_F_OWNER: i32 = 2;
const NFT_META_OIFKIND: i32 = 27;
const SET_NAME: &str = "addresses";
/// The number by which nft(8) recognizes the keys of a set as IPv4 addresses.
const TYPE_IPADDR: i32 = 7;
/// Keeps a list of set elements below the 64 KiB of an attribute.
const PREFIXES_PER_MESSAGE: usize = 1000;
const IPS_DST_NAT: u32 = 1 << 5;
const IP_CT_DIR_ORIGINAL: u8 = 0;
/// The register through which an expression passes a value to the next one.
const REGISTER: i32 = libc::NFT_REG_1;
const PORT_REGISTER: i32 = libc::NFT_REG_2;

/// Encoded netlink attributes.
#[derive(Default)]
struct Attributes(Vec<u8>);

fn attributes() -> Attributes {
    Attributes::default()
}

impl Attributes {
    fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend((4 + value.len() as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    fn number(self, kind: u16, value: i32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, format!("{value}\0").as_bytes())
    }

    fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }

    /// Adds a nested `NFTA_DATA_VALUE`.
    fn data(self, kind: u16, value: &[u8]) -> Self {
        self.nested(kind, &attributes().bytes(1, value))
    }
}

/// The encoded expressions of a rule.
#[derive(Default)]
struct Expressions(Attributes);

impl Expressions {
    fn statement(self, statement: &Statement) -> Self {
        match statement {
            Statement::Source(range) => self.address_in(12, range),
            Statement::Destination(range) => self.address_in(16, range),
            Statement::SourceInSet => self.address_in_set(12),
            Statement::DestinationInSet => self.address_in_set(16),
            Statement::SourcePort(protocol, port) => self.port_in(*protocol, 0, &(*port..=*port)),
            Statement::DestinationPort(protocol, ports) => self.port_in(*protocol, 2, ports),
            Statement::InputLink(name) => self.has_text(libc::NFT_META_IIFNAME, name),
            Statement::OutputLink(name) => self.has_text(libc::NFT_META_OIFNAME, name),
            Statement::OutputLinkKind(kind) => self.has_text(NFT_META_OIFKIND, kind),
            Statement::PacketMark(mark) => self
                .load("meta", libc::NFT_META_MARK)
                .equals(&mark.to_ne_bytes()),
            Statement::WasRedirected => self
                .load("ct", libc::NFT_CT_DIRECTION)
                .equals(&[IP_CT_DIR_ORIGINAL])
                .load("ct", libc::NFT_CT_STATUS)
                .has_bits(IPS_DST_NAT),
            Statement::ConnectionMark(mark) => self
                .load("ct", libc::NFT_CT_MARK)
                .equals(&mark.to_ne_bytes()),
            // `NFTA_CT_KEY`, `NFTA_CT_SREG`
            Statement::SetConnectionMark(mark) => {
                self.load_value(REGISTER, &mark.to_ne_bytes()).push(
                    "ct",
                    &attributes()
                        .number(2, libc::NFT_CT_MARK)
                        .number(4, REGISTER),
                )
            }
            // `NFTA_META_KEY`, `NFTA_META_SREG`
            Statement::SetPacketMark(mark) => self.load_value(REGISTER, &mark.to_ne_bytes()).push(
                "meta",
                &attributes()
                    .number(2, libc::NFT_META_MARK)
                    .number(3, REGISTER),
            ),
            Statement::Dnat(to) => self.nat(libc::NFT_NAT_DNAT, *to),
            Statement::Snat(ip) => self.nat(libc::NFT_NAT_SNAT, SocketAddrV4::new(*ip, 0)),
            Statement::Masquerade => self.push("masq", &attributes()),
            Statement::NoTrack => self.push("notrack", &attributes()),
            Statement::Accept => self.verdict(libc::NF_ACCEPT),
            Statement::Discard => self.verdict(libc::NF_DROP),
        }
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

    /// `NFTA_{META,CT}_{DREG,KEY}`
    fn load(self, name: &str, key: i32) -> Self {
        self.push(name, &attributes().number(1, REGISTER).number(2, key))
    }

    /// `NFTA_PAYLOAD_{DREG,BASE,OFFSET,LEN}`
    fn load_payload(self, header: i32, offset: i32, length: i32) -> Self {
        let source = attributes().number(1, REGISTER).number(2, header);
        self.push("payload", &source.number(3, offset).number(4, length))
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

    /// Compares the address at this offset of the IP header.
    fn address_in(self, offset: i32, range: &RangeInclusive<Ipv4Addr>) -> Self {
        self.load_payload(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, 4)
            .between(&range.start().octets(), &range.end().octets())
    }

    /// Looks up the address at this offset of the IP header: `NFTA_LOOKUP_{SET,SREG}`
    fn address_in_set(self, offset: i32) -> Self {
        self.load_payload(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, 4)
            .push(
                "lookup",
                &attributes().text(1, SET_NAME).number(2, REGISTER),
            )
    }

    /// Compares the port at this offset of the transport header.
    fn port_in(
        self,
        protocol: TransportProtocol,
        offset: i32,
        ports: &RangeInclusive<u16>,
    ) -> Self {
        let protocol = match protocol {
            TransportProtocol::Tcp => libc::IPPROTO_TCP,
            TransportProtocol::Udp => libc::IPPROTO_UDP,
        };
        self.load("meta", libc::NFT_META_L4PROTO)
            .equals(&[protocol as u8])
            .load_payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, offset, 2)
            .between(&ports.start().to_be_bytes(), &ports.end().to_be_bytes())
    }

    /// Compares the name or kind of a link.
    fn has_text(self, key: i32, text: &str) -> Self {
        self.load("meta", key)
            .equals(format!("{text}\0").as_bytes())
    }

    /// `NFTA_BITWISE_{SREG,DREG,LEN,MASK,XOR}`
    fn has_bits(self, bits: u32) -> Self {
        let bits = bits.to_ne_bytes();
        let registers = attributes().number(1, REGISTER).number(2, REGISTER);
        let mask = registers.number(3, 4).data(4, &bits).data(5, &[0; 4]);
        self.push("bitwise", &mask).equals(&bits)
    }

    /// `NFTA_NAT_{TYPE,FAMILY,REG_ADDR_MIN}`, and `NFTA_NAT_REG_PROTO_MIN` for a port
    fn nat(self, kind: i32, to: SocketAddrV4) -> Self {
        let nat = attributes()
            .number(1, kind)
            .number(2, libc::NFPROTO_IPV4)
            .number(3, REGISTER);
        let expressions = self.load_value(REGISTER, &to.ip().octets());
        match to.port() {
            0 => expressions.push("nat", &nat),
            port => expressions
                .load_value(PORT_REGISTER, &port.to_be_bytes())
                .push("nat", &nat.number(5, PORT_REGISTER)),
        }
    }
}

/// The encoded messages of a transaction.
struct Transaction(Vec<u8>);

impl Transaction {
    /// Begins with the deletion of a table. It is created first, so that the deletion cannot fail.
    fn without_table(table: &Table) -> Self {
        let mut transaction = Self(Vec::new());
        transaction.message(libc::NFNL_MSG_BATCH_BEGIN, 0, &attributes());
        transaction.command(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, &in_table(table));
        transaction.command(libc::NFT_MSG_DELTABLE, 0, &in_table(table));
        transaction
    }

    /// Creates the table's set from prefixes that are sorted and do not overlap.
    fn add_set(&mut self, table: &Table, prefixes: &[Ipv4Net]) {
        // `NFTA_SET_{NAME,FLAGS,KEY_TYPE,KEY_LEN,ID}`
        let set = in_table(table)
            .text(2, SET_NAME)
            .number(3, libc::NFT_SET_INTERVAL);
        let set = set.number(4, TYPE_IPADDR).number(5, 4).number(10, 1);
        self.command(libc::NFT_MSG_NEWSET, NLM_F_CREATE, &set);
        for chunk in prefixes.chunks(PREFIXES_PER_MESSAGE) {
            let mut elements = attributes();
            for prefix in chunk {
                // `NFTA_LIST_ELEM` with `NFTA_SET_ELEM_{KEY,FLAGS}`. An interval ends before its second element.
                let key = |ip: u32| attributes().data(1, &ip.to_be_bytes());
                elements = elements.nested(1, &key(prefix.network().into()));
                if let Some(end) = u32::from(prefix.broadcast()).checked_add(1) {
                    let end = key(end).number(3, libc::NFT_SET_ELEM_INTERVAL_END);
                    elements = elements.nested(1, &end);
                }
            }
            // `NFTA_SET_ELEM_LIST_{SET,ELEMENTS}`
            let body = in_table(table).text(2, SET_NAME).nested(3, &elements);
            self.command(libc::NFT_MSG_NEWSETELEM, NLM_F_CREATE, &body);
        }
    }

    fn command(&mut self, command: i32, flags: u16, body: &Attributes) {
        self.message(libc::NFNL_SUBSYS_NFTABLES << 8 | command, flags, body);
    }

    fn message(&mut self, kind: i32, flags: u16, body: &Attributes) {
        self.0
            .extend(((HEADER_BYTES + body.0.len()) as u32).to_ne_bytes());
        self.0.extend((kind as u16).to_ne_bytes());
        self.0.extend((NLM_F_REQUEST | flags).to_ne_bytes());
        // Sequence number and port id.
        self.0.extend([0; 8]);
        self.0
            .extend([libc::NFPROTO_IPV4 as u8, libc::NFNETLINK_V0 as u8]);
        self.0
            .extend((libc::NFNL_SUBSYS_NFTABLES as u16).to_be_bytes());
        self.0.extend(&body.0);
    }

    fn finish(mut self) -> Vec<u8> {
        self.message(libc::NFNL_MSG_BATCH_END, 0, &attributes());
        self.0
    }
}

/// `NFTA_TABLE_NAME`, or the attribute `…_TABLE` of a chain, rule or set
fn in_table(table: &Table) -> Attributes {
    attributes().text(1, table.name)
}

pub(super) fn list_rules(table: &Table) -> Vec<u8> {
    let mut request = Transaction(Vec::new());
    request.command(libc::NFT_MSG_GETRULE, NLM_F_DUMP, &in_table(table));
    request.0
}

pub(super) fn delete_table(table: &Table) -> Vec<u8> {
    Transaction::without_table(table).finish()
}

pub(super) fn replace_table(table: &Table, is_owned: bool) -> Vec<u8> {
    let mut transaction = Transaction::without_table(table);
    // `NFTA_TABLE_FLAGS`
    let body = in_table(table).number(2, if is_owned { NFT_TABLE_F_OWNER } else { 0 });
    transaction.command(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, &body);
    if let Some(prefixes) = &table.address_set {
        transaction.add_set(table, prefixes);
    }
    for (index, chain) in table.chains.iter().enumerate() {
        let (kind, hook_name, hook) = chain.chain_type;
        let name = format!("{kind}-{hook_name}-{index}");
        // `NFTA_HOOK_{HOOKNUM,PRIORITY}`, and `NFTA_CHAIN_{NAME,HOOK,TYPE}`
        let hook = attributes().number(1, hook).number(2, chain.priority);
        let body = in_table(table)
            .text(3, &name)
            .nested(4, &hook)
            .text(7, kind);
        transaction.command(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, &body);
        for rule in &chain.rules {
            let expressions = rule
                .iter()
                .fold(Expressions::default(), Expressions::statement);
            // `NFTA_RULE_{CHAIN,EXPRESSIONS}`
            let body = in_table(table).text(2, &name).nested(4, &expressions.0);
            transaction.command(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &body);
        }
    }
    transaction.finish()
}
