//! Encodes responses within the size that a client accepts.

use std::collections::HashMap;

use hickory_proto::op::{Edns, Message};
use hickory_proto::rr::{RData, Record};
use hickory_proto::serialize::binary::BinEncodable;

use crate::client::DnsClient;

/// The UDP payload that all networks can carry (DNS flag day 2020).
const SAFE_DATAGRAM_BYTES: u16 = 1232;
/// The UDP payload for clients without EDNS (RFC 1035).
const MIN_DATAGRAM_BYTES: u16 = 512;
/// The largest UDP payload over IPv4.
pub(crate) const MAX_DATAGRAM_BYTES: u16 = 65_507;
pub(crate) const HEADER_BYTES: usize = 12;
/// The largest section of a real query has an OPT record and a signature.
const MAX_SECTION_ENTRIES: u16 = 2;
/// The TC flag in the third byte of the header.
pub(crate) const TRUNCATED: u8 = 0x02;
/// Marks an offset as a compression pointer (RFC 1035, 4.1.4).
const POINTER: u16 = 0xc000;
const QUESTION_POINTER: [u8; 2] = [0xc0, 12];
/// Priority, weight and port precede the target of an SRV record.
const SRV_NUMBER_BYTES: usize = 6;

/// The transport of a query. It is forwarded over the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DnsTransport {
    Udp,
    Tcp,
}

/// The maximum size of a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResponseLimit {
    pub(crate) transport: DnsTransport,
    pub(crate) bytes: usize,
}

impl ResponseLimit {
    /// Creates the limit for a client that offers `max_payload` bytes by EDNS.
    ///
    /// Clients with public addresses get small datagrams, because large ones would amplify attacks with forged addresses.
    pub(crate) fn new(
        transport: DnsTransport,
        max_payload: Option<u16>,
        client: DnsClient<'_>,
    ) -> Self {
        let is_nearby = client
            .ip()
            .is_some_and(|ip| ip.is_private() || ip.is_loopback() || ip.is_link_local());
        let offered = max_payload.unwrap_or_default().max(MIN_DATAGRAM_BYTES);
        let bytes = match transport {
            DnsTransport::Tcp => u16::MAX,
            DnsTransport::Udp if is_nearby => offered.min(MAX_DATAGRAM_BYTES),
            DnsTransport::Udp => offered.min(SAFE_DATAGRAM_BYTES),
        };
        Self {
            transport,
            bytes: bytes.into(),
        }
    }

    /// Whether an incomplete list of instances has the TC flag. Over UDP, HAProxy would discard the list and drop all servers.
    pub(crate) fn marks_subsets(self) -> bool {
        self.transport == DnsTransport::Tcp
    }
}

/// Parses a query. Rejects one with many entries unread, because their compressed names can take milliseconds to expand.
pub(crate) fn parse_query(message: &[u8]) -> Option<Message> {
    let (counts, _) = message.get(4..HEADER_BYTES)?.as_chunks();
    let is_small = counts
        .iter()
        .all(|count| u16::from_be_bytes(*count) <= MAX_SECTION_ENTRIES);
    is_small.then(|| Message::from_vec(message).ok())?
}

/// Returns the OPT record for the response to a query, if the query has one (RFC 6891).
pub(crate) fn response_edns(query: &Message) -> Option<Edns> {
    let dnssec_ok = query.edns.as_ref()?.flags().dnssec_ok;
    let mut edns = Edns::new();
    edns.set_max_payload(SAFE_DATAGRAM_BYTES)
        .set_dnssec_ok(dnssec_ok);
    Some(edns)
}

/// Encodes a response. A list of instances is shortened to fit the limit, and other responses are [truncated](truncate).
pub(crate) fn encode(response: Message, limit: ResponseLimit) -> Option<Vec<u8>> {
    let is_instance = |record: &Record| {
        matches!(record.data, RData::A(_) | RData::AAAA(_) | RData::SRV(_))
            && matches!(&response.queries[..], [question] if *question.name() == record.name)
    };
    if !response.answers.is_empty() && response.answers.iter().all(is_instance) {
        return encode_instances(response, limit);
    }
    Some(truncate(response.to_vec().ok()?, limit))
}

