//! Answers the most common queries, for A and AAAA records of services, directly from the bytes of the query. Only names with
//! underscores need an allocation. Responses are the same as those of the full path in `zone.rs`.

use std::net::Ipv4Addr;

use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::SOA;
use hickory_proto::serialize::binary::BinEncodable;

use crate::client::DnsClient;
use crate::encoding::{DnsTransport, HEADER_BYTES, ResponseLimit, TRUNCATED};
use crate::index::{Index, MatchingInstances};
use crate::query_name::QueryName;
use crate::zone::Zone;

const RESPONSE: u8 = 0x80;
const AUTHORITATIVE: u8 = 0x04;
const RECURSION_DESIRED: u8 = 0x01;
const RECURSION_AVAILABLE: u8 = 0x80;
const AUTHENTIC: u8 = 0x20;
const CHECKING_DISABLED: u8 = 0x10;

const TYPE_A: [u8; 2] = [0, 1];
const TYPE_AAAA: [u8; 2] = [0, 28];
const CLASS_IN: [u8; 2] = [0, 1];
/// A pointer to the query's name, type, class, a TTL of 0, and a length of 4. The address follows.
const A_RECORD_PREFIX: [u8; 12] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4];
/// An OPT record (EDNS): 1,232 bytes, version 0, no options.
const OPT_RECORD: [u8; 11] = [0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 0];
/// Names of the domain have fewer labels.
const MAX_LABELS: usize = 12;
/// RFC 1035.
const MAX_NAME_BYTES: usize = 255;

/// Buffers that are reused for all queries.
#[derive(Debug, Default)]
pub(crate) struct ResponseBuffer {
    /// The encoded response.
    pub(crate) response: Vec<u8>,
    ips: Vec<Ipv4Addr>,
}

/// A query with a single question and at most an OPT record.
struct PlainQuery<'a> {
    message: &'a [u8],
    /// The end of the question section.
    question_end: usize,
    wants_a: bool,
    /// The client's maximum UDP payload, if it uses EDNS.
    max_payload: Option<u16>,
}

/// The encoded SOA record of negative responses.
#[derive(Debug)]
pub(crate) struct NegativeAnswer(Vec<u8>);

impl NegativeAnswer {
    /// Encodes the SOA record of a domain without name compression, so that it is valid at any position.
    pub(crate) fn new(domain: &Name, soa: &SOA) -> Option<Self> {
        let mut data = soa.mname.to_bytes().ok()?;
        data.extend(soa.rname.to_bytes().ok()?);
        let times = [soa.refresh, soa.retry, soa.expire];
        data.extend_from_slice(&soa.serial.to_be_bytes());
        data.extend(times.into_iter().flat_map(i32::to_be_bytes));
        data.extend_from_slice(&soa.minimum.to_be_bytes());
        let mut record = domain.to_bytes().ok()?;
        // Type, class, and a TTL of 0.
        record.extend_from_slice(&[0, 6, 0, 1, 0, 0, 0, 0]);
        record.extend_from_slice(&u16::try_from(data.len()).ok()?.to_be_bytes());
        record.extend(data);
        Some(Self(record))
    }
}

/// Writes the response into `buffer`. Returns `None` if the query needs the full path.
pub(crate) fn try_respond(
    zone: &Zone,
    index: &Index,
    message: &[u8],
    client: DnsClient<'_>,
    transport: DnsTransport,
    buffer: &mut ResponseBuffer,
) -> Option<()> {
    let mut name_buffer = [0; MAX_NAME_BYTES];
    let mut labels = [""; MAX_LABELS];
    let (query, label_count) = PlainQuery::parse(message, &mut name_buffer, &mut labels)?;
    let limit = ResponseLimit::new(transport, query.max_payload, client);
    let max_answers = limit
        .bytes
        .saturating_sub(query.question_end + query.opt_record().len())
        / (A_RECORD_PREFIX.len() + 4);
    let ips = &mut buffer.ips;
    ips.clear();
    let mut is_truncated = false;
    let instances = match zone.domain.parse_name(&labels[..label_count]) {
        QueryName::Service { name, tag } => index.service(name, tag, client),
        // The container engine can have the name in another network of the client. A node can have a closer spelling.
        QueryName::SingleLabel(name) => Some(index.bare_name(name, client))
            .filter(MatchingInstances::is_exact)
            .filter(|instances| instances.is_own_network() || client.engine_names().is_none())?,
        _ => return None,
    };
    if instances.is_empty() {
        return None;
    }
    if query.wants_a {
        for instance in instances.round_robin() {
            if instances.has_duplicate_ips() && ips.contains(&instance.ip) {
                continue;
            }
            if ips.len() == max_answers {
                is_truncated = limit.marks_subsets();
                break;
            }
            ips.push(instance.ip);
        }
    }
    let negative_answer = if query.wants_a {
        &[]
    } else {
        zone.negative_answer.as_ref()?.0.as_slice()
    };
    if query.question_end + negative_answer.len() + OPT_RECORD.len() > limit.bytes {
        return None;
    }
    query.write(
        zone,
        ips,
        is_truncated,
        negative_answer,
        &mut buffer.response,
    );
    Some(())
}

