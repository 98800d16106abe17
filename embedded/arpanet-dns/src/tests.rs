//! Tests how the handler responds to encoded queries, without sockets.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use arpanet_core::discovery::{Health, Instance, Member};
use arpanet_core::roster::Role;
use arpanet_core::watch::Change;
use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use proptest::prelude::{
    Just, Strategy, any, prop, prop_assert, prop_assert_eq, prop_oneof, proptest,
};

use crate::DnsConfig;
use crate::client::DnsClient;
use crate::encoding::DnsTransport;
use crate::fast_path::ResponseBuffer;
use crate::handler::{HandledQuery, QueryHandler};
use crate::test_handler::{respond, test_handler};

fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

fn ips(answer: &Message) -> BTreeSet<String> {
    let ip = |data: &RData| match data {
        RData::A(ip) => Some(ip.0.to_string()),
        _ => None,
    };
    let answers = answer.answers.iter().chain(&answer.additionals);
    answers.filter_map(|record| ip(&record.data)).collect()
}

fn set<const N: usize>(ips: [&str; N]) -> BTreeSet<String> {
    ips.map(str::to_owned).into()
}

/// Returns the response to a client with this address.
fn query_from(handler: &QueryHandler, name: &str, kind: RecordType, from: &str) -> Message {
    let bytes = query(name, kind).to_vec().unwrap();
    let from = Some(from.parse().unwrap());
    Message::from_vec(&respond(handler, &bytes, from, DnsTransport::Udp).unwrap()).unwrap()
}

#[test]
fn resolves_container_names_only_in_their_networks() {
    let handler = test_handler(DnsConfig::default());
    let db = set(["10.2.0.8"]);
    // A queries use the fast path, SRV queries the full path.
    for kind in [RecordType::A, RecordType::SRV] {
        for name in ["db.", "db.service.consul."] {
            assert_eq!(ips(&query_from(&handler, name, kind, "10.2.0.99")), db);
            // Hosts find containers, but not as services.
            let on_host = ips(&query_from(&handler, name, kind, "10.255.0.2"));
            assert_eq!(on_host == db, name == "db.");
            // Another network, an unknown network, and Docker's bridge.
            for from in ["10.1.0.99", "10.3.0.1", "172.17.0.2"] {
                let answer = query_from(&handler, name, kind, from);
                assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain);
            }
        }
    }
    let reverse = |from| query_from(&handler, "8.0.2.10.in-addr.arpa.", RecordType::PTR, from);
    assert_eq!(reverse("10.2.0.99").answers.len(), 1);
    assert!(reverse("10.1.0.99").answers.is_empty());

    // A container in both networks, which uses its address in the other one.
    let both = ["10.1.0.0/16", "10.2.0.0/16"].map(|net| net.parse().unwrap());

    handler
        .index_mut()
        .set_client_networks("10.1.0.99".parse().unwrap(), Some(both.to_vec()));
    let answer = query_from(&handler, "db.", RecordType::A, "10.1.0.99");
    assert_eq!(ips(&answer), db);
}

#[test]
fn resolves_the_tasks_of_a_name_only_in_its_networks() {
    let handler = test_handler(DnsConfig::default());
    let from = |client| ips(&query_from(&handler, "tasks.db.", RecordType::A, client));
    assert_eq!(from("10.2.0.99"), set(["10.2.0.8"]));
    assert_eq!(from("10.1.0.99"), set([]));
}

#[test]
fn prefers_instances_in_the_networks_of_the_client() {
    let handler = test_handler(DnsConfig::default());
    let ips_from = |name: &str, kind, from: &str| ips(&query_from(&handler, name, kind, from));
    let all = set(["10.1.0.1", "10.1.0.2", "10.2.0.1", "10.2.0.2", "10.255.0.1"]);
    // A queries use the fast path, SRV queries the full path.
    for kind in [RecordType::A, RecordType::SRV] {
        let web = |from| ips_from("web.service.consul.", kind, from);
        assert_eq!(web("10.1.0.99"), set(["10.1.0.1", "10.1.0.2"]));
        assert_eq!(web("10.1.255.255"), set(["10.1.0.1", "10.1.0.2"]));
        assert_eq!(web("10.2.0.0"), set(["10.2.0.1", "10.2.0.2"]));
        // A host, containers in unknown networks, and a client outside of the overlay.
        for from in ["10.255.0.2", "10.3.0.1", "10.0.0.9", "192.168.8.1"] {
            assert_eq!(web(from), all, "{from}");
        }
        // If its own network has no instance, a container gets those of other networks.
        let blue = ips_from("blue.service.consul.", kind, "10.1.0.99");
        assert_eq!(blue, set(["10.2.0.9"]));
        let tagged = |from| ips_from("v3.web.service.consul.", kind, from);
        assert_eq!(tagged("10.1.0.99"), set(["10.2.0.2"]));
        assert_eq!(tagged("10.2.0.99"), set(["10.2.0.2"]));
        assert_eq!(ips_from("web.", kind, "10.2.0.99"), web("10.2.0.99"));
    }
}

