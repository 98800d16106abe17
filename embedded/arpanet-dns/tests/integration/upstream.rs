//! Tests how queries for other names are forwarded to upstream resolvers.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use crate::test_server::resolver::{Resolver, addresses, failure};
use crate::test_server::{Catalog, TestServer, ask, ask_stream, exchange, ips, question, sockets};
use arpanet_core::ErrorKind;
use arpanet_dns::{DnsConfig, DnsServer};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;

const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const NAME: &str = "www.example.com.";
/// Long enough for responses on a busy machine.
const TIMEOUT: Duration = Duration::from_millis(500);

async fn server_with_upstreams(resolvers: &[&Resolver], timeout: Duration) -> TestServer {
    let upstreams = resolvers.iter().map(|resolver| resolver.at);
    TestServer::with(DnsConfig::default().upstreams(upstreams).timeout(timeout)).await
}

fn code(answer: &Message) -> ResponseCode {
    answer.metadata.response_code
}

#[tokio::test]
async fn skips_a_silent_resolver_for_a_limited_time() {
    let silent = Resolver::silent().await;
    let good = Resolver::knowing(OUTSIDE).await;
    let server = server_with_upstreams(&[&silent, &good], TIMEOUT).await;
    let started = Instant::now();
    assert_eq!(server.ips(NAME).await, [OUTSIDE]);
    assert!(started.elapsed() >= TIMEOUT);
    for _ in 0..5 {
        assert_eq!(server.ips(NAME).await, [OUTSIDE]);
    }
    assert_eq!((silent.asked(), good.asked()), (1, 6));
    while silent.asked() == 1 {
        assert!(started.elapsed() < 40 * TIMEOUT, "it is never tried again");
        assert_eq!(server.ips(NAME).await, [OUTSIDE]);
        tokio::time::sleep(TIMEOUT / 5).await;
    }
}

#[tokio::test]
async fn skips_a_closed_port_without_waiting() {
    let (gone, _) = sockets();
    let dead = gone.local_addr().unwrap();
    drop(gone);
    let good = Resolver::knowing(OUTSIDE).await;
    let config = DnsConfig::default().upstreams([dead, good.at]);
    let patience = Duration::from_secs(30);
    let server = TestServer::with(config.timeout(patience)).await;
    let started = Instant::now();
    assert_eq!(server.ips(NAME).await, [OUTSIDE]);
    let streamed = ask_stream(server.at, &question(NAME, RecordType::A)).await;
    assert_eq!(ips(&streamed), [OUTSIDE]);
    assert!(started.elapsed() < patience);
}

#[tokio::test]
async fn skips_failing_resolvers_but_accepts_nxdomain() {
    for failing in [ResponseCode::ServFail, ResponseCode::Refused] {
        let bad = Resolver::failing(failing).await;
        let good = Resolver::knowing(OUTSIDE).await;
        let server = server_with_upstreams(&[&bad, &good], Duration::from_secs(10)).await;
        assert_eq!(server.ips(NAME).await, [OUTSIDE], "{failing}");
        server.ips(NAME).await;
        assert_eq!(bad.asked(), 2, "an error must not affect later queries");
    }
    let denying = Resolver::failing(ResponseCode::NXDomain).await;
    let good = Resolver::knowing(OUTSIDE).await;
    let server = server_with_upstreams(&[&denying, &good], Duration::from_secs(10)).await;
    let answer = server.ask(NAME, RecordType::A).await;
    assert_eq!(code(&answer), ResponseCode::NXDomain);
    assert_eq!(good.asked(), 0);
}

#[tokio::test]
async fn returns_servfail_when_no_resolver_answers() {
    let one = Resolver::silent().await;
    let two = Resolver::silent().await;
    let without_responses = server_with_upstreams(&[&one, &two], TIMEOUT).await;
    let started = Instant::now();
    let answer = without_responses.ask(NAME, RecordType::A).await;
    assert_eq!(code(&answer), ResponseCode::ServFail);
    assert!(answer.metadata.recursion_available);
    let took = started.elapsed();
    assert!(took >= 2 * TIMEOUT, "{took:?}");
    assert_eq!((one.asked(), two.asked()), (1, 1));

    // A response with an error code is preferred to a timeout.
    let refusing = Resolver::failing(ResponseCode::Refused).await;
    let refused = server_with_upstreams(&[&refusing, &one], TIMEOUT).await;
    let answer = refused.ask(NAME, RecordType::A).await;
    assert_eq!(code(&answer), ResponseCode::Refused);

    let without_upstreams = TestServer::new().await;
    let answer = without_upstreams.ask(NAME, RecordType::A).await;
    assert_eq!(code(&answer), ResponseCode::ServFail);
    assert!(!answer.metadata.recursion_available);
}

#[tokio::test]
async fn a_slow_resolver_does_not_delay_other_queries() {
    let silent = Resolver::silent().await;
    let server = server_with_upstreams(&[&silent], Duration::from_secs(60)).await;
    server.catalog.instance("web", "10.1.0.5", 80);
    let stuck = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for _ in 0..100 {
        let bytes = question(NAME, RecordType::A).to_vec().unwrap();
        stuck.send_to(&bytes, server.at).await.unwrap();
    }
    server.until_ips("web.service.consul.", &["10.1.0.5"]).await;
}

