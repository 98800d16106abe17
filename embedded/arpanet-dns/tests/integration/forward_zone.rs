//! Tests `DnsConfig::forward_zone`, with which another server answers for the domain, such as Consul's.

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::test_server::resolver::{Resolver, addresses, failure};
use crate::test_server::{Catalog, TestServer, ask_stream, ips, question, sockets};
use arpanet_core::ErrorKind;
use arpanet_dns::{DnsConfig, DnsServer};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

const INSIDE: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 5);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

/// A server for the forward zone that has only certain names, and records its queries.
struct TestDelegate {
    resolver: Resolver,
    queried_names: Arc<Mutex<Vec<String>>>,
}

impl TestDelegate {
    async fn with_names(names: &'static [&'static str]) -> Self {
        let queried_names = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&queried_names);
        let resolver = Resolver::new(move |question| {
            let name = question.queries[0].name().to_string();
            recorded.lock().unwrap().push(name.clone());
            let has = names.contains(&name.to_ascii_lowercase().as_str());
            vec![match has {
                true => addresses(question, INSIDE, 1),
                false => failure(question, ResponseCode::NXDomain),
            }]
        })
        .await;
        Self {
            resolver,
            queried_names,
        }
    }

    fn take_queried_names(&self) -> Vec<String> {
        std::mem::take(&mut *self.queried_names.lock().unwrap())
    }

    /// Starts a DNS server with this forward zone and an upstream resolver.
    async fn server(&self, upstream: &Resolver) -> TestServer {
        let config = DnsConfig::default()
            .forward_zone(self.resolver.at)
            .upstreams([upstream.at]);
        TestServer::with(config).await
    }
}

#[tokio::test]
async fn translates_service_names_for_the_forward_zone() {
    let authority = TestDelegate::with_names(&[
        "web.service.consul.",
        "shop-web-1.service.consul.",
        "v2.web.service.consul.",
        "web.service.dc1.consul.",
        "nearest.query.consul.",
        "5.0.1.10.in-addr.arpa.",
    ])
    .await;
    let upstream = Resolver::knowing(OUTSIDE).await;
    let server = authority.server(&upstream).await;
    for (name, forwarded_name) in [
        ("web.service.consul.", "web.service.consul."),
        ("WEB.Service.consul.", "web.service.consul."),
        ("web.", "web.service.consul."),
        ("shop_web_1.service.consul.", "shop-web-1.service.consul."),
        ("Shop_Web_1.", "shop-web-1.service.consul."),
        ("v2.web.service.consul.", "v2.web.service.consul."),
        ("_web._tcp.service.consul.", "web.service.consul."),
        ("web.service.dc1.consul.", "web.service.dc1.consul."),
        ("nearest.query.consul.", "nearest.query.consul."),
        ("5.0.1.10.in-addr.arpa.", "5.0.1.10.in-addr.arpa."),
    ] {
        // `query` also checks that the response has the original question.
        let answer = server.ask(name, RecordType::A).await;
        assert_eq!(ips(&answer), [INSIDE], "{name}");
        let record_name = &answer.answers[0].name;
        assert_eq!(record_name.to_string().to_lowercase(), name.to_lowercase());
        assert_eq!(authority.take_queried_names(), [forwarded_name], "{name}");
        let tcp_response = ask_stream(server.at, &question(name, RecordType::A)).await;
        assert_eq!(ips(&tcp_response), [INSIDE], "{name}");
        assert_eq!(authority.take_queried_names(), [forwarded_name], "{name}");
    }
    for name in ["web", "v2.web", "web.service.consul", "shop_web_1"] {
        assert_eq!(server.dns.resolve(name).await, [INSIDE], "{name}");
    }
    // The server's own services are not used.
    server.catalog.instance("db", "10.1.0.9", 5432);
    let answer = server.ask("db.service.consul.", RecordType::A).await;
    assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain);
    assert!(server.dns.resolve("db").await.is_empty());
    assert_eq!(upstream.asked(), 0);
}

#[tokio::test]
async fn answers_names_of_nodes_and_system_subnets_itself() {
    let authority = TestDelegate::with_names(&["legacy.node.consul."]).await;
    let upstream = Resolver::knowing(OUTSIDE).await;
    let server = authority.server(&upstream).await;
    let node = Ipv4Addr::new(10, 255, 0, 1);
    server
        .until_ips("node1.node.consul.", &["10.255.0.1"])
        .await;
    let unknown = server
        .ask("9.9.255.10.in-addr.arpa.", RecordType::PTR)
        .await;
    assert_eq!(unknown.metadata.response_code, ResponseCode::NXDomain);
    let known = server
        .ask("1.0.253.10.in-addr.arpa.", RecordType::PTR)
        .await;
    assert_eq!(known.answers.len(), 1, "{known:?}");
    // Other names of nodes may exist in Consul.
    let legacy = server.ips("legacy.node.consul.").await;
    assert_eq!(legacy, [INSIDE]);
    assert_eq!(
        authority.take_queried_names().last().unwrap(),
        "legacy.node.consul."
    );
    // A single label is looked up as a service, then as a node, then upstream.
    assert_eq!(server.ips("node1.").await, [node]);
    assert_eq!(authority.take_queried_names(), ["node1.service.consul."]);
    assert_eq!(upstream.asked(), 0);
    assert_eq!(server.ips("printer.").await, [OUTSIDE]);
    assert_eq!(server.ips("example.com.").await, [OUTSIDE]);
    assert_eq!(authority.take_queried_names(), ["printer.service.consul."]);
    assert_eq!(server.dns.resolve("node1").await, [node]);
    assert!(server.dns.resolve("printer").await.is_empty());
    assert!(server.dns.resolve("example.com").await.is_empty());
}

#[tokio::test]
async fn returns_servfail_when_the_forward_zone_is_silent() {
    let silent = Resolver::silent().await;
    let upstream = Resolver::knowing(OUTSIDE).await;
    let config = DnsConfig::default()
        .forward_zone(silent.at)
        .upstreams([upstream.at])
        .timeout(Duration::from_millis(50));
    let server = TestServer::with(config).await;
    server.catalog.instance("web", "10.1.0.9", 80);
    for name in ["web.service.consul.", "web."] {
        let answer = server.ask(name, RecordType::A).await;
        assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    }
    assert_eq!(silent.asked(), 2);
    assert_eq!(upstream.asked(), 0);
    assert!(server.dns.resolve("web").await.is_empty());
}

#[tokio::test]
async fn rejects_itself_as_the_forward_zone() {
    let (udp, tcp) = sockets();
    let at = udp.local_addr().unwrap();
    let config = DnsConfig::default().forward_zone(at);
    let catalog = Arc::new(Catalog::default());
    let result = DnsServer::start(config, catalog, vec![(udp, tcp)]).await;
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(error.to_string().contains(&at.to_string()), "{error}");
    assert!(error.hint().is_some());
}
