//! Encodes transactions of nftables. Attribute numbers are those of `linux/netfilter/nf_tables.h`, named in the comments.

use ipnet::Ipv4Net;
use rtnetlink::packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP};

use super::expression::{Expressions, NFT_OBJECT_CT_TIMEOUT, timeout_name};
use super::value::concatenation_layout;
use super::{Chain, SET_NAME, Set, Statement, Table};
use crate::netfilter::{self, Attributes, attributes, find, values};

const NFT_TABLE_F_OWNER: i32 = 2;
/// The number by which nft(8) recognizes the keys of a set as IPv4 addresses.
const TYPE_IPADDR: i32 = 7;
/// Keeps a list of set elements below the 64 KiB of an attribute.
const ELEMENTS_PER_MESSAGE: usize = 500;

/// The encoded messages of a transaction.
struct Transaction {
    family: i32,
    messages: Vec<u8>,
}

impl Transaction {
    fn new(table: &Table) -> Self {
        Self {
            family: table.family,
            messages: netfilter::message(libc::NFNL_MSG_BATCH_BEGIN, 0, &attributes()),
        }
    }

    /// Begins with the creation of a table, unless it exists.
    fn with_table(table: &Table) -> Self {
        let mut transaction = Self::new(table);
        transaction.command(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, &in_table(table));
        transaction
    }

    /// Begins with the deletion of a table. It is created first, so that the deletion cannot fail.
    fn without_table(table: &Table) -> Self {
        let mut transaction = Self::with_table(table);
        transaction.command(libc::NFT_MSG_DELTABLE, 0, &in_table(table));
        transaction
    }

