//! Tests large responses and DNS over TCP.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use crate::test_server::{TestServer, ask_stream, exchange, instance, ips, question};
use hickory_proto::op::{Edns, Message, ResponseCode};
use hickory_proto::rr::RecordType;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const NAME: &str = "web.service.consul.";

/// Starts a server with this number of instances of `web`.
async fn server_with_instances(count: u16) -> TestServer {
    let server = TestServer::new().await;
    let all = (0..count).map(|number| {
        let [high, low] = number.to_be_bytes();
        let one = instance("web", &format!("10.1.{high}.{low}"), 80, "0.1");
        (one.id.clone(), one)
    });
    server.catalog.instances.replace(all.collect());
    server
        .until(NAME, RecordType::A, |answer| !answer.answers.is_empty())
        .await;
    server
}

fn with_edns(kind: RecordType, size: u16) -> Message {
    let mut message = question(NAME, kind);
    let mut edns = Edns::new();
    edns.set_max_payload(size);
    message.edns = Some(edns);
    message
}

#[tokio::test]
async fn fills_udp_responses_to_the_clients_limit() {
    let server = server_with_instances(600).await;
    for kind in [RecordType::A, RecordType::SRV] {
        let cases = [
            (question(NAME, kind), 512),
            (with_edns(kind, 0), 512),
            (with_edns(kind, 512), 512),
            (with_edns(kind, 900), 900),
            (with_edns(kind, 1232), 1232),
            (with_edns(kind, 4096), 4096),
            (with_edns(kind, 8192), 8192),
        ];
        for (question, limit) in cases {
            let bytes = exchange(server.at, &question.to_vec().unwrap()).await;
            assert!(bytes.len() <= limit, "{} of {limit}", bytes.len());
            let answer = Message::from_vec(&bytes).unwrap();
            assert!(!answer.metadata.truncation && answer.metadata.authoritative);
            assert_eq!(answer.queries, question.queries);
            assert_eq!(answer.edns.is_some(), question.edns.is_some());
            // The response must contain as many answers as possible.
            assert!(!answer.answers.is_empty());
            assert!(bytes.len() + 120 > limit, "{} of {limit}", bytes.len());

            let tcp_response = ask_stream(server.at, &question).await;
            assert!(!tcp_response.metadata.truncation);
            assert_eq!(tcp_response.answers.len(), 600, "{kind}");
            for (answer, address) in tcp_response.answers.iter().zip(&tcp_response.additionals) {
                assert!(answer.data.to_string().ends_with(&address.name.to_string()));
            }
        }
    }
}

#[tokio::test]
async fn few_partial_responses_cover_all_instances() {
    let server = server_with_instances(150).await;
    let mut seen = BTreeSet::new();
    for _ in 0..13 {
        let answer = server.ask(NAME, RecordType::A).await;
        assert!(answer.answers.len() < 40);
        seen.extend(ips(&answer));
    }
    assert_eq!(seen.len(), 150);
}

#[tokio::test]
async fn compresses_all_records_of_large_responses() {
    let server = server_with_instances(3_000).await;
    for (kind, expected) in [
        (RecordType::A, 3_000),
        (RecordType::SRV, 1_637),
        (RecordType::ANY, 1),
    ] {
        // The flag selects the full path.
        let mut question = with_edns(kind, 1232);
        question.edns.as_mut().unwrap().set_dnssec_ok(true);
        assert_eq!(
            ask_stream(server.at, &question).await.answers.len(),
            expected
        );
    }
}

#[tokio::test]
async fn truncates_tcp_responses_over_64_kib() {
    let server = server_with_instances(5_000).await;
    let answer = ask_stream(server.at, &question(NAME, RecordType::A)).await;
    assert!(answer.metadata.truncation);
    let ips: BTreeSet<Ipv4Addr> = ips(&answer).into_iter().collect();
    assert!(ips.len() > 4_000, "{}", ips.len());
}

#[tokio::test]
async fn rejects_unknown_edns_versions() {
    let server = server_with_instances(1).await;
    let mut question = with_edns(RecordType::A, 1232);
    question.edns.as_mut().unwrap().set_version(1);
    let answer = crate::test_server::ask(server.at, &question).await;
    // The code 16 can also mean BADSIG.
    let code = u16::from(answer.metadata.response_code);
    assert_eq!(code, u16::from(ResponseCode::BADVERS));
    assert!(answer.answers.is_empty());
    assert_eq!(answer.edns.unwrap().version(), 0);
}

#[tokio::test]
async fn answers_pipelined_tcp_queries() {
    let server = server_with_instances(3).await;
    let mut stream = TcpStream::connect(server.at).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut wire = Vec::new();
    for id in 0..20 {
        let mut question = question(NAME, RecordType::A);
        question.metadata.id = id;
        let bytes = question.to_vec().unwrap();
        wire.extend_from_slice(&u16::try_from(bytes.len()).unwrap().to_be_bytes());
        wire.extend_from_slice(&bytes);
    }
    for piece in wire.chunks(7) {
        stream.write_all(piece).await.unwrap();
    }
    for id in 0..20 {
        let length = stream.read_u16().await.unwrap();
        let mut bytes = vec![0; usize::from(length)];
        stream.read_exact(&mut bytes).await.unwrap();
        let answer = Message::from_vec(&bytes).unwrap();
        assert_eq!((answer.metadata.id, answer.answers.len()), (id, 3));
    }
    // A malformed query closes only its own connection.
    stream.write_all(&[0, 1, 9]).await.unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(10), stream.read_u16());
    assert!(ended.await.unwrap().is_err());
    assert_eq!(server.ips(NAME).await.len(), 3);
}

#[tokio::test]
async fn closes_idle_connections_on_stop() {
    let server = server_with_instances(3).await;
    let mut idle = Vec::new();
    for _ in 0..40 {
        idle.push(TcpStream::connect(server.at).await.unwrap());
    }
    assert_eq!(server.ips(NAME).await.len(), 3);
    server.dns.stop().await;
    server.dns.stop().await;
    for mut stream in idle {
        let ended = tokio::time::timeout(Duration::from_secs(10), stream.read_u8());
        assert!(ended.await.unwrap().is_err());
    }
    std::net::UdpSocket::bind(server.at).unwrap();
    std::net::TcpListener::bind(server.at).unwrap();
}
