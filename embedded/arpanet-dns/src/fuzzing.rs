//! The code of the fuzz target, which is also run by a test. Compiled with `--cfg fuzzing` or `test` only.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

use std::net::Ipv4Addr;

use hickory_proto::op::Message;

use crate::DnsConfig;
use crate::client::DnsClient;
use crate::encoding::DnsTransport;
use crate::fast_path::ResponseBuffer;
use crate::handler::HandledQuery;
use crate::test_handler::{respond, test_handler};

/// An IPv6 client, containers in two networks, and a host.
const CLIENTS: [Option<u32>; 4] = [
    None,
    Some(0x0a01_0009),
    Some(0x0a02_0009),
    Some(0x0aff_0001),
];

/// Answers arbitrary bytes. Responses must respect the size limit and match the query, and the fast path must give the same
/// response as the full path.
pub fn dns_query(input: &[u8]) {
    let Some((options, message)) = input.split_first() else {
        return;
    };
    let client = CLIENTS[usize::from(options >> 1) % CLIENTS.len()].map(Ipv4Addr::from);
    let upstreams = (options % 2 == 0).then(|| ([192, 0, 2, 1], 53).into());
    let forwarding = test_handler(DnsConfig::default().upstreams(upstreams));
    if let Some(response) = respond(&forwarding, message, client, DnsTransport::Udp) {
        let offered = Message::from_vec(message).map_or(512, |query| query.max_payload());
        assert!(response.len() <= offered.into());
        assert_eq!(response[..2], message[..2]);
        assert!(Message::from_vec(&response).is_ok() || response.len() == 12);
    }
    let [mut fast, mut full] = [ResponseBuffer::default(), ResponseBuffer::default()];
    for by in [DnsTransport::Udp, DnsTransport::Tcp] {
        // Uses two handlers, so that both are at the same position of the round-robin order.
        let [one, two] = [DnsConfig::default(), DnsConfig::default()].map(test_handler);
        if one.try_fast_path(message, DnsClient::Address(client), by, &mut fast) {
            assert!(matches!(
                two.full_path(message, DnsClient::Address(client), by, &mut full),
                HandledQuery::Responded
            ));
            let [fast, full] =
                [&fast, &full].map(|buffer| Message::from_vec(&buffer.response).unwrap());
            assert_eq!(fast, full);
        }
    }
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    #[test]
    fn answers_arbitrary_bytes_within_the_rules() {
        check_inputs(seed_directory("dns_question"), 300, super::dns_query);
    }
}