/// Writes as many answers as fit, and then the addresses of SRV targets.
///
/// Writes the records itself, because hickory-proto compresses only the first names of a message. That would halve the capacity.
fn encode_instances(mut response: Message, limit: ResponseLimit) -> Option<Vec<u8>> {
    let answers = std::mem::take(&mut response.answers);
    let additionals = std::mem::take(&mut response.additionals);
    response.authorities.clear();
    response.metadata.truncation &= limit.marks_subsets();
    let mut bytes = response.to_vec().ok()?;
    let opt_record = bytes.split_off(HEADER_BYTES + question_section(&bytes)?.len());
    let capacity = limit.bytes.saturating_sub(opt_record.len());

    let mut target_offsets = HashMap::new();
    let mut answer_count = 0_u16;
    for record in &answers {
        let Some(data_offset) = append_record(&mut bytes, &QUESTION_POINTER, record, capacity)
        else {
            if limit.marks_subsets() {
                bytes[2] |= TRUNCATED;
            }
            break;
        };
        answer_count += 1;
        if let RData::SRV(srv) = &record.data {
            target_offsets.insert(
                &srv.target,
                u16::try_from(data_offset + SRV_NUMBER_BYTES).ok()?,
            );
        }
    }
    let mut additional_count = u16::from(!opt_record.is_empty());
    for record in additionals
        .iter()
        .filter(|record| record.record_type().is_ip_addr())
    {
        let name = match target_offsets.get(&record.name) {
            None => continue,
            Some(offset) if offset & POINTER == 0 => (POINTER | offset).to_be_bytes().to_vec(),
            Some(_) => record.name.to_bytes().ok()?,
        };
        additional_count += u16::from(append_record(&mut bytes, &name, record, capacity).is_some());
    }
    bytes[6..8].copy_from_slice(&answer_count.to_be_bytes());
    bytes[10..12].copy_from_slice(&additional_count.to_be_bytes());
    bytes.extend(opt_record);
    Some(bytes)
}

/// Appends a record with an encoded name, and returns the offset of its data. `None` if it does not fit.
fn append_record(
    bytes: &mut Vec<u8>,
    name: &[u8],
    record: &Record,
    capacity: usize,
) -> Option<usize> {
    let data = record.data.to_bytes().ok()?;
    let encoded = [
        name,
        &u16::from(record.record_type()).to_be_bytes(),
        &u16::from(record.dns_class).to_be_bytes(),
        &record.ttl.to_be_bytes(),
        &u16::try_from(data.len()).ok()?.to_be_bytes(),
        &data,
    ]
    .concat();
    (bytes.len() + encoded.len() <= capacity).then(|| {
        bytes.extend(encoded);
        bytes.len() - data.len()
    })
}

/// Returns the question section of a message with a single question.
pub(crate) fn question_section(message: &[u8]) -> Option<&[u8]> {
    if message.get(4..6)? != [0, 1] {
        return None;
    }
    let mut position = HEADER_BYTES;
    loop {
        let length = usize::from(*message.get(position)?);
        position += 1 + length;
        match length {
            0 => return message.get(HEADER_BYTES..position + 4),
            // A compression pointer, which is invalid in the first name of a message.
            64.. => return None,
            _ => {}
        }
    }
}

/// Limits the size of a response. Larger ones are truncated to their question section.
pub(crate) fn truncate(mut response: Vec<u8>, limit: ResponseLimit) -> Vec<u8> {
    if response.len() <= limit.bytes {
        return response;
    }
    let length = HEADER_BYTES + question_section(&response).map_or(0, <[u8]>::len);
    response.truncate(length);
    response[2] |= TRUNCATED;
    response[6..HEADER_BYTES].fill(0);
    if length == HEADER_BYTES {
        response[4..6].fill(0);
    }
    response
}

/// Creates a `FORMERR` response to a malformed query. `None` if it has no complete header or is a response.
pub(crate) fn format_error(bytes: &[u8]) -> Option<Vec<u8>> {
    let header = bytes.get(..HEADER_BYTES)?;
    let is_response = header[2] & 0x80 != 0;
    (!is_response).then(|| {
        let opcode_and_rd = header[2] & 0x79;
        let mut answer = vec![header[0], header[1], 0x80 | opcode_and_rd, 1];
        answer.resize(HEADER_BYTES, 0);
        answer
    })
}