/// Creates a handler with names that differ only in underscores and hyphens.
fn handler_with_similar_names() -> QueryHandler {
    let handler = test_handler(DnsConfig::default());
    let instance = |service: &str, ip: &str| {
        let (id, service) = (ip.parse().unwrap(), service.parse().unwrap());
        let net = format!("{}.0.0/16", &ip[..4]).parse().unwrap();
        Instance::new(id, service, ip.parse().unwrap(), 80, "0.1".parse().unwrap())
            .in_net(Some(net))
    };
    let container = |names: &str, ip| {
        let names = names.split(' ').map(|name| name.parse().unwrap());
        instance("aliases", ip).with_exact_aliases(names.collect())
    };
    let mut index = handler.index_mut();
    for instance in [
        container("my_db.a_b my_db", "10.1.2.1"),
        container("my-db.a_b my-db", "10.1.2.2"),
        container("my_db", "10.2.2.1"),
        instance("my-db", "10.3.2.1"),
        container("is_down", "10.1.2.3").health(Health::Suspended),
        container("is-down", "10.1.2.4"),
        container("both_ways both-ways", "10.1.2.5"),
        container("both-ways", "10.1.2.6"),
        container("is_old", "10.1.2.7"),
        instance("aliases", "10.1.2.8").aliases(vec!["is_old".parse().unwrap()]),
        container("my_node", "10.1.2.9"),
    ] {
        index.apply_instances(Change::Upsert(instance.id.clone(), instance));
    }
    let name = "my-node".parse().unwrap();
    let member = Member::new("0.2".parse().unwrap(), name, Role::Server);
    index.apply_members(Change::Upsert(member.node, member));
    drop(index);
    handler
}

#[test]
fn prefers_the_exact_spelling_of_a_name() {
    let handler = handler_with_similar_names();
    let (red, blue, host) = ("10.1.0.99", "10.2.0.99", "10.255.0.1");
    for (from, name, expected) in [
        (red, "My_db.", "10.1.2.1"),
        (red, "my-db.", "10.1.2.2"),
        (red, "my_db.a_b.", "10.1.2.1"),
        (red, "my-db.a_b.", "10.1.2.2"),
        (red, "my_db.a-b.", "10.1.2.1"),
        (red, "my_db.service.consul.", "10.1.2.1"),
        // Other networks do not disturb the fallback.
        (blue, "my-db.", "10.2.2.1"),
        (red, "is_down.", ""),
        (red, "both_ways.", "10.1.2.5"),
        (red, "both-ways.", "10.1.2.5 10.1.2.6"),
        // An older node has published the second container without its spelling.
        (red, "is_old.", "10.1.2.7 10.1.2.8"),
        (red, "is-old.", "10.1.2.7 10.1.2.8"),
        (host, "my_db.", "10.1.2.1 10.2.2.1"),
        (host, "my-db.", "10.3.2.1"),
        (host, "my_db.service.consul.", "10.3.2.1"),
        (host, "my_node.", "10.1.2.9"),
    ] {
        // A queries use the fast path, SRV queries the full path.
        for kind in [RecordType::A, RecordType::SRV] {
            let actual = Vec::from_iter(ips(&query_from(&handler, name, kind, from)));
            assert_eq!(actual.join(" "), expected, "{name} {kind} from {from}");
        }
    }
    for name in ["my-node.", "my_node.node.consul."] {
        let answer = query_from(&handler, name, RecordType::A, host);
        assert_eq!(ips(&answer), set(["10.255.0.2"]), "{name}");
    }
}

#[test]
fn reverse_lookups_return_the_exact_spelling() {
    let handler = handler_with_similar_names();
    for (host, expected) in [(1, "my_db.a_b."), (2, "my-db.a_b.")] {
        let name = format!("{host}.2.1.10.in-addr.arpa.");
        let response = query_from(&handler, &name, RecordType::PTR, "10.1.0.99");
        let names = response.answers.iter().map(|name| name.data.to_string());
        assert_eq!(Vec::from_iter(names), [expected]);
    }
}