#[tokio::test]
async fn ignores_forged_responses() {
    let forging = Resolver::new(|question| {
        let mut other_id = question.clone();
        other_id.metadata.id = question.metadata.id.wrapping_add(1);
        let other = crate::test_server::question("other.example.com.", RecordType::A);
        let mut other_question = question.clone();
        other_question.queries = other.queries;
        let forged = Ipv4Addr::new(203, 0, 113, 9);
        vec![
            addresses(&other_id, forged, 1),
            addresses(&other_question, forged, 1),
            question.to_vec().unwrap(),
            b"?".to_vec(),
            addresses(question, OUTSIDE, 1),
        ]
    })
    .await;
    let server = server_with_upstreams(&[&forging], Duration::from_secs(10)).await;
    assert_eq!(server.ips(NAME).await, [OUTSIDE]);
}

#[tokio::test]
async fn forwards_queries_with_random_ids() {
    let (send, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let recording = Resolver::new(move |question| {
        send.send(question.metadata.id).unwrap();
        vec![addresses(question, OUTSIDE, 1)]
    })
    .await;
    let server = server_with_upstreams(&[&recording], Duration::from_secs(10)).await;
    let mut question = question(NAME, RecordType::A);
    question.metadata.id = 7;
    let mut ids = std::collections::BTreeSet::new();
    for _ in 0..8 {
        // `ask` checks the id of the response.
        ask(server.at, &question).await;
        ids.insert(seen.recv().await.unwrap());
    }
    assert!(ids.len() > 4, "{ids:?}");
}

#[tokio::test]
async fn truncates_forwarded_responses_over_udp_only() {
    let verbose = Resolver::new(|question| vec![addresses(question, OUTSIDE, 100)]).await;
    let server = server_with_upstreams(&[&verbose], Duration::from_secs(10)).await;
    let question = question(NAME, RecordType::A);
    let bytes = exchange(server.at, &question.to_vec().unwrap()).await;
    assert!(bytes.len() <= 512);
    let truncated = Message::from_vec(&bytes).unwrap();
    assert!(truncated.metadata.truncation && truncated.answers.is_empty());
    assert_eq!(truncated.queries, question.queries);
    let complete = ask_stream(server.at, &question).await;
    assert!(!complete.metadata.truncation);
    assert_eq!(complete.answers.len(), 100);
    // The TTL of forwarded records does not change.
    assert_eq!(complete.answers[0].ttl, 60);
}

#[tokio::test]
async fn never_forwards_names_of_the_domain() {
    let good = Resolver::knowing(OUTSIDE).await;
    let server = server_with_upstreams(&[&good], Duration::from_secs(10)).await;
    for name in [
        "nothing.service.consul.",
        "node9.node.consul.",
        "a.b.c.consul.",
        "9.9.255.10.in-addr.arpa.",
        "9.9.254.10.in-addr.arpa.",
    ] {
        let answer = server.ask(name, RecordType::A).await;
        assert_eq!(code(&answer), ResponseCode::NXDomain, "{name}");
    }
    assert_eq!(good.asked(), 0);
    // Single labels and addresses in 10.1.0.0/16 can belong to the local network.
    for name in ["printer.", "9.9.1.10.in-addr.arpa.", "consul.example."] {
        assert_eq!(server.ips(name).await, [OUTSIDE], "{name}");
    }
    assert_eq!(good.asked(), 3);
    // A name of the catalog is not forwarded.
    server.catalog.instance("printer", "10.1.0.5", 80);
    server.until_ips("printer.", &["10.1.0.5"]).await;
    let answer = server.ask("printer.", RecordType::AAAA).await;
    assert_eq!(code(&answer), ResponseCode::NoError);
    assert!(answer.answers.is_empty());
}

#[tokio::test]
async fn uses_a_resolver_again_after_it_recovers() {
    let is_failing = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(true));
    let first = {
        let is_failing = std::sync::Arc::clone(&is_failing);
        Resolver::new(move |question| {
            if is_failing.load(std::sync::atomic::Ordering::SeqCst) {
                vec![failure(question, ResponseCode::ServFail)]
            } else {
                vec![addresses(question, OUTSIDE, 1)]
            }
        })
        .await
    };
    let server = server_with_upstreams(&[&first], Duration::from_secs(10)).await;
    let answer = server.ask(NAME, RecordType::A).await;
    assert_eq!(code(&answer), ResponseCode::ServFail);
    is_failing.store(false, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(server.ips(NAME).await, [OUTSIDE]);
}

#[tokio::test]
async fn rejects_itself_as_an_upstream() {
    let (udp, tcp) = sockets();
    let at = udp.local_addr().unwrap();
    let config = DnsConfig::default().upstreams([at]);
    let catalog = std::sync::Arc::new(Catalog::default());
    let error = DnsServer::start(config, catalog, vec![(udp, tcp)])
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(error.to_string().contains(&at.to_string()), "{error}");
    assert!(error.hint().is_some());
}