    /// Creates the table's set from prefixes that are sorted and do not overlap.
    fn add_address_set(&mut self, table: &Table, prefixes: &[Ipv4Net]) {
        // `NFTA_SET_{NAME,FLAGS,KEY_TYPE,KEY_LEN,ID}`
        let set = in_table(table)
            .text(2, SET_NAME)
            .number(3, libc::NFT_SET_INTERVAL);
        let set = set.number(4, TYPE_IPADDR).number(5, 4).number(10, 1);
        self.command(libc::NFT_MSG_NEWSET, NLM_F_CREATE, &set);
        for chunk in prefixes.chunks(ELEMENTS_PER_MESSAGE) {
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

    /// Creates a set unless it exists, and replaces its elements unless rules fill it.
    fn add_set(&mut self, table: &Table, set: &Set, id: i32) {
        let (key_length, key_type) = concatenation_layout(&set.key);
        let (data_length, data_type) = concatenation_layout(&set.data);
        let flags = [
            (data_length > 0, libc::NFT_SET_MAP),
            (set.capacity.is_some(), libc::NFT_SET_EVAL),
            (set.timeout.is_some(), libc::NFT_SET_TIMEOUT),
        ];
        let flags = flags.iter().filter(|it| it.0).map(|it| it.1).sum();
        // `NFTA_SET_{NAME,FLAGS,KEY_TYPE,KEY_LEN,ID,DATA_TYPE,DATA_LEN,DESC,TIMEOUT}`, and `NFTA_SET_DESC_SIZE`
        let named = || in_table(table).text(2, set.name);
        let mut body = named().number(3, flags).number(4, key_type.cast_signed());
        body = body.number(5, key_length as i32).number(10, id);
        if data_length > 0 {
            body = body
                .number(6, data_type.cast_signed())
                .number(7, data_length as i32);
        }
        if let Some(capacity) = set.capacity {
            body = body.nested(9, &attributes().number(1, capacity.cast_signed()));
        }
        if let Some(timeout) = set.timeout {
            body = body.bytes(11, &(timeout.as_millis() as u64).to_be_bytes());
        }
        self.command(libc::NFT_MSG_NEWSET, NLM_F_CREATE, &body);
        if set.capacity.is_none() {
            self.command(libc::NFT_MSG_DELSETELEM, 0, &named());
        }
        for chunk in set.elements.chunks(ELEMENTS_PER_MESSAGE) {
            // `NFTA_SET_ELEM_LIST_ELEMENTS` with `NFTA_LIST_ELEM` and `NFTA_SET_ELEM_{KEY,DATA}`
            let elements = chunk.iter().fold(attributes(), |list, (key, data)| {
                let element = attributes().data(1, key);
                list.nested(
                    1,
                    &if data.is_empty() {
                        element
                    } else {
                        element.data(2, data)
                    },
                )
            });
            self.command(
                libc::NFT_MSG_NEWSETELEM,
                NLM_F_CREATE,
                &named().nested(3, &elements),
            );
        }
    }

    /// Creates the object of a [`Statement::SetUdpTimeout`], unless it exists.
    fn add_udp_timeout(&mut self, table: &Table, seconds: u16) {
        // `CTA_TIMEOUT_UDP_{UNREPLIED,REPLIED}`, `NFTA_CT_TIMEOUT_{L3PROTO,L4PROTO,DATA}` and `NFTA_OBJ_{NAME,TYPE,DATA}`
        let states = attributes()
            .number(1, seconds.into())
            .number(2, seconds.into());
        let timeout = attributes()
            .bytes(1, &(table.family as u16).to_be_bytes())
            .bytes(2, &[libc::IPPROTO_UDP as u8])
            .nested(3, &states);
        let object = in_table(table).text(2, &timeout_name(seconds));
        let body = object.number(3, NFT_OBJECT_CT_TIMEOUT).nested(4, &timeout);
        self.command(libc::NFT_MSG_NEWOBJ, NLM_F_CREATE, &body);
    }

    /// Creates the missing sets and chains, and appends the rules.
    fn add_content(&mut self, table: &Table) {
        if let Some(prefixes) = &table.address_set {
            self.add_address_set(table, prefixes);
        }
        for (id, set) in (2..).zip(&table.sets) {
            self.add_set(table, set, id);
        }
        for (index, chain) in table.chains.iter().enumerate() {
            let (kind, _, hook) = chain.chain_type;
            let name = chain_name(chain, index);
            // `NFTA_HOOK_{HOOKNUM,PRIORITY}`, and `NFTA_CHAIN_{NAME,HOOK,TYPE}`
            let hook = attributes().number(1, hook).number(2, chain.priority);
            let body = in_table(table)
                .text(3, &name)
                .nested(4, &hook)
                .text(7, kind);
            self.command(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, &body);
            self.add_rules(table, &name, chain);
        }
    }

    fn add_rules(&mut self, table: &Table, name: &str, chain: &Chain) {
        for rule in &chain.rules {
            for statement in rule {
                if let Statement::SetUdpTimeout(seconds) = statement {
                    self.add_udp_timeout(table, *seconds);
                }
            }
            let expressions = rule
                .iter()
                .fold(Expressions::default(), Expressions::statement);
            // `NFTA_RULE_{CHAIN,EXPRESSIONS}`
            let body = in_table(table).text(2, name).nested(4, &expressions.0);
            self.command(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &body);
        }
    }

    fn command(&mut self, command: i32, flags: u16, body: &Attributes) {
        self.messages
            .extend(request(self.family, command, flags, body));
    }

    fn finish(mut self) -> Vec<u8> {
        let end = netfilter::message(libc::NFNL_MSG_BATCH_END, 0, &attributes());
        self.messages.extend(end);
        self.messages
    }
}

fn request(family: i32, command: i32, flags: u16, body: &Attributes) -> Vec<u8> {
    netfilter::message_for(
        family,
        netfilter::nftables_type(command).into(),
        flags,
        body,
    )
}

fn chain_name(chain: &Chain, index: usize) -> String {
    let (kind, hook_name, _) = chain.chain_type;
    format!("{kind}-{hook_name}-{index}")
}

/// `NFTA_TABLE_NAME`, or the attribute `…_TABLE` of a chain, rule or set
fn in_table(table: &Table) -> Attributes {
    attributes().text(1, &table.name)
}

pub(super) fn list_rules(table: &Table) -> Vec<u8> {
    request(
        table.family,
        libc::NFT_MSG_GETRULE,
        NLM_F_DUMP,
        &in_table(table),
    )
}

/// `NFTA_CHAIN_NAME`
pub(super) fn get_chain(table: &Table, name: &str) -> Vec<u8> {
    request(
        table.family,
        libc::NFT_MSG_GETCHAIN,
        0,
        &in_table(table).text(3, name),
    )
}

/// `NFTA_SET_ELEM_LIST_SET`
pub(super) fn list_elements(table: &Table, set: &str) -> Vec<u8> {
    request(
        table.family,
        libc::NFT_MSG_GETSETELEM,
        NLM_F_DUMP,
        &in_table(table).text(2, set),
    )
}

/// Iterates over the keys and packet counters in a response to [`list_elements`].
pub(super) fn parse_counters(response: &[u8]) -> impl Iterator<Item = (Vec<u8>, u64)> {
    let elements = values(find(response, &[3]).unwrap_or_default(), 1);
    elements.filter_map(|element| {
        // `NFTA_SET_ELEM_EXPR` with `NFTA_EXPR_DATA` and `NFTA_COUNTER_PACKETS`
        let packets = find(element, &[7, 2, 2])?.first_chunk()?;
        Some((
            find(element, &[1, 1])?.to_vec(),
            u64::from_be_bytes(*packets),
        ))
    })
}

pub(super) fn delete_table(table: &Table) -> Vec<u8> {
    Transaction::without_table(table).finish()
}

pub(super) fn replace_table(table: &Table, is_owned: bool) -> Vec<u8> {
    let mut transaction = Transaction::without_table(table);
    // `NFTA_TABLE_FLAGS`
    let body = in_table(table).number(2, if is_owned { NFT_TABLE_F_OWNER } else { 0 });
    transaction.command(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, &body);
    transaction.add_content(table);
    transaction.finish()
}

pub(super) fn update_table(table: &Table) -> Vec<u8> {
    let mut transaction = Transaction::with_table(table);
    transaction.command(libc::NFT_MSG_DELRULE, 0, &in_table(table));
    transaction.add_content(table);
    transaction.finish()
}

/// Replaces the sets and the rules that differ from those of a table with the same layout. Fails if the kernel lacks the table.
pub(super) fn change_table(earlier: &Table, table: &Table) -> Vec<u8> {
    let mut transaction = Transaction::new(table);
    for (id, (earlier, set)) in (2..).zip(earlier.sets.iter().zip(&table.sets)) {
        if earlier != set {
            transaction.add_set(table, set, id);
        }
    }
    for (index, (earlier, chain)) in earlier.chains.iter().zip(&table.chains).enumerate() {
        if earlier != chain {
            let name = chain_name(chain, index);
            // `NFTA_RULE_CHAIN`
            transaction.command(libc::NFT_MSG_DELRULE, 0, &in_table(table).text(2, &name));
            transaction.add_rules(table, &name, chain);
        }
    }
    transaction.finish()
}