#[test]
fn aaaa_queries_do_not_advance_the_round_robin() {
    let handler = test_handler(DnsConfig::default());
    let from = Some("10.1.0.99".parse().unwrap());
    let mut first = BTreeSet::new();
    for _ in 0..2 {
        for kind in [RecordType::A, RecordType::AAAA] {
            let bytes = query("web.service.consul.", kind).to_vec().unwrap();
            let bytes = respond(&handler, &bytes, from, DnsTransport::Udp).unwrap();
            let answer = Message::from_vec(&bytes).unwrap();
            first.extend(answer.answers.first().map(|record| record.data.to_string()));
        }
    }
    assert_eq!(first, set(["10.1.0.1", "10.1.0.2"]));
}

#[test]
fn preserves_the_case_of_the_query_name() {
    let handler = test_handler(DnsConfig::default());
    for name in [
        "wEb.SeRvIcE.cOnSuL.",
        "V2.wEb.SERVICE.consul.",
        "_wEb._tCp.service.consul.",
        "NODE1.node.consul.",
        "nOTHING.service.consul.",
        "wEB.",
    ] {
        for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV] {
            let query_bytes = query(name, kind).to_vec().unwrap();
            let response = respond(&handler, &query_bytes, None, DnsTransport::Udp).unwrap();
            assert_eq!(
                response[12..query_bytes.len()],
                query_bytes[12..],
                "{name} {kind}"
            );
            let answer = Message::from_vec(&response).unwrap();
            for record in &answer.answers {
                assert_eq!(record.name.to_ascii(), name);
                assert_eq!(record.ttl, 0);
            }
        }
    }
}

#[test]
fn answers_empty_non_terminals_with_nodata() {
    let handler = test_handler(DnsConfig::default());
    for (name, zone) in [
        ("_tcp.service.consul.", "consul."),
        ("10.in-addr.arpa.", "10.in-addr.arpa."),
        ("0.1.10.in-addr.arpa.", "10.in-addr.arpa."),
    ] {
        let response = query_from(&handler, name, RecordType::A, "10.1.0.99");
        assert_eq!(
            response.metadata.response_code,
            ResponseCode::NoError,
            "{name}"
        );
        assert_eq!(response.authorities[0].name.to_string(), zone);
    }
}

#[test]
fn copies_no_flags_for_unknown_opcodes() {
    let handler = test_handler(DnsConfig::default());
    // Opcode 15 with RD and CD.
    let header = [0, 7, 0x79, 0x10, 0, 0, 0, 0, 0, 0, 0, 0];
    let response = respond(&handler, &header, None, DnsTransport::Udp).unwrap();
    assert_eq!(response[2..4], [0xf8, 4]);
}

#[test]
fn rejects_malformed_names() {
    let handler = test_handler(DnsConfig::default());
    let head = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    let wire = |labels: &[&[u8]]| {
        let mut message = head.to_vec();
        for label in labels {
            message.push(label.len().try_into().unwrap());
            message.extend_from_slice(label);
        }
        message.extend_from_slice(&[0, 0, 1, 0, 1]);
        message
    };
    let code = |message: &[u8]| {
        let response = respond(&handler, message, None, DnsTransport::Udp).unwrap();
        assert_eq!(response[..2], [0, 7]);
        ResponseCode::from(0, response[3] & 0x0f)
    };
    fn with<'a>(labels: &[&'a [u8]]) -> Vec<&'a [u8]> {
        let consul: [&[u8]; 2] = [b"service", b"consul"];
        [labels, &consul].concat()
    }
    assert_eq!(code(&wire(&with(&[b"web"]))), ResponseCode::NoError);
    assert_eq!(code(&wire(&with(&[&[b'a'; 63]]))), ResponseCode::NXDomain);
    // Labels have at most 63 bytes, and names at most 255.
    assert_eq!(code(&wire(&with(&[&[b'a'; 64]]))), ResponseCode::FormErr);
    let long: [&[u8]; 5] = [&[b'a'; 63]; 5];
    assert_eq!(code(&wire(&with(&long))), ResponseCode::FormErr);
    for label in [b"w\xffb".as_slice(), b"w.b", b"\0", b"we b"] {
        assert_eq!(code(&wire(&with(&[label]))), ResponseCode::NXDomain);
    }
    // A compression pointer to itself, and one beyond the end.
    for pointer in [12, 200] {
        let mut malformed = head.to_vec();
        malformed.extend_from_slice(&[0xc0, pointer, 0, 1, 0, 1]);
        assert_eq!(code(&malformed), ResponseCode::FormErr);
    }
    // Queries that are truncated at any byte get FORMERR, or no response without a complete header.
    let whole = wire(&with(&[b"web"]));
    for end in 0..whole.len() {
        let response = respond(&handler, &whole[..end], None, DnsTransport::Udp);
        let code = response.map(|response| response[3] & 0x0f);
        assert_eq!(code, (end >= 12).then_some(1), "{end}");
    }
    // Responses are never answered.
    let mut response = whole;
    response[2] |= 0x80;
    assert_eq!(respond(&handler, &response, None, DnsTransport::Udp), None);
    assert_eq!(
        respond(&handler, &response[..14], None, DnsTransport::Udp),
        None
    );
}