impl<'a> PlainQuery<'a> {
    /// Parses a message. Also returns its lower-case labels and their number.
    fn parse<'b>(
        message: &'a [u8],
        name_buffer: &'b mut [u8; MAX_NAME_BYTES],
        labels: &mut [&'b str; MAX_LABELS],
    ) -> Option<(Self, usize)> {
        let header = message.get(..HEADER_BYTES)?;
        let is_plain = header[2] & !RECURSION_DESIRED == 0
            && header[3] & !(AUTHENTIC | CHECKING_DISABLED) == 0
            && header[4..10] == [0, 1, 0, 0, 0, 0]
            && header[10] == 0;
        if !is_plain {
            return None;
        }
        let mut position = HEADER_BYTES;
        let mut ends = [0; MAX_LABELS];
        let mut count = 0;
        let mut filled = 0;
        loop {
            let length = usize::from(*message.get(position)?);
            position += 1;
            if length == 0 {
                break;
            }
            let label = message.get(position..position + length)?;
            position += length;
            // Greater lengths are compression pointers.
            if length > 63
                || count == MAX_LABELS
                || position - HEADER_BYTES >= MAX_NAME_BYTES
                || !label.is_ascii()
            {
                return None;
            }
            let normalized = &mut name_buffer[filled..filled + length];
            normalized.copy_from_slice(label);
            normalized.make_ascii_lowercase();
            filled += length;
            ends[count] = filled;
            count += 1;
        }
        let name = std::str::from_utf8(&name_buffer[..filled]).ok()?;
        let mut start = 0;
        for (label, end) in labels.iter_mut().zip(&ends[..count]) {
            *label = &name[start..*end];
            start = *end;
        }
        let kind = message.get(position..position + 2)?;
        let end = position + 4;
        if (kind != TYPE_A && kind != TYPE_AAAA) || message.get(position + 2..end)? != CLASS_IN {
            return None;
        }
        let max_payload = match (header[11], &message[end..]) {
            (0, []) => None,
            // An OPT record of version 0, without flags and options.
            (1, [0, 0, 41, high, low, _, 0, 0, 0, 0, 0]) => Some(u16::from_be_bytes([*high, *low])),
            _ => return None,
        };
        let wants_a = kind == TYPE_A;
        Some((
            Self {
                message,
                question_end: end,
                wants_a,
                max_payload,
            },
            count,
        ))
    }

    const fn opt_record(&self) -> &'static [u8] {
        if self.max_payload.is_some() {
            &OPT_RECORD
        } else {
            &[]
        }
    }

    fn write(
        &self,
        zone: &Zone,
        ips: &[Ipv4Addr],
        is_truncated: bool,
        negative_answer: &[u8],
        response: &mut Vec<u8>,
    ) {
        let header = &self.message[..HEADER_BYTES];
        let truncated = if is_truncated { TRUNCATED } else { 0 };
        let recursion_available = if zone.has_upstreams() {
            RECURSION_AVAILABLE
        } else {
            0
        };
        let flags = [
            RESPONSE | AUTHORITATIVE | truncated | header[2],
            recursion_available | (header[3] & CHECKING_DISABLED),
        ];
        // Never exceeds the range, because a message has at most 65,535 bytes.
        let [high, low] = u16::try_from(ips.len()).unwrap_or(u16::MAX).to_be_bytes();
        let counts = [
            0,
            1,
            high,
            low,
            0,
            u8::from(!negative_answer.is_empty()),
            0,
            header[11],
        ];
        response.clear();
        response.extend_from_slice(&header[..2]);
        response.extend_from_slice(&flags);
        response.extend_from_slice(&counts);
        response.extend_from_slice(&self.message[HEADER_BYTES..self.question_end]);
        for ip in ips {
            response.extend_from_slice(&A_RECORD_PREFIX);
            response.extend_from_slice(&ip.octets());
        }
        response.extend_from_slice(negative_answer);
        response.extend_from_slice(self.opt_record());
    }
}