fn any_name() -> impl Strategy<Value = String> {
    let label = prop_oneof![
        Just("web"),
        Just("WEB"),
        Just("many"),
        Just("twice"),
        Just("blue"),
        Just("node1"),
        Just("node"),
        Just("service"),
        Just("Consul"),
        Just("v2"),
        Just("_web"),
        Just("_tcp"),
        Just("_v2"),
        Just("x"),
    ];
    let service = proptest::collection::vec(label.clone(), 1..4)
        .prop_map(|labels| format!("{}.service.consul.", labels.join(".")));
    let any =
        proptest::collection::vec(label, 0..6).prop_map(|labels| format!("{}.", labels.join(".")));
    prop_oneof![2 => service, 1 => any]
}

fn any_message() -> impl Strategy<Value = Vec<u8>> {
    let kinds = proptest::sample::select(vec![
        RecordType::A,
        RecordType::AAAA,
        RecordType::SRV,
        RecordType::PTR,
        RecordType::ANY,
    ]);
    let edns = proptest::option::of(any::<u16>());
    (any_name(), kinds, edns, any::<[bool; 3]>()).prop_map(|(name, kind, edns, flags)| {
        let mut message = query(&name, kind);
        let [recursion_desired, checking_disabled, authentic] = flags;
        message.metadata.recursion_desired = recursion_desired;
        message.metadata.checking_disabled = checking_disabled;
        message.metadata.authentic_data = authentic;
        message.edns = edns.map(|max_payload| {
            let mut edns = Edns::new();
            edns.set_max_payload(max_payload);
            edns
        });
        message.to_vec().unwrap()
    })
}

fn any_client() -> impl Strategy<Value = Option<Ipv4Addr>> {
    let known = proptest::sample::select(vec![[10, 1, 0, 9], [10, 2, 0, 9], [10, 255, 0, 1]]);
    proptest::option::of(known.prop_map(Ipv4Addr::from))
}

proptest! {
    #[test]
    fn handles_arbitrary_bytes(message in proptest::collection::vec(any::<u8>(), 0..600)) {
        let handler = test_handler(DnsConfig::default());
        respond(&handler, &message, None, DnsTransport::Udp);
        respond(&handler, &message, None, DnsTransport::Tcp);
    }

    #[test]
    fn responses_to_corrupted_queries_respect_the_size_limit(
        message in any_message(),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        tail in proptest::collection::vec(any::<u8>(), 0..20),
    ) {
        let handler = test_handler(DnsConfig::default());
        let mut message = message;
        for (at, byte) in changes {
            let at = at.index(message.len());
            message[at] = byte;
        }
        message.extend(tail);
        if let Some(response) = respond(&handler, &message, None, DnsTransport::Udp) {
            prop_assert!(response.len() <= 1232);
            prop_assert_eq!(&response[..2], &message[..2]);
            prop_assert!(Message::from_vec(&response).is_ok() || response.len() == 12);
        }
    }

    #[test]
    fn fast_path_and_full_path_give_the_same_response(
        message in any_message(),
        client in any_client(),
        forwards in any::<bool>(),
        stream in any::<bool>(),
    ) {
        let upstreams = forwards.then(|| ([192, 0, 2, 1], 53).into());
        let config = DnsConfig::default().upstreams(upstreams);
        // Uses two handlers, so that both are at the same position of the round-robin order.
        let [one, two] = [config.clone(), config].map(test_handler);
        let by = if stream { DnsTransport::Tcp } else { DnsTransport::Udp };
        let [mut fast, mut full] = [ResponseBuffer::default(), ResponseBuffer::default()];
        if one.try_fast_path(&message, DnsClient::Address(client), by, &mut fast) {
            let answered = two.full_path(&message, DnsClient::Address(client), by, &mut full);
            prop_assert!(matches!(answered, HandledQuery::Responded));
            let [fast, full] =
                [fast, full].map(|buffer| Message::from_vec(&buffer.response).unwrap());
            prop_assert_eq!(fast, full);
        }
    }
}
